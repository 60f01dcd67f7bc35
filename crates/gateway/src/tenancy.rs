//! Fair queueing among the keyspaces and logs of a store. [`pontoon_flow::fair`] decides; this module runs it.
//!
//! A request enters the queue after its message has arrived completely, so a slow upload holds no window capacity.
//!
//! | file | job |
//! |---|---|
//! | `tenancy/admitter.rs` | admits the calls to logs, for their service |
//! | `tenancy/cost.rs` | the kind and cost of a queued call |
//! | `tenancy/queue.rs` | the lock, clock and wake-ups around the scheduler; permits |
//! | `tenancy/waits.rs` | statistics of the time spent queueing |
//! | `tenancy/rate_limits.rs` | enforces per-keyspace rate limits and quotas |
//! | `tenancy/distributed_limits.rs` | divides a cluster-wide rate limit among the stores |
//! | `tenancy/work_class.rs` | reads a request's work class: regular or elastic |

mod admitter;
pub(crate) mod bill;
mod cost;
pub(crate) mod costs;
mod counted;
pub(crate) mod distributed_limits;
mod queue;
pub(crate) mod rate_limits;
mod waits;
pub(crate) mod work_class;

pub(crate) use admitter::Admitter;
pub use admitter::{TenantCall, TenantWork};
pub use queue::FairQueue;
pub(crate) use waits::Snapshot;
