//! etcd's hash of the keys and their history, as `etcdctl endpoint hashkv` shows it.

use crate::error::FileError;
use crate::latest::Latest;
use crate::open::{EtcdFile, message, revision_of};
use crate::schema;
use pontoon_proto::mvccpb::KeyValue;

impl EtcdFile {
    /// Returns the hash that an etcd restored from this file reports at its latest revision.
    ///
    /// Compacted versions are excluded, whether or not they have been physically removed.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn hash_kv(&self) -> Result<u32, FileError> {
        let keys = self.database().bucket(schema::KEY)?.ok_or(FileError::Foreign)?;
        let compacted = self.compact_revision();
        let mut latest = Latest::default();
        if compacted > 0 {
            for entry in keys.entries() {
                let entry = entry?;
                let (revision, deleted) = revision_of(&entry)?;
                let kv: KeyValue = message(schema::KEY, &entry.value)?;
                latest.note(&kv.key, revision, deleted);
            }
        }
        let mut crc = crc32c::crc32c(schema::KEY.as_bytes());
        for entry in keys.entries() {
            let entry = entry?;
            let (revision, deleted) = revision_of(&entry)?;
            if revision.main <= compacted && !latest.is_empty() {
                let kv: KeyValue = message(schema::KEY, &entry.value)?;
                if !latest.is(&kv.key, revision) {
                    continue;
                }
            }
            // Leave tombstones at the compacted revision out of the hash. Some etcd versions remove them, and
            // others keep them for watchers that start at that revision.
            if deleted && revision.main == compacted {
                continue;
            }
            crc = crc32c::crc32c_append(crc, &entry.key);
            crc = crc32c::crc32c_append(crc, &entry.value);
        }
        Ok(crc)
    }
}
