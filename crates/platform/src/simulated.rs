//! The platform of builds with the `simulation` feature.

mod context;
mod coroutine;
mod file_system;
pub mod fs;
pub mod hash;
pub mod mpsc;
pub mod net;
pub mod random;
mod select;
pub mod simulation;
pub mod sync;
pub mod task;
pub mod thread;
pub mod time;
mod wake_order;
