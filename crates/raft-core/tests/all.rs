//! The core's integration tests. They share one binary, because each additional binary costs compile and link time.

mod backoff;
mod golden;
mod hostile;
mod prerequisites;
mod pure;
#[cfg(feature = "serde")]
mod serialized;
mod whole_loop;
