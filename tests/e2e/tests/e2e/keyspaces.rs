//! The life cycle of keyspaces and plain logs, and the routing of their calls.

mod any_store;
mod definition;
mod deletion;
mod dormant;
mod hosts;
mod keyspace_lists;
mod log_lifecycle;
mod log_trimming;
mod logs;
mod purges;
mod routing;
mod unnamed;
