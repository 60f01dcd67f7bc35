//! An S3 server for tests, which starts at once and needs no installation.
//!
//! It implements only the requests that Pontoon sends, and checks no signatures. Each subdirectory of its root is a bucket, and
//! each object is a file, which a test may change or delete.

mod buckets;
mod http;

use std::io::{self, BufReader};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use self::buckets::Buckets;
use self::http::Request;

/// A server on a loopback port. Dropping it stops the server.
#[derive(Debug)]
pub struct S3Server {
    port: u16,
    is_stopped: Arc<AtomicBool>,
}

impl S3Server {
    /// Serves the buckets below `root`.
    ///
    /// # Panics
    /// No port can be bound.
    #[must_use]
    pub fn start(root: &Path) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        let server = Self { port: listener.local_addr().expect("bound").port(), is_stopped: Arc::default() };
        let (buckets, is_stopped) = (Arc::new(Buckets::new(root)), Arc::clone(&server.is_stopped));
        thread::spawn(move || {
            for stream in listener.incoming().take_while(|_| !is_stopped.load(Ordering::Acquire)).flatten() {
                let (buckets, is_stopped) = (Arc::clone(&buckets), Arc::clone(&is_stopped));
                thread::spawn(move || serve(&stream, &buckets, &is_stopped));
            }
        });
        server
    }

    /// The server's port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Release);
        // Wake the thread that accepts connections.
        let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port));
    }
}

fn serve(stream: &TcpStream, buckets: &Buckets, is_stopped: &AtomicBool) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream);
    while let Some(request) = Request::read(&mut reader)?.filter(|_| !is_stopped.load(Ordering::Acquire)) {
        let is_head = request.method == "HEAD";
        buckets.respond(request).write(stream, is_head)?;
    }
    Ok(())
}
