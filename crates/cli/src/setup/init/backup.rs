//! `pontoon init --backup-to`: gives all stores the same bucket and encryption key.
//!
//! The key has one copy, in the admin's directory. A copy among a store's files would replace a rotated key whenever the
//! operator installs renewed certificates.

use pontoon_bucket::BucketUrl;
use pontoon_common::random_u64;

use super::{CONFIG, Setup, StoreSpec, quoted};
use crate::setup::key_files::{read, write};
use crate::setup::{config_file, existing};

/// The name of the file with the encryption key.
pub(super) const KEY: &str = "backup.key";
/// The settings that a new store takes from the others.
const SHARED_SETTINGS: [&str; 5] =
    ["backup_to", "backup_keep", "backup_interval", "encryption_key", "unencrypted"];

/// Validates a bucket's URL. The text is kept, because `BucketUrl` is displayed without its options.
pub(super) fn url(text: &str) -> Result<String, String> {
    if !BucketUrl::is_meant(text) {
        return Err("all stores write to one bucket; give s3://BUCKET/PREFIX, gs://... or az://...".into());
    }
    text.parse::<BucketUrl>().map(|_| text.trim().to_owned())
}

impl Setup<'_> {
    /// Configures the backup of the stores `all`: to `url`, or else as that of the first store that has one. An existing key is
    /// never replaced, because the backup would be lost with it. Returns the stores whose files have changed, each with
    /// whether it has just been given the key; `None` if the cluster has no backup.
    pub(super) fn configure_backup<'s>(
        &self,
        all: &'s [StoreSpec],
        url: Option<&str>,
    ) -> anyhow::Result<Option<Vec<(&'s StoreSpec, bool)>>> {
        let earlier = |key: &str| all.iter().find_map(|store| existing::setting(&self.config(store), key));
        if url.is_none() && earlier("backup_to").is_none() {
            return Ok(None);
        }
        let key = Self::admin_dir(self.dir).join(KEY);
        if !key.exists() {
            // Releases before 0.5 gave each store a copy.
            let mut copies = all.iter().map(|store| Self::store_dir(self.dir, &store.name).join(KEY));
            // A file that still has the removed `backup_key` must not get a second key.
            let has_chosen = ["encryption_key", "backup_key"].into_iter().any(|name| earlier(name).is_some())
                || earlier("unencrypted") == Some(true.into());
            if let Some(copy) = copies.find(|copy| copy.exists()) {
                write(&key, &read(&copy)?)?;
            } else if url.is_some() && !has_chosen {
                let words = (0..4).map(|_| Ok(format!("{:016x}", random_u64()?)));
                write(&key, &(words.collect::<anyhow::Result<String>>()? + "\n"))?;
            }
        }
        let admin = key.with_file_name(CONFIG);
        if key.exists() && admin.exists() && existing::setting(&admin, "encryption_key").is_none() {
            config_file::set(&admin, &[("encryption_key", quoted(KEY))])?;
        }
        let mut changed = Vec::new();
        for store in all {
            let (config, mut settings) = (self.config(store), Vec::new());
            for name in SHARED_SETTINGS.into_iter().filter(|name| existing::setting(&config, name).is_none())
            {
                let value = match name {
                    "encryption_key" if !key.exists() => earlier(name),
                    "encryption_key" if store.client.is_loopback() => Some(quoted(key.display())),
                    "encryption_key" => Some(quoted(self.install_dir(store).join(KEY).display())),
                    _ => earlier(name),
                };
                settings.extend(value.map(|value| (name, value)));
            }
            settings.extend(url.map(|url| ("backup_to", quoted(url))));
            if config_file::set(&config, &settings)? {
                changed.push((
                    store,
                    key.exists() && settings.iter().any(|(name, _)| *name == "encryption_key"),
                ));
            }
        }
        Ok(Some(changed))
    }
}
