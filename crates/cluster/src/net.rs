//! The addresses of stores, and calls between stores.
//!
//! | file | job |
//! |---|---|
//! | `net/advertise.rs` | replaces wildcards in this store's advertised addresses |
//! | `net/address_book.rs` | chooses the address at which each peer is dialled |
//! | `net/hosts.rs` | resolves host name aliases, and picks the addresses in member lists |
//! | `net/rpc.rs` | calls other stores' peer listeners |

pub(crate) mod address_book;
pub(crate) mod advertise;
pub mod hosts;
pub(crate) mod rpc;
