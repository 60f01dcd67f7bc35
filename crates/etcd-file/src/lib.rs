//! Reads and writes the database files of etcd 3.4 to 3.6: snapshots, and a member's `member/snap/db`.
//!
//! Such a file is a bbolt database: a paged B+ tree that holds buckets. [`Database`] reads the tree and [`DatabaseWriter`]
//! writes one; [`EtcdFile`] interprets etcd's buckets. The reader and the writer work sequentially, keep one page per tree
//! level in memory, and do not use mmap. Per-key state takes about 50 bytes ([`Latest`]).
//!
//! ```text
//!   page 0, 1   the two meta pages; the valid one with the higher transaction id applies
//!   page 2      the freelist; the writer leaves no free pages
//!   then        the trees of the buckets, leaves first, and the tree of the buckets' names
//!   at the end  in a snapshot: the SHA-256 of all preceding bytes
//! ```
//!
//! Files are untrusted input: every length, offset and key order is validated before use.
//!
//! Modules: `page` page layout · `read` and `write` trees · `error` errors · `schema` etcd's records · `open` files, directories
//! and their checks · `wal` the changes that a killed member's database lacks ·
//! `latest` each key's latest revision · `hash` etcd's key hash.

mod error;
mod hash;
mod latest;
mod open;
mod page;
mod read;
pub mod schema;
mod wal;
mod write;

pub use error::FileError;
pub use latest::Latest;
pub use open::{Auth, Change, EtcdFile};
pub use read::{Bucket, Database, Entries, Entry};
pub use write::{DatabaseWriter, Layout};
