//! The `HEADER` file, which identifies the cluster and store that own the data directory.

use pontoon_raft_core::types::StoreId;

use crate::codec::{self, Decoder};
use crate::disk::{self, Disk};
use crate::error::{InitializeError, OpenError};

pub(crate) const FILE: &str = "HEADER";
/// A copy of `HEADER`, whose contents no other file holds.
pub(crate) const COPY: &str = "HEADER.copy";
const MAGIC: &[u8; 8] = b"PTNHEAD\0";
/// Format version of the data directory as a whole. Opening rejects a newer version.
pub(crate) const FORMAT: u32 = 1;
/// Maximum length in bytes of the store's name and of each of its addresses.
const TEXT_BYTES_MAX: usize = 1024;
const FILE_BYTES_MAX: u64 = 16 << 10;

/// Returns the names of the files that hold the header, in the order in which they are written.
pub(crate) fn files(with_copy: bool) -> &'static [&'static str] {
    if with_copy { &[FILE, COPY] } else { &[FILE] }
}

/// Identity of the store that owns a data directory. The first `initialize` fixes `cluster` and `store`
/// permanently; later calls may replace the name and the addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The cluster's id.
    pub cluster: u64,
    /// The store's id.
    pub store: StoreId,
    /// The store's human-readable name.
    pub name: String,
    /// The address that other stores connect to.
    pub peer_address: String,
    /// The address that clients connect to.
    pub client_address: String,
}

impl Header {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(MAGIC);
        codec::put_u32(&mut out, FORMAT);
        codec::put_u64(&mut out, self.cluster);
        codec::put_u64(&mut out, self.store.0);
        for text in [&self.name, &self.peer_address, &self.client_address] {
            codec::put_bytes(&mut out, text.as_bytes());
        }
        codec::with_checksum(&out)
    }

    fn decode(bytes: &[u8]) -> Result<Result<Self, u32>, codec::DecodeError> {
        let mut d = Decoder::new(codec::strip_checksum(bytes)?);
        if d.take(8)? != MAGIC {
            return Err(codec::DecodeError("it is not a Pontoon HEADER file"));
        }
        let format = d.u32()?;
        if format > FORMAT {
            return Ok(Err(format));
        }
        Ok(Ok(Self {
            cluster: d.u64()?,
            store: StoreId(d.u64()?),
            name: d.text()?,
            peer_address: d.text()?,
            client_address: d.text()?,
        }))
    }

    pub(crate) fn read(disk: &dyn Disk) -> Result<Option<Self>, OpenError> {
        Self::read_file(disk, FILE)
    }

    pub(crate) fn read_file(disk: &dyn Disk, name: &str) -> Result<Option<Self>, OpenError> {
        let bytes = disk::read_small(disk, name, FILE_BYTES_MAX).map_err(OpenError::io("read", name))?;
        let Some(bytes) = bytes else { return Ok(None) };
        match Self::decode(&bytes) {
            Ok(Ok(header)) => Ok(Some(header)),
            Ok(Err(found)) => Err(OpenError::NewerFormat { file: name.to_owned(), found, known: FORMAT }),
            Err(e) => Err(OpenError::Damaged {
                file: name.to_owned(),
                offset: 0,
                what: e.to_string(),
                evidence: "the file is always replaced atomically".to_owned(),
            }),
        }
    }

    pub(crate) fn check(&self, present: Option<&Self>) -> Result<(), InitializeError> {
        let texts = [
            ("name", &self.name),
            ("peer_address", &self.peer_address),
            ("client_address", &self.client_address),
        ];
        for (field, text) in texts {
            if text.len() > TEXT_BYTES_MAX {
                return Err(InitializeError::TooLong { field, len: text.len(), max: TEXT_BYTES_MAX });
            }
        }
        match present {
            Some(there) if (there.cluster, there.store) != (self.cluster, self.store) => {
                Err(InitializeError::Foreign {
                    cluster: self.cluster,
                    store: self.store.0,
                    found_cluster: there.cluster,
                    found_store: there.store.0,
                })
            }
            _ => Ok(()),
        }
    }

    /// Writes `HEADER` and its copy, unless they are intact.
    pub(crate) fn restore_files(&self, disk: &dyn Disk) -> std::io::Result<()> {
        let is_intact = |name| Self::read_file(disk, name).is_ok_and(|found| found.as_ref() == Some(self));
        let mut damaged = [FILE, COPY].into_iter().filter(|name| !is_intact(*name));
        damaged.try_for_each(|name| disk::replace_small(disk, name, &self.encode()))
    }

    pub(crate) fn write(&self, disk: &dyn Disk, with_copy: bool) -> std::io::Result<()> {
        files(with_copy).iter().try_for_each(|name| disk::replace_small(disk, name, &self.encode()))
    }
}
