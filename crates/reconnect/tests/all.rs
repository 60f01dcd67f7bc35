//! The crate's integration tests, in one binary, because each additional binary would be compiled and linked separately.

mod contract;
#[cfg(feature = "tokio")]
mod driver;
mod properties;
