//! Users, roles and permissions of one keyspace. Pure: no clock, randomness or I/O.
//!
//! The rules, their order and the error messages are etcd's. This is replicated state: only commands change it
//! ([`AuthChange`]), and every replica authorizes users' commands by it with the same result. A user's command carries
//! the *auth revision* at which it was sent. If users or roles have changed since then, it is rejected, because the
//! user may have lost the permission.
//!
//! | file | job |
//! |---|---|
//! | `store.rs`, `change.rs` | users and roles, and the commands that change them |
//! | `ranges.rs` | sets of keys |
//! | `authorize.rs` | the permissions that a command needs |
//! | `token.rs`, `password.rs` | login tokens and password hashes |

mod authorize;
mod change;
pub(crate) mod password;
mod ranges;
mod store;
mod token;

pub(crate) use authorize::{authorize_command, authorize_txn};
pub(crate) use change::{AuthChange, SECRET_BYTES};
pub(crate) use store::{Access, AuthRecord, AuthStore, ROOT};

use std::sync::Arc;

/// The authenticated caller of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Caller {
    /// The request has no credentials, or authentication is disabled.
    #[default]
    Anonymous,
    /// A user who has logged in.
    User {
        /// The user's name.
        name: Arc<str>,
        /// The auth revision when the request arrived.
        revision: u64,
    },
}
