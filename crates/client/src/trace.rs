//! Trace ids, which correlate a call's errors and client log lines with the store's log lines (`trace=`). The
//! id is sent in the W3C Trace Context header `traceparent`.

use std::fmt;

use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

use crate::idempotency::number;

/// The name of the W3C Trace Context header, which carries a call's trace id.
const HEADER_NAME: &str = "traceparent";
/// The position of the trace id in the header value, `00-TRACEID-SPANID-FLAGS`.
const TRACE_ID_RANGE: std::ops::Range<usize> = 3..35;

/// The `traceparent` value of one call, shared by all its attempts.
#[derive(Clone, Debug)]
pub(crate) struct Trace(AsciiMetadataValue);

impl Trace {
    pub(crate) fn new() -> Self {
        // Neither the trace id nor the span id may be zero. The flags `01` mean "sampled": the store may
        // export the trace if it has a collector.
        let header = format!("00-{:016x}{:016x}-{:016x}-01", number() | 1, number(), number() | 1);
        Self(header.parse().expect("hex digits are ASCII"))
    }

    pub(crate) fn put<T>(&self, request: &mut tonic::Request<T>) {
        request.metadata_mut().insert(HEADER_NAME, self.0.clone());
    }

    /// Attaches the trace id to the call's error status.
    pub(crate) fn mark(&self, mut status: Status) -> Status {
        status.metadata_mut().insert(HEADER_NAME, self.0.clone());
        status
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.to_str().ok().and_then(|header| header.get(TRACE_ID_RANGE)).unwrap_or_default())
    }
}

/// Returns the trace id that `Trace::mark` attached to `status`.
pub(crate) fn id_of(status: &Status) -> Option<&str> {
    status.metadata().get(HEADER_NAME)?.to_str().ok()?.get(TRACE_ID_RANGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trace_id_follows_w3c_and_is_attached_to_the_error() {
        let trace = Trace::new();
        let header = trace.0.to_str().expect("text");
        let parts: Vec<_> = header.split('-').collect();
        assert_eq!(parts.iter().map(|part| part.len()).collect::<Vec<_>>(), [2, 32, 16, 2]);
        assert!(parts[1..3].iter().all(|part| part.bytes().any(|digit| digit != b'0')));
        assert_eq!(trace.to_string(), parts[1]);
        let failed = trace.mark(Status::unavailable("no"));
        assert_eq!(id_of(&failed), Some(parts[1]));
        assert_eq!(id_of(&Status::unavailable("no")), None);
        assert_ne!(Trace::new().to_string(), trace.to_string());
    }
}
