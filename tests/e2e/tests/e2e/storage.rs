//! Data directories: damage and its repair, disk space, and the formats of earlier releases.

mod bad_blocks;
pub(crate) mod damage;
mod full_disk;
mod golden;
mod healing;
mod log_repair;
mod lost_state;
mod offline;
mod random_damage;
mod released_store;
mod single_store;
mod space;
