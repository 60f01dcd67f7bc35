//! The timeout for a client's first bytes: the HTTP/2 preface, or the complete header of an HTTP/1 request. Until they
//! arrive, the server knows neither the client nor its request.

use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

/// The HTTP/2 client connection preface (RFC 9113, section 3.4).
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The progress and deadline of an incomplete preface or header.
#[derive(Debug)]
pub(crate) struct PrefaceTimeout {
    until: Pin<Box<Sleep>>,
    heard: Progress,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// The number of preface bytes matched so far.
    Preface(usize),
    /// An HTTP/1 header. `line` is the length of its current line, without the line ending.
    Header {
        line: usize,
    },
    All,
}

impl Progress {
    fn consume(mut self, bytes: &[u8]) -> Self {
        for byte in bytes {
            self = match self {
                Self::Preface(n) if *byte == PREFACE[n] => {
                    if n + 1 == PREFACE.len() {
                        Self::All
                    } else {
                        Self::Preface(n + 1)
                    }
                }
                // The input is not the HTTP/2 preface after all: count the bytes so far as a line of an
                // HTTP/1 header.
                Self::Preface(n) => Self::Header { line: n }.consume(&[*byte]),
                Self::Header { line: 0 } if *byte == b'\n' => Self::All,
                Self::Header { .. } if *byte == b'\n' => Self::Header { line: 0 },
                Self::Header { line } if *byte == b'\r' => Self::Header { line },
                Self::Header { line } => Self::Header { line: line + 1 },
                Self::All => return self,
            };
        }
        self
    }
}

impl PrefaceTimeout {
    pub(crate) fn within(time: Duration) -> Self {
        Self { until: Box::pin(sleep(time)), heard: Progress::Preface(0) }
    }

    /// Consumes received bytes. Returns `true` once the preface or header is complete.
    pub(crate) fn consume(&mut self, bytes: &[u8]) -> bool {
        self.heard = self.heard.consume(bytes);
        self.heard == Progress::All
    }

    /// Polls the deadline for the client's HTTP/2 preface or first request header. Call it when a read is
    /// pending.
    ///
    /// # Errors
    /// The deadline has passed.
    pub(crate) fn wait(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.until.as_mut().poll(cx).map(|()| {
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the HTTP/2 preface or the first request header",
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_the_end_of_a_preface_or_header() {
        let heard = |text: &str| Progress::Preface(0).consume(text.as_bytes()) == Progress::All;
        assert!(heard("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"));
        assert!(!heard("PRI * HTTP/2.0\r\n\r\nSM\r\n\r"));
        assert!(heard("GET /health HTTP/1.1\r\nhost: a\r\n\r\n"));
        assert!(heard("POST /v3/kv/put HTTP/1.1\nhost: a\n\n{}"));
        assert!(!heard("GET /health HTTP/1.1\r\nhost: a\r\n"));
        assert!(heard("PROPFIND / HTTP/1.1\r\n\r\n"));
        assert!(!heard(""));
        // A request header is also recognized when it arrives one byte at a time.
        let all = b"PUT / HTTP/1.1\r\n\r\n";
        let pieces = all.iter().fold(Progress::Preface(0), |heard, byte| heard.consume(&[*byte]));
        assert_eq!(pieces, Progress::All);
    }
}
