//! The bbolt page layout. All integers are little-endian.
//!
//! ```text
//! page     id:8 kind:2 count:2 overflow:4, then `count` elements of 16 bytes, then keys and values
//! branch   offset:4 key:4 child:8
//! leaf     flags:4 offset:4 key:4 value:4      offsets are relative to the element
//! bucket   root:8 sequence:8                   the value of a leaf with flag 1; with root 0, an inline page follows
//! meta     magic:4 version:4 page:4 flags:4 bucket:16 free:8 pages:8 transaction:8 checksum:8
//! ```

pub(crate) const HEADER_BYTES: usize = 16;
pub(crate) const ELEMENT_BYTES: usize = 16;
pub(crate) const BUCKET_BYTES: usize = 16;

pub(crate) const KIND_BRANCH: u16 = 0x01;
pub(crate) const KIND_LEAF: u16 = 0x02;
pub(crate) const KIND_META: u16 = 0x04;
pub(crate) const KIND_FREE: u16 = 0x10;

/// The flag of a leaf element whose value is a bucket.
pub(crate) const FLAG_BUCKET: u32 = 1;

const MAGIC: u32 = 0xed0c_daed;
pub(crate) const VERSION: u32 = 2;
const META_BYTES: usize = 64;

/// Bounds on the page size, which is the memory page size of the machine that created the file.
pub(crate) const PAGE_BYTES_MIN: u32 = 1 << 10;
pub(crate) const PAGE_BYTES_MAX: u32 = 1 << 24;

pub(crate) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    bytes.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |b| u16::from_le_bytes(*b))
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |b| u32::from_le_bytes(*b))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |b| u64::from_le_bytes(*b))
}

/// The contents of a bbolt meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) page_bytes: u32,
    /// The root page of the tree of bucket names.
    pub(crate) root: u64,
    /// The number of pages in the file.
    pub(crate) pages: u64,
    pub(crate) transaction: u64,
}

/// The reason why a meta page is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BadMeta {
    Foreign,
    Version(u32),
    Damaged,
}

/// Returns the checksum of a meta page's bytes, which is their 64-bit FNV-1a hash.
fn checksum(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

impl Meta {
    /// Encodes the meta page `id`, which is 0 or 1.
    pub(crate) fn encode(&self, id: u64, free: u64) -> Vec<u8> {
        let mut page = header(id, KIND_META, 0, 0).to_vec();
        for field in [MAGIC, VERSION, self.page_bytes, 0] {
            page.extend_from_slice(&field.to_le_bytes());
        }
        for field in [self.root, 0, free, self.pages, self.transaction] {
            page.extend_from_slice(&field.to_le_bytes());
        }
        let sum = checksum(&page[HEADER_BYTES..]);
        page.extend_from_slice(&sum.to_le_bytes());
        page.resize(self.page_bytes as usize, 0);
        page
    }

    pub(crate) fn decode(page: &[u8]) -> Result<Self, BadMeta> {
        let body = page.get(HEADER_BYTES..HEADER_BYTES + META_BYTES).ok_or(BadMeta::Foreign)?;
        if u32_at(body, 0) != MAGIC {
            return Err(BadMeta::Foreign);
        }
        if u32_at(body, 4) != VERSION {
            return Err(BadMeta::Version(u32_at(body, 4)));
        }
        let meta = Self {
            page_bytes: u32_at(body, 8),
            root: u64_at(body, 16),
            pages: u64_at(body, 40),
            transaction: u64_at(body, 48),
        };
        let sizes = PAGE_BYTES_MIN..=PAGE_BYTES_MAX;
        let has_valid_size = sizes.contains(&meta.page_bytes) && meta.page_bytes.is_power_of_two();
        if !has_valid_size || checksum(&body[..META_BYTES - 8]) != u64_at(body, META_BYTES - 8) {
            return Err(BadMeta::Damaged);
        }
        Ok(meta)
    }
}

/// Encodes a page header.
pub(crate) fn header(id: u64, kind: u16, count: u16, overflow: u32) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..8].copy_from_slice(&id.to_le_bytes());
    bytes[8..10].copy_from_slice(&kind.to_le_bytes());
    bytes[10..12].copy_from_slice(&count.to_le_bytes());
    bytes[12..].copy_from_slice(&overflow.to_le_bytes());
    bytes
}
