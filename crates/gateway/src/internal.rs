//! Items for Pontoon's own crates. They are not offered to users, and may change in any release.

pub use crate::access::audit_log::timeline::Timeline;
pub use crate::listener::open_connections::{ClientConnections, ShedAmount};
pub use crate::tenancy::costs::recent_costs;
