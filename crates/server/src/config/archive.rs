//! The flags of the continuous backup.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use pontoon_bucket::{Bucket, BucketUrl, Key};
use pontoon_cli::units;
use pontoon_cluster::UsageError;

/// The backup flags of `pontoon serve`. They are the same on every store.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Continuous backup")]
pub(crate) struct ArchiveArgs {
    /// Upload every change to object storage: s3://BUCKET/PREFIX (also gs://, az://)
    #[arg(long, value_name = "URL")]
    pub(crate) backup_to: Option<BucketUrl>,

    /// Keep restore points for this long
    #[arg(long, value_name = "D", default_value = "7d", value_parser = units::backup_keep)]
    pub(crate) backup_keep: Duration,

    /// Upload at most one batch of changes per this interval, from 100ms to 20s; a disaster loses up to that much
    #[arg(long, value_name = "D", default_value = "1s", value_parser = interval)]
    pub(crate) backup_interval: Duration,

    /// Encrypt the backup with the key in this file: 32 bytes, as written by `openssl rand -hex 32`
    #[arg(long, value_name = "FILE", requires = "backup_to")]
    pub(crate) backup_key: Option<PathBuf>,
}

/// Parses `--backup-interval`. Its upper bound keeps the backup's lag below 30 s, at which `pontoon status`
/// reports a problem.
fn interval(text: &str) -> Result<Duration, String> {
    let is_valid =
        |interval: &Duration| (Duration::from_millis(100)..=Duration::from_secs(20)).contains(interval);
    Some(units::duration(text)?).filter(is_valid).ok_or_else(|| "it must be from 100ms to 20s".to_owned())
}

/// The settings of the continuous backup.
#[derive(Clone, Debug)]
pub(crate) struct Archive {
    pub(crate) bucket: Bucket,
    pub(crate) keep: Duration,
    pub(crate) interval: Duration,
}

/// Opens the bucket, if the flags name one.
///
/// # Errors
/// There are no credentials, or the key cannot be used.
pub(crate) fn archive(args: ArchiveArgs) -> Result<Option<Archive>, UsageError> {
    let Some(place) = args.backup_to else { return Ok(None) };
    let key = args.backup_key.as_deref().map(Key::load).transpose();
    let key = key.map_err(|error| UsageError::new(format!("--backup-key: {error}")))?;
    let bucket = Bucket::open(&place, key, &|name| std::env::var(name).ok());
    let bucket = bucket.map_err(|error| UsageError::new(format!("--backup-to: {error}")))?;
    Ok(Some(Archive { bucket, keep: args.backup_keep, interval: args.backup_interval }))
}
