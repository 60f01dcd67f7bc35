//! The crate's integration tests, in one binary, because each additional binary would be compiled and linked separately.

mod answers;
mod background;
mod compare;
mod damage;
mod erasure;
mod fuzz;
mod golden;
mod hostile;
mod leases;
mod locks;
mod log;
mod machine;
mod not_reading;
mod once;
mod removed;
mod resumed;
mod retries;
mod services;
mod support;
mod unknown_commands;
mod watch;
