//! The types and functions that stores and commands share. It knows neither `node` nor `kv`.
//!
//! | module | job |
//! |---|---|
//! | `diagnosis/` | derives problems from health reports |
//! | `timeline.rs` | the events of the cluster's timeline |
//! | `restorable.rs` | derives the restorable time from the stores' confirmed uploads |
//! | `work_kind.rs` | the kinds of operations in progress |
//! | `disk_space.rs` | when a disk is nearly full |
//! | `address.rs` | parses the addresses and names in flags |
//! | `proxy.rs` | reports the proxy variables in effect |
//! | `operator_token.rs` | operators' login tokens |
//! | `ids.rs`, `random.rs` | matches the ids that users type; generates random ids |
//! | `build_info.rs` | the version and commit of a binary |
//! | `error.rs` | maps errors to exit codes |
//! | `escape.rs` | escapes client-supplied text for terminals and logs |

mod address;
mod build_info;
pub mod diagnosis;
mod disk_space;
mod error;
mod escape;
mod ids;
mod operator_token;
mod proxy;
mod random;
mod restorable;
mod timeline;
mod work_kind;

pub use address::{
    ClientListener, Endpoint, HostPort, NamedAddress, check_store_name, keyspace_name, store_name,
};
pub use build_info::BuildInfo;
pub use disk_space::nearly_full_below;
pub use error::{UsageError, exit_code, one_line, wrong_state};
pub use escape::{escape_unprintable, is_unprintable};
pub use ids::is_id;
pub use operator_token::OperatorToken;
pub use operator_token::{NO_ADMIN_METADATA, token_with_id};
pub use pontoon_platform::internal::now_ms;
pub use proxy::proxy_variables;
pub use random::{random_entry_id, random_id, random_u64};
pub use restorable::{HistoryCheck, Restorable, RestorableTime};
pub use timeline::{Event, EventKind, TIMELINE_PREFIX};
pub use work_kind::{KeyRefused, WorkKind};
