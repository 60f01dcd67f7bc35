//! The memory budget of a connection's buffers.

use std::fmt::Debug;

/// Limits the bytes that one connection buffers: request bodies that no handler has read yet, and control frames that the client
/// has not read yet.
///
/// The connection's flow-control window is replenished on receipt, so that an unread stream cannot block the others. This budget
/// bounds the memory instead. When it rejects an increase, the stream with the most unread bytes is reset with ENHANCE_YOUR_CALM.
pub trait Budget: Debug + Send {
    /// Sets the bytes that the connection holds. Returns `false` to reject an increase; a decrease must succeed.
    fn resize(&mut self, bytes: usize) -> bool;
}

/// The default [`Budget`]: a fixed limit for each connection.
#[derive(Clone, Copy, Debug)]
pub struct FixedBudget(pub usize);

impl Default for FixedBudget {
    /// A limit of 8 MiB per connection, which holds the full receive windows of four streams.
    fn default() -> Self {
        Self(8 << 20)
    }
}

impl Budget for FixedBudget {
    fn resize(&mut self, bytes: usize) -> bool {
        bytes <= self.0
    }
}
