//! What the `pontoon` process needs in every role, as a store or as a command. Nothing here knows the cluster.
//!
//! | file | job |
//! |---|---|
//! | `process/build_info.rs` | the version and commit of a binary |
//! | `process/error.rs` | maps errors to exit codes |
//! | `process/escape.rs` | escapes client-supplied text for terminals and logs |

pub(crate) mod build_info;
pub(crate) mod error;
pub(crate) mod escape;
