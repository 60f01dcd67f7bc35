//! Where a backup is: in a directory, or in object storage.

use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use pontoon_bucket::{Bucket, Key, Place};
use pontoon_cluster::UsageError;

/// A directory, or a place in object storage.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    Directory(PathBuf),
    Storage(Place),
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if Place::is_meant(text) { text.parse().map(Self::Storage) } else { Ok(Self::Directory(text.into())) }
    }
}

/// How object storage is reached.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Access {
    /// URL of a server that speaks S3 [default: AWS_ENDPOINT_URL, or AWS]
    #[arg(long, value_name = "URL", alias = "endpoint")]
    endpoint_url: Option<String>,

    /// Region of the bucket [default: AWS_REGION, or that of ~/.aws/config]
    #[arg(long, value_name = "NAME")]
    region: Option<String>,

    /// Encrypt in object storage with the key in this file: 32 bytes, as `openssl rand -hex 32` writes them
    #[arg(long, value_name = "FILE")]
    encryption_key: Option<PathBuf>,
}

impl Access {
    /// These flags, with those of `other` where none is given.
    pub(super) fn or(self, other: Self) -> Self {
        Self {
            endpoint_url: self.endpoint_url.or(other.endpoint_url),
            region: self.region.or(other.region),
            encryption_key: self.encryption_key.or(other.encryption_key),
        }
    }

    pub(super) fn open(&self, place: Place) -> anyhow::Result<Bucket> {
        let place = place.with(self.endpoint_url.as_deref(), self.region.as_deref());
        let place = place.map_err(|error| UsageError::new(format!("--endpoint-url: {error}")))?;
        let key = self.encryption_key.as_deref().map(Key::load).transpose();
        let key = key.map_err(|error| UsageError::new(format!("--encryption-key: {error}")))?;
        let opened = Bucket::open(&place, key, &|name| std::env::var(name).ok());
        opened.map_err(|error| UsageError::new(error.to_string()).into())
    }

    /// For a directory these flags mean nothing, and whoever gives one means something.
    pub(super) fn check_unused(&self) -> Result<(), UsageError> {
        if self.endpoint_url.is_none() && self.region.is_none() && self.encryption_key.is_none() {
            return Ok(());
        }
        Err(UsageError::new(
            "--endpoint-url, --region and --encryption-key are for object storage, and a directory is named; write \
             s3://BUCKET/PREFIX, or leave them out",
        ))
    }
}
