//! Measurements of real store processes. The fault tests do not depend on them. Run them on an idle machine.
//!
//! | module | measures |
//! |---|---|
//! | `failover` | write unavailability after the leader is killed |
//! | `grow` | the rebalancing of many groups |
//! | `memory` | the stores' memory while one follower is stopped |
//! | `scale` | the cost of thousands of keyspaces |
//! | `tenants` | many tenants on shared stores |
//! | `zones` | recovery from the loss of a zone or a store |

pub(crate) mod failover;
pub(crate) mod grow;
pub(crate) mod memory;
pub(crate) mod scale;
pub(crate) mod tenants;
pub(crate) mod zones;
