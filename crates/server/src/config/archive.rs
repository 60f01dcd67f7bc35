//! The flags of the continuous backup.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use pontoon_archive::{KeyPolicy, histories};
use pontoon_bucket::{Bucket, BucketUrl, Key};
use pontoon_cli::units;
use pontoon_common::UsageError;

/// The backup flags of `pontoon serve`. They are the same on every store.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Continuous backup")]
pub(crate) struct ArchiveArgs {
    /// Upload every change to object storage: s3://BUCKET/PREFIX (also gs://, az://); needs --encryption-key or --unencrypted
    #[arg(long, value_name = "URL")]
    pub(crate) backup_to: Option<BucketUrl>,

    /// Keep restore points for this long
    #[arg(long, value_name = "D", default_value = "7d", value_parser = units::backup_keep)]
    pub(crate) backup_keep: Duration,

    /// Upload at most one batch of changes per this interval, from 100ms to 20s; a disaster loses up to that much
    #[arg(long, value_name = "D", default_value = "1s", value_parser = interval)]
    pub(crate) backup_interval: Duration,

    /// Encrypt the backup with the key in this file: 32 bytes, as written by `openssl rand -hex 32`; keys on further lines only
    /// decrypt, and the store rereads the file when it changes
    #[arg(long, value_name = "FILE")]
    pub(crate) encryption_key: Option<PathBuf>,

    /// Upload the backup in plaintext if there is no --encryption-key; an encrypted backup still needs its key
    #[arg(long)]
    pub(crate) unencrypted: bool,

    /// Replace the backup's key although it is lost, and begin a new history; `pontoon status` shows the key's id
    #[arg(long, value_name = "ID")]
    pub(crate) abandon_key: Option<String>,

    /// Run as a standby: follow the continuous backup that another cluster writes to this URL
    #[arg(long, value_name = "URL")]
    pub(crate) standby_of: Option<BucketUrl>,

    /// The history of --standby-of to follow, if it has several; `backup list` shows them
    #[arg(long, value_name = "NAME", requires = "standby_of")]
    pub(crate) standby_history: Option<String>,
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
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) keys: KeyPolicy,
    pub(crate) keep: Duration,
    pub(crate) interval: Duration,
}

impl Archive {
    /// Refuses a backup that has neither a key nor `--unencrypted`. A store that has data and has lost the key of an encrypted
    /// backup may start: it serves its replicas, uploads nothing, and `pontoon status` names the key.
    pub(crate) async fn check_key(&self, is_new_store: bool) -> Result<(), UsageError> {
        let is_encrypted =
            async || histories(&self.bucket).await.is_ok_and(|all| all.iter().any(|it| it.key.is_some()));
        if self.bucket.key_id().is_some()
            || self.keys.allows_unencrypted
            || (!is_new_store && is_encrypted().await)
        {
            return Ok(());
        }
        Err(UsageError::new(
            "--backup-to needs a key, because the backup holds all keys, values and password hashes; set --encryption-key FILE \
             (`openssl rand -hex 32` makes a key), or upload plaintext with --unencrypted or PONTOON_UNENCRYPTED=true",
        ))
    }
}

/// The backup that a standby follows.
#[derive(Clone, Debug)]
pub(crate) struct Standby {
    pub(crate) bucket: Bucket,
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) history: Option<String>,
}

impl ArchiveArgs {
    fn open(&self, flag: &str, place: &BucketUrl) -> Result<Bucket, UsageError> {
        let key = self.encryption_key.as_deref().map(Key::load).transpose();
        let key = key.map_err(|error| UsageError::new(format!("--encryption-key: {error}")))?;
        Bucket::open(place, key, &|name| std::env::var(name).ok())
            .map_err(|error| UsageError::new(format!("{flag}: {error}")))
    }
}

/// Opens the bucket that the cluster follows, if the flags name one.
///
/// # Errors
/// As for [`archive`].
pub(crate) fn standby(args: &ArchiveArgs) -> Result<Option<Standby>, UsageError> {
    let Some(place) = &args.standby_of else { return Ok(None) };
    Ok(Some(Standby {
        bucket: args.open("--standby-of", place)?,
        key_file: args.encryption_key.clone(),
        history: args.standby_history.clone(),
    }))
}

/// Opens the bucket of the backup, if the flags name one.
///
/// # Errors
/// There are no credentials, or the key cannot be used.
pub(crate) fn archive(args: &ArchiveArgs) -> Result<Option<Archive>, UsageError> {
    let Some(place) = &args.backup_to else { return Ok(None) };
    Ok(Some(Archive {
        bucket: args.open("--backup-to", place)?,
        key_file: args.encryption_key.clone(),
        keys: KeyPolicy { allows_unencrypted: args.unencrypted, abandoned: args.abandon_key.clone() },
        keep: args.backup_keep,
        interval: args.backup_interval,
    }))
}
