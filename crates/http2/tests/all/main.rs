//! The server against another implementation of HTTP/2, and against clients that write their own frames.

mod library;
mod raw;
mod server;
