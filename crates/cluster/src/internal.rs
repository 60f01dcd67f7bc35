//! Items that only Pontoon's other crates need. They are not offered to users, and may change in any release.

pub use crate::diagnosis::costs::{TenantRates, tenant_rates};
pub use crate::diagnosis::evidence::{Evidence, Standing};
pub use crate::diagnosis::facts::{listed, time};
pub use crate::diagnosis::kind::ProblemKind;
pub use crate::diagnosis::security::warning_line;
pub use crate::diagnosis::silence::silent_keyspaces;
pub use crate::membership::changes::{RemovalError, begin_removal, removal_wait, wait_until};
pub use crate::net::proxy::proxy_variables;
pub use crate::operator_token::{NO_ADMIN_METADATA, token_with_id};
pub use crate::placement::fitness::{Unfit, unfitness};
pub use crate::placement::rejoin::begin_through as begin_rejoin_through;
pub use crate::recovery::online::{begin_recovery, plan_recovery};
pub use crate::registry::{catch_up, change_access, change_batch, change_control, record_positions};
pub use crate::replicas::purges::local_purges;
pub use crate::restorable::{HistoryCheck, Restorable, RestorableTime};
pub use crate::startup::losses::{Loss, Verdict};
pub use crate::startup::stopped::verdict;
pub use crate::supervision::starts::{Running, Starts};
pub use crate::timeline::{Event, EventKind, TIMELINE_PREFIX};
pub use crate::work_kind::{KeyRefused, WorkKind};
