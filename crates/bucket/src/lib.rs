//! Object storage for backups: S3 and compatible servers, Google Cloud Storage, and Azure.
//!
//! A [`BucketUrl`] is a location (`s3://BUCKET/PREFIX`). A [`Bucket`] is a client for that location, and can compress its objects
//! and encrypt them with the operator's key, or with data keys that it wraps.
//!
//! ```no_run
//! use pontoon_bucket::{Bucket, BucketUrl};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let url: BucketUrl = "s3://backups/east?endpoint=http://127.0.0.1:9000".parse()?;
//! let bucket = Bucket::open(&url, None, &|name| std::env::var(name).ok())?;
//! bucket.put("hello", "world".into()).await?;
//! assert_eq!(bucket.get("hello").await?.as_deref(), Some(&b"world"[..]));
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//! - An upload is atomic, and takes a bounded amount of memory.
//! - 5xx errors, broken connections and timeouts are retried for two minutes, and a download resumes at its last offset. Until
//!   the service has responded once, retries end after five seconds.
//! - Credentials come only from the sources that the environment names. The instance metadata service is used only on request.
//!
//! # Modules
//! `place` URLs · `access` credentials · `profile` AWS profile files · `http` connections · `proxy` HTTP proxies ·
//! `bucket` objects · `directory` local files · `bucket::codec` stored bytes · `compress` compression · `seal` encryption ·
//! `bucket::data_keys` envelope encryption · `keyring` keys in memory · `error` error messages.
//!
//! The crate `object_store` implements the protocols. `http.rs` says why it configures the HTTP client itself.

mod access;
mod bucket;
mod compress;
mod directory;
mod error;
mod http;
mod keyring;
mod place;
mod profile;
mod proxy;
mod seal;
#[cfg(feature = "testing")]
pub mod testing;

pub use bucket::codec::{Decoder, Encoder};
pub use bucket::data_keys::{DataKeyName, KEYS_DIRECTORY};
pub use bucket::{Bucket, Listed, Reading, Upload};
pub use error::BucketError;
pub use keyring::DIRECTORY_OWNER;
pub use place::BucketUrl;
pub use seal::{Key, KeyError};

/// Looks up an environment variable.
pub type Env<'a> = dyn Fn(&str) -> Option<String> + 'a;
