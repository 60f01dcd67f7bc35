//! Data directories: damage and its repair, disk space, and the formats of earlier releases.

pub(crate) mod damage;
mod full_disk;
mod golden;
mod healing;
mod log_repair;
mod lost_state;
mod offline;
mod random_damage;
mod space;
