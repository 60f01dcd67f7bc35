//! The stand-in for the database of a store that has released its directory.

use std::io;

use crate::cold::{Changes, Cold, Visit};

#[derive(Debug)]
pub(crate) struct Closed;

fn closed<T>() -> io::Result<T> {
    Err(io::Error::other("the log store is closed"))
}

impl Cold for Closed {
    fn apply(&self, _: Changes) -> io::Result<()> {
        closed()
    }
    fn sync(&self) -> io::Result<()> {
        closed()
    }
    fn get(&self, _: &[u8]) -> io::Result<Option<Vec<u8>>> {
        closed()
    }
    fn keys(&self, _: &[u8], _: &[u8], _: usize) -> io::Result<Vec<Vec<u8>>> {
        closed()
    }
    fn scan(&self, _: Visit<'_>) -> io::Result<()> {
        closed()
    }
    fn disk_bytes(&self) -> io::Result<u64> {
        closed()
    }
}
