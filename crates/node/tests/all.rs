//! Integration tests of the node. They share one binary, which saves compiling and linking one per file.

mod catch_up;
mod destroyed;
mod disk;
mod doubt;
mod flow;
mod in_place;
mod initial_voters;
mod introduction;
mod lazy_followers;
mod link_timers;
mod log_damage;
mod lost_state;
mod managed;
mod membership;
mod relayed_commands;
mod replies;
mod retention;
mod silent_groups;
mod store;
mod support;
mod turns;
mod vitals;
