//! Helpers of the `pontoon` process, whether it runs a store or a command. None of them knows the cluster.
//!
//! | file | job |
//! |---|---|
//! | `process/build_info.rs` | the version and commit of a binary |
//! | `process/error.rs` | maps errors to exit codes |
//! | `process/escape.rs` | escapes client-supplied text for terminals and logs |

pub(crate) mod build_info;
pub(crate) mod error;
pub(crate) mod escape;
