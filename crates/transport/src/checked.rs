//! Range checks for the numbers that peers send, and the verified sender and receiver of a stream.

use pontoon_raft_core::types::StoreId;

use crate::error::WireError;

/// Upper bound for log indexes, terms and heartbeat sequence numbers. Reaching it takes 146,000 years at a
/// million per second, and the sum of two such numbers stays below `u64::MAX`.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;

/// The sender and receiver of a stream, as established by its handshake.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Endpoints {
    pub(crate) from: StoreId,
    pub(crate) to: StoreId,
}

pub(crate) fn number(what: &'static str, found: u64) -> Result<u64, WireError> {
    in_range(what, found, 0, NUMBER_MAX)
}

pub(crate) fn in_range(what: &'static str, found: u64, min: u64, max: u64) -> Result<u64, WireError> {
    if (min..=max).contains(&found) {
        Ok(found)
    } else {
        Err(WireError::OutOfRange { what, found, min, max })
    }
}
