//! The prefix of a gRPC message: a compression flag, and the length of the payload.

/// The size of the prefix.
pub const PREFIX_BYTES: usize = 5;

/// Returns the prefix of an uncompressed payload; `None` if the payload has 4 GiB or more.
#[inline]
#[must_use]
pub fn prefix(payload_bytes: usize) -> Option<[u8; PREFIX_BYTES]> {
    let [a, b, c, d] = u32::try_from(payload_bytes).ok()?.to_be_bytes();
    Some([0, a, b, c, d])
}

/// Returns the length that a prefix announces.
#[inline]
#[must_use]
pub fn payload_bytes([_, length @ ..]: [u8; PREFIX_BYTES]) -> usize {
    u32::from_be_bytes(length) as usize
}

/// Returns the size of the message at the start of `data`, with its prefix; `None` if the prefix is incomplete.
#[inline]
#[must_use]
pub fn message_bytes(data: &[u8]) -> Option<usize> {
    data.first_chunk().map(|prefix| PREFIX_BYTES + payload_bytes(*prefix))
}

/// Returns the bytes after the prefix; `None` if the prefix is incomplete, or the message is compressed.
#[inline]
#[must_use]
pub fn payload(message: &[u8]) -> Option<&[u8]> {
    message.get(PREFIX_BYTES..).filter(|_| message[0] == 0)
}
