//! Disk functions of both the log store and the key-value engine: free space, and reads of damaged files.

mod space;
mod syndrome;
mod unreadable;

pub use space::{AtomicSpace, NoSpace, Space, SpaceReport};
pub use syndrome::flipped_bit;
pub use unreadable::{is_unreadable, read_around_damage};
