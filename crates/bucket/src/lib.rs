//! Object storage for backups: S3 and what speaks like it, Google Cloud Storage, Azure.
//!
//! A [`Place`] says where (`s3://BUCKET/PREFIX`), a [`Bucket`] is that place opened, with whatever key of the operator's its objects
//! are encrypted by.
//!
//! ```no_run
//! use pontoon_bucket::{Bucket, Place};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let place: Place = "s3://backups/east?endpoint=http://127.0.0.1:9000".parse()?;
//! let bucket = Bucket::open(&place, None, &|name| std::env::var(name).ok())?;
//! bucket.put("hello", "world".into()).await?;
//! assert_eq!(bucket.get("hello").await?.as_deref(), Some(&b"world"[..]));
//! # Ok(())
//! # }
//! ```
//!
//! # What holds
//! - An upload is there whole or not at all, and takes a bounded amount of memory.
//! - Errors 5xx, cut connections and silent servers are retried for two minutes, a download from where it broke. Until the
//!   service has answered once, retries end after five seconds.
//! - Nobody is asked for credentials but whom the environment names: the metadata service of a machine only on request.
//!
//! # Map
//! `place` addresses · `access` credentials · `profile` the files of the AWS clients · `http` connections · `bucket` objects ·
//! `seal` encryption · `error` what a refusal means.
//!
//! The protocols are those of the crate `object_store`, without its HTTP client: that would bring a second TLS library.

mod access;
mod bucket;
mod error;
mod http;
mod place;
mod profile;
mod seal;
#[cfg(feature = "testing")]
pub mod testing;

pub use bucket::{Bucket, Listed, Reading, Upload};
pub use error::BucketError;
pub use place::Place;
pub use seal::{Key, KeyError};

/// Looks a variable of the environment up.
pub type Env<'a> = dyn Fn(&str) -> Option<String> + 'a;
