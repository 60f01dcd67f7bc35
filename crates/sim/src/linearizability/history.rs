//! Operations and their outcomes.

/// The response to an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion<O> {
    /// The time at which the client received the response, on the same clock as [`Operation::call`].
    pub at: u64,
    /// The response's content.
    pub output: O,
}

/// One operation of one client.
///
/// Leave out operations that definitely had no effect, such as those rejected before they were sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation<I, O> {
    /// The client's id, used only in reports. A client may start another call after one that got no response.
    pub client: u32,
    /// The invocation time, in nanoseconds from an arbitrary origin. All clients must use one monotonic clock.
    pub call: u64,
    /// The request that the client sent.
    pub input: I,
    /// The response. `None` if the outcome is unknown; the operation then stays pending forever.
    pub completion: Option<Completion<O>>,
}

impl<I, O> Operation<I, O> {
    /// Creates a completed operation.
    pub fn answered(client: u32, call: u64, input: I, at: u64, output: O) -> Self {
        Self { client, call, input, completion: Some(Completion { at, output }) }
    }

    /// Creates an operation with an unknown outcome.
    pub fn unknown(client: u32, call: u64, input: I) -> Self {
        Self { client, call, input, completion: None }
    }

    /// The response, if there was one.
    pub fn output(&self) -> Option<&O> {
        self.completion.as_ref().map(|completion| &completion.output)
    }
}
