//! Tests of handshakes and connection limits.

mod connection_limit;
mod handshakes;
mod key_exchange;
mod resumption;
mod streams;
