//! The operator's tools, the manual's procedures and the deployment files.

mod causes;
pub(crate) mod console;
mod console_actions;
mod control_planes;
mod costs;
mod dev;
mod events;
mod explain;
mod image;
mod load_balancer;
mod pages;
mod symptoms;
mod traces;
mod unit;
