//! Tries a list of endpoints in turn. The commands, backups and migrations all fail over through [`Failover`].
//!
//! It makes one pass, and reports why each endpoint failed. Long-running programs use [`Client`](crate::Client) instead, which
//! keeps a session and retries with back-off until a deadline.

/// One pass over the endpoints.
#[derive(Debug)]
pub struct Failover {
    count: usize,
    /// The indexes that are left, before they are reduced modulo `count`.
    left: std::ops::Range<usize>,
    reasons: Vec<String>,
}

impl Failover {
    /// Begins a pass over `count` endpoints at the index `first`. The pass wraps around.
    #[must_use]
    pub fn new(count: usize, first: usize) -> Self {
        Self { count, left: first..first + count, reasons: Vec::new() }
    }

    /// Returns the index of the next endpoint that accepts a connection, and that connection; `None` after the last one.
    /// The error of `connect` names the endpoint and the cause.
    pub async fn connect<C, F>(&mut self, connect: impl Fn(usize) -> F) -> Option<(usize, C)>
    where
        F: Future<Output = Result<C, String>>,
    {
        loop {
            let endpoint = self.left.next()? % self.count;
            match connect(endpoint).await {
                Ok(connection) => return Some((endpoint, connection)),
                Err(reason) => self.failed(reason),
            }
        }
    }

    /// Records why the call to the current endpoint failed. `reason` names the endpoint.
    pub fn failed(&mut self, reason: String) {
        self.reasons.push(reason);
    }

    /// Returns why the endpoints failed, in one line.
    #[must_use]
    pub fn reasons(&self) -> String {
        self.reasons.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    /// Fails every call. Endpoint 0 refuses connections.
    async fn reasons(count: usize, first: usize) -> String {
        let mut pass = Failover::new(count, first);
        let connect = |endpoint| ready(if endpoint == 0 { Err("0: refused".to_owned()) } else { Ok(()) });
        while let Some((endpoint, ())) = pass.connect(connect).await {
            pass.failed(format!("{endpoint}: no quorum"));
        }
        pass.reasons()
    }

    #[tokio::test]
    async fn a_pass_tries_each_endpoint_once_and_reports_every_reason() {
        assert_eq!(reasons(3, 2).await, "2: no quorum; 0: refused; 1: no quorum");
        assert_eq!(reasons(2, 2).await, "0: refused; 1: no quorum");
        assert_eq!(reasons(0, 0).await, "");
    }
}
