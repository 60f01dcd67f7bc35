//! The accepting side of peer connections: the gRPC service, the handshake, and reading frames within a
//! memory budget.

pub(crate) mod acceptor;
pub(crate) mod credit_book;
pub(crate) mod handshake;
pub(crate) mod listener;
pub(crate) mod reassembly;
pub(crate) mod receive;
pub(crate) mod receive_budget;
pub(crate) mod service;
