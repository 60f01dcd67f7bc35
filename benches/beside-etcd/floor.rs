//! The least work that a replicated put needs: one thread per server, blocking calls, no TLS, no framing and no state.
//!
//!     floor LOG PORT [FOLLOWER_PORT...]
//!
//! A server reads a record, sends it to its followers, writes and syncs it, waits for their responses, and responds.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;

const RECORD_BYTES: usize = 256;
const BLOCK_BYTES: usize = 4096;
const LOG_BLOCKS: usize = 4096;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [log, port, followers @ ..] = &arguments[..] else {
        return Err("usage: floor LOG PORT [PORT...]".into());
    };
    // The log is written in full first, so that a sync has no metadata to write.
    let mut log = File::create(log)?;
    for _ in 0..LOG_BLOCKS {
        log.write_all(&[0; BLOCK_BYTES])?;
    }
    log.sync_all()?;
    let connect = |port| TcpStream::connect(format!("127.0.0.1:{port}"));
    let mut followers = followers.iter().map(connect).collect::<Result<Vec<_>, _>>()?;
    followers.iter().try_for_each(|follower| follower.set_nodelay(true))?;

    let (mut record, mut offset) = ([0; RECORD_BYTES], 0);
    for client in TcpListener::bind(format!("127.0.0.1:{port}"))?.incoming() {
        let mut client = client?;
        client.set_nodelay(true)?;
        while client.read_exact(&mut record).is_ok() {
            followers.iter_mut().try_for_each(|follower| follower.write_all(&record))?;
            log.write_all_at(&record, offset as u64)?;
            log.sync_data()?;
            offset = (offset + RECORD_BYTES) % (LOG_BLOCKS * BLOCK_BYTES);
            followers.iter_mut().try_for_each(|follower| follower.read_exact(&mut [0]))?;
            client.write_all(&[1])?;
        }
    }
    Ok(())
}
