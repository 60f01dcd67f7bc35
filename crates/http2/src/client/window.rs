//! The receive window of one response, and the memory of its unread bytes. Pure.
//!
//! A response starts with a narrow window, so an unread call holds little memory. The window widens while its [`Allowance`] has
//! memory to spare.

use std::fmt;

/// The initial window of a stream. That of the connection is the largest possible, so that unread responses block no others.
pub const NARROW_WINDOW_BYTES: usize = 64 << 10;
/// The largest window of a stream.
pub const WIDE_WINDOW_BYTES: usize = 2 << 20;

/// The memory that one response may take while it waits to be read. Its methods run under the connection's lock.
pub trait Allowance: Send + 'static {
    /// Records the number of unread bytes. Returns `false` if that is too many, which cancels the call.
    fn hold(&mut self, bytes: usize) -> bool;

    /// Returns whether the server may get a window of [`WIDE_WINDOW_BYTES`].
    fn may_widen(&mut self) -> bool;
}

pub(super) struct Window {
    /// The unread bytes, plus those that the server may still send.
    open_bytes: usize,
    unread_bytes: usize,
    is_wide: bool,
    /// Without one, the window stays narrow.
    allowance: Option<Box<dyn Allowance>>,
}

impl Default for Window {
    fn default() -> Self {
        Self { open_bytes: NARROW_WINDOW_BYTES, unread_bytes: 0, is_wide: false, allowance: None }
    }
}

impl fmt::Debug for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} bytes", self.unread_bytes, self.open_bytes)
    }
}

impl Window {
    pub(super) fn unread_bytes(&self) -> usize {
        self.unread_bytes
    }

    pub(super) fn set_allowance(&mut self, allowance: Box<dyn Allowance>) {
        self.allowance = Some(allowance);
    }

    /// Records a frame. Returns `false` if it exceeds the window.
    pub(super) fn receive(&mut self, data_bytes: usize, padding_bytes: usize) -> bool {
        self.unread_bytes += data_bytes;
        let fits = self.unread_bytes + padding_bytes <= self.open_bytes;
        self.open_bytes = self.open_bytes.saturating_sub(padding_bytes);
        fits
    }

    /// Charges the unread bytes. Returns `false` if the allowance does not cover them.
    pub(super) fn charge(&mut self) -> bool {
        self.allowance.as_mut().is_none_or(|allowance| allowance.hold(self.unread_bytes))
    }

    /// Records that bytes were read.
    pub(super) fn read(&mut self, bytes: usize) {
        (self.unread_bytes, self.open_bytes) = (self.unread_bytes - bytes, self.open_bytes - bytes);
        self.charge();
    }

    /// Returns the bytes by which to extend the server's window now, if any.
    pub(super) fn refill(&mut self) -> Option<u32> {
        let size = |is_wide| if is_wide { WIDE_WINDOW_BYTES } else { NARROW_WINDOW_BYTES };
        if self.open_bytes > size(self.is_wide) / 4 * 3 {
            return None;
        }
        self.is_wide = self.allowance.as_mut().is_some_and(|allowance| allowance.may_widen());
        let added = size(self.is_wide).saturating_sub(self.open_bytes);
        self.open_bytes += added;
        u32::try_from(added).ok().filter(|added| *added > 0)
    }
}
