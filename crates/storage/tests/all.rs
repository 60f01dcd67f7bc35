//! Integration tests of the log store. They share one binary, because each extra binary adds compile and link
//! time.

mod check;
mod checkpoint;
mod common;
mod contract;
mod crash;
mod damage;
mod dry_run;
mod erasure;
mod faults;
mod golden;
mod model;
mod pacing;
mod power_cut;
mod power_cut_sled;
mod recovery;
mod repair;
mod repair_at_open;
mod unusable_files;
