//! Fair queueing among the keyspaces of a store. [`pontoon_flow::fair`] decides; this module runs it.
//!
//! A request enters the queue after its message has arrived completely, so a slow upload holds no window capacity. The fast path
//! (`express.rs`) and the layer stack (`shortcut.rs`) share one [`FairQueue`].
//!
//! | file | job |
//! |---|---|
//! | `tenancy/cost.rs` | which calls are queued; their kind and cost |
//! | `tenancy/queue.rs` | the lock, clock and wake-ups around the scheduler; permits |
//! | `tenancy/waits.rs` | statistics of the time spent queueing |

mod cost;
mod queue;
mod waits;

pub(crate) use cost::Call;
pub use queue::FairQueue;
pub(crate) use queue::Permit;
pub(crate) use waits::Snapshot;
