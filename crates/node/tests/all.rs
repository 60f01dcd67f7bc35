//! Integration tests of the node. They share one binary, which saves compiling and linking one per file.

mod backups;
mod batches;
mod catch_up;
mod classes;
mod destroyed;
mod disk;
mod doubt;
mod flow;
mod golden;
mod identity;
mod in_place;
mod initial_voters;
mod introduction;
mod joins;
mod leaders;
mod link_timers;
mod log_damage;
mod lost_state;
mod managed;
mod membership;
mod on_disk;
#[cfg(feature = "tls")]
mod peer_listener;
mod prerequisites;
mod relayed_commands;
mod replica_counts;
mod replies;
mod restarts;
mod retention;
mod retries;
mod silent_groups;
mod slow_snapshots;
mod state_types;
mod store;
mod support;
mod turns;
#[cfg(feature = "serde")]
mod type_changes;
#[cfg(feature = "serde")]
mod typed_on_disk;
#[cfg(feature = "serde")]
mod upgrades;
mod versions;
mod vitals;
mod waits;
