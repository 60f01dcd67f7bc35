//! Clients that hold watches, leases and locks while stores fail. They use only tokio's clock, so they also run in a simulation.

mod client;

use std::fmt;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::transport::Channel;

use self::client::Client;

/// A put or a get that has failed, or timed out after 5 s.
#[derive(Debug)]
pub struct FailedCall {
    /// The time at which it was sent.
    pub began: Instant,
    /// The time at which it failed.
    pub ended: Instant,
    /// The call, its client and its status.
    pub error: String,
}

/// The puts and gets of some clients.
#[derive(Debug, Default)]
pub struct Calls {
    /// Their number.
    pub count: usize,
    /// The longest duration of one.
    pub slowest: Duration,
    /// The longest time from the acknowledgement of a put to its event on the same client's watch.
    pub longest_silence: Duration,
    /// The calls that have failed.
    pub failed: Vec<FailedCall>,
}

impl fmt::Display for Calls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { count, slowest, longest_silence, failed } = self;
        write!(f, "{} of {count} calls failed, the slowest took {slowest:.2?}, ", failed.len())?;
        write!(f, "and the latest event was {longest_silence:.2?} late")?;
        failed
            .iter()
            .take(5)
            .try_for_each(|it| write!(f, "\n  after {:.2?}, {}", it.ended - it.began, it.error))
    }
}

/// Clients with one connection each. Every second one never resumes a stream or repeats a `Lock`.
#[derive(Debug, Default)]
pub struct Fleet {
    /// Each client, with the store that it first connected to, and its tasks.
    clients: Vec<(usize, Client, JoinSet<()>)>,
    opened: usize,
}

impl Fleet {
    /// Adds a client whose `channel` leads to `store`. An empty `keyspace` is not named in the requests.
    ///
    /// # Errors
    /// One of its first calls fails.
    pub async fn add(&mut self, store: usize, channel: Channel, keyspace: &str) -> Result<(), String> {
        self.opened += 1;
        let name = format!("client-{}-at-{store}", self.opened);
        let opened = Client::open(channel, keyspace, name, self.opened.is_multiple_of(2)).await;
        let (client, tasks) = opened.map_err(|status| format!("a new client of store {store}: {status}"))?;
        self.clients.push((store, client, tasks));
        Ok(())
    }

    /// Ends the clients of `store`.
    pub fn remove(&mut self, store: usize) {
        self.clients.retain(|(at, ..)| *at != store);
    }

    /// Waits until the clients of a failed store that resume their streams are served again, which needs another store.
    ///
    /// # Errors
    /// That takes too long.
    pub async fn until_moved(&self, store: usize) -> Result<(), String> {
        let movable = self.clients.iter().filter(|(at, client, _)| *at == store && client.resumes);
        try_join_all(movable.map(|(_, client, _)| client.until_served())).await.map(drop)
    }

    /// Waits until each client has written, seen the event and renewed its lease. Returns their calls since the last check.
    ///
    /// # Errors
    /// A stream has ended or hangs, a lease is lost, or an event was lost or repeated.
    pub async fn check(&self) -> Result<Calls, String> {
        let mut all = Calls::default();
        for calls in try_join_all(self.clients.iter().map(|(_, client, _)| client.check())).await? {
            all.longest_silence = all.longest_silence.max(calls.longest_silence);
            (all.count, all.slowest) = (all.count + calls.count, all.slowest.max(calls.slowest));
            all.failed.extend(calls.failed);
        }
        Ok(all)
    }

    /// Releases the locks, and writes the keys that were quiet all along.
    ///
    /// # Errors
    /// A waiter or a watcher does not notice.
    pub async fn finish(self) -> Result<(), String> {
        try_join_all(self.clients.iter().map(|(_, client, _)| client.finish())).await.map(drop)
    }
}
