//! Reads the file of a saved log. `archive/log.rs` in `pontoon-kv` describes the format.
//!
//! The backup that contains the file has its checksum, so there is no trailer.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

use anyhow::{Context as _, bail};
use pontoon_kv::archive::LOG_MAGIC as MAGIC;
use pontoon_kv::internal::log::{LogRecord, has_log_magic};
use prost::Message as _;

/// The size limit of a log entry. A length prefix above it means that the file is damaged.
const ENTRY_BYTES_MAX: u64 = 4 << 20;

/// A sequential reader of a file's records.
pub(crate) struct Records {
    file: BufReader<File>,
    shown: String,
}

impl Records {
    pub(crate) fn open(path: &Path) -> anyhow::Result<Self> {
        let shown = path.display().to_string();
        let mut file = BufReader::new(File::open(path).with_context(|| format!("cannot open {shown}"))?);
        let mut magic = [0; MAGIC.len()];
        file.read_exact(&mut magic).with_context(|| format!("cannot read {shown}"))?;
        if !has_log_magic(&magic) {
            bail!("{shown} is not a saved log, or has a newer format");
        }
        Ok(Self { file, shown })
    }

    /// Returns the next record, or `None` at the end.
    pub(crate) fn next(&mut self) -> anyhow::Result<Option<LogRecord>> {
        let Some(length) = self.length()? else { return Ok(None) };
        if length > ENTRY_BYTES_MAX {
            bail!("{}: an entry of {length} bytes is too large; the file is damaged", self.shown);
        }
        let mut bytes = Vec::new();
        self.file.by_ref().take(length).read_to_end(&mut bytes).with_context(|| self.shown.clone())?;
        if bytes.len() as u64 != length {
            bail!("{} is truncated", self.shown);
        }
        let entry = LogRecord::decode(bytes.as_slice());
        Ok(Some(entry.with_context(|| format!("{}: an entry cannot be read", self.shown))?))
    }

    fn length(&mut self) -> anyhow::Result<Option<u64>> {
        let mut length = 0;
        for n in 0..5 {
            let mut byte = [0];
            if self.file.read(&mut byte).with_context(|| self.shown.clone())? == 0 {
                if n == 0 {
                    return Ok(None);
                }
                bail!("{} is truncated", self.shown);
            }
            length |= u64::from(byte[0] & 0x7f) << (7 * n);
            if byte[0] & 0x80 == 0 {
                return Ok(Some(length));
            }
        }
        bail!("{}: a length cannot be read; the file is damaged", self.shown);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip_and_damage_is_detected() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("log-x");
        let entries: Vec<_> = [1_usize, 300, 70_000]
            .iter()
            .map(|n| LogRecord { index: *n as u64, data: vec![b'x'; *n].into(), ..LogRecord::default() })
            .collect();
        let mut bytes = MAGIC.to_vec();
        for entry in &entries {
            bytes.extend(entry.encode_length_delimited_to_vec());
        }
        let read = |bytes: &[u8]| {
            std::fs::write(&path, bytes).expect("writes");
            let mut file = Records::open(&path)?;
            let mut found = Vec::new();
            while let Some(entry) = file.next()? {
                found.push(entry);
            }
            anyhow::Ok(found)
        };
        assert_eq!(read(&bytes).expect("whole"), entries);
        assert_eq!(read(MAGIC).expect("empty"), vec![]);
        for cut in [3, 6, bytes.len() - 1] {
            assert!(read(&bytes[..cut]).is_err(), "cut at {cut}");
        }
        assert!(read(b"PNLG\x04").is_err());
        let huge = [MAGIC.as_slice(), &[0xff, 0xff, 0xff, 0xff, 0x7f]].concat();
        assert!(read(&huge).expect_err("refused").to_string().contains("too large"));
    }
}
