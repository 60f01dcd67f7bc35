//! Tests of handshakes and connection limits.

mod connection_limit;
mod handshakes;
mod resumption;
mod streams;
