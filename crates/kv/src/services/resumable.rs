//! The services' part in continuing a long-lived call at another replica. The store that the client has called does the rest.

use http::Extensions;

/// The watch id of a *position report*: a response which says that the stream's watchers have been sent all events up to its
/// revision. A [`Resumable`] stream gets one after each compaction, so that its quiet watchers never resume at a compacted
/// revision.
pub const POSITION_REPORT_ID: i64 = i64::MIN;

/// A request extension: the store that the client has called repeats this call at another replica if it fails here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Resumable {
    /// The id for the lease of a `Lock` or `Campaign` that names none. All attempts have the same.
    pub lease: i64,
    /// The progress of earlier attempts; `None` if they have sent no request.
    ///
    /// For a watch stream, it is the number of its first requests that restore established watchers. For `Observe`, it is the
    /// modification revision of the last reported key, or 0.
    pub position: Option<i64>,
    /// The age of a resumed call. The caller's token must have been valid when the call began: its expiry does not end a running
    /// call, so it does not prevent a resumption either.
    pub age_seconds: u64,
}

impl Resumable {
    pub(super) fn of(extensions: &Extensions) -> Self {
        extensions.get().copied().unwrap_or_default()
    }
}
