//! The platform of builds with the `simulation` feature.

mod context;
mod coroutine;
pub mod hash;
pub mod mpsc;
pub mod net;
pub mod simulation;
pub mod sync;
pub mod task;
pub mod thread;
pub mod time;
