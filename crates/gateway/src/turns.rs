//! Sees to it that no keyspace is in the way of the others: who takes much steps back while others suffer
//! ([`pontoon_flow::Shares`] decides).
//!
//! Nothing runs while nobody asks for anything. `waits.rs` looks after those whose clients are at other stores.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use pontoon_flow::{Part, Shares};
use pontoon_kv::{AnswerCharge, Keyspace, Served};
use pontoon_raft_core::types::GroupId;
use tokio::sync::Notify;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;

use crate::elsewhere::Elsewhere;

/// How often it is looked who takes how much.
const STRETCH: Duration = Duration::from_millis(100);

/// Between two parts of a list whose keyspace steps back. In one go it would take the thread that serves all others for milliseconds.
const BETWEEN_PARTS: Duration = Duration::from_millis(1);

/// Calls whose answers go on for as long as there is something to say.
const STREAMS: [&str; 2] = ["/etcdserverpb.Watch/Watch", "/etcdserverpb.KV/RangeStream"];

/// The keyspaces that were asked for something. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Turns(Arc<Asked>);

#[derive(Debug)]
struct Asked {
    /// Since the last look, each once.
    keyspaces: Mutex<Vec<Arc<Keyspace>>>,
    first: Notify,
    /// A request that takes longer, in microseconds, is slow.
    slow_micros: AtomicU64,
    shares: Mutex<Shares>,
    elsewhere: Elsewhere,
}

impl Default for Asked {
    fn default() -> Self {
        Self {
            keyspaces: Mutex::default(),
            first: Notify::new(),
            slow_micros: AtomicU64::new(u64::MAX),
            shares: Mutex::default(),
            elsewhere: Elsewhere::default(),
        }
    }
}

/// A request that is being served.
#[derive(Debug)]
pub(crate) struct Serving {
    turns: Turns,
    keyspace: Arc<Keyspace>,
    since: Instant,
    is_stream: bool,
}

impl Drop for Serving {
    fn drop(&mut self) {
        let took = self.since.elapsed();
        let is_slow = took.as_micros() > u128::from(self.turns.0.slow_micros.load(Ordering::Relaxed));
        if self.keyspace.note_served(took, is_slow) {
            self.turns.note(&self.keyspace);
        }
    }
}

impl Serving {
    /// The request is answered. What is long goes on to cost something while it is sent.
    pub(crate) fn end(self, response: Response<Body>) -> Response<Body> {
        if !self.is_stream && response.extensions().get::<AnswerCharge>().is_none() {
            return response;
        }
        let (turns, keyspace) = (self.turns.clone(), Arc::downgrade(&self.keyspace));
        let is_stream = self.is_stream;
        response.map(|body| Body::new(Long { body, turns, keyspace, is_stream, pause: None }))
    }
}

/// An answer that is sent in parts. Those of a stream wait while its keyspace steps back. (Those of a list only for a moment: it
/// holds memory that all share. The next requests wait for longer instead.)
struct Long {
    body: Body,
    turns: Turns,
    /// The replica may be closed first.
    keyspace: Weak<Keyspace>,
    is_stream: bool,
    pause: Option<Pin<Box<Sleep>>>,
}

impl http_body::Body for Long {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(cx));
            }
            let pause =
                self.keyspace.upgrade().filter(|_| self.is_stream).and_then(|keyspace| keyspace.pause());
            self.pause = pause.map(|pause| Box::pin(tokio::time::sleep(pause)));
            if self.pause.is_none() {
                break;
            }
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Some(keyspace) = self.keyspace.upgrade()
        {
            if keyspace.note_sent(data.len()) {
                self.turns.note(&keyspace);
            }
            if !self.is_stream && keyspace.steps_back() {
                self.pause = Some(Box::pin(tokio::time::sleep(BETWEEN_PARTS)));
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Turns {
    /// A request begins, until what this returns is dropped.
    pub(crate) fn serving<B>(&self, keyspace: &Arc<Keyspace>, request: &Request<B>) -> Serving {
        let is_stream = STREAMS.contains(&request.uri().path());
        Serving { turns: self.clone(), keyspace: Arc::clone(keyspace), since: Instant::now(), is_stream }
    }

    /// There is something to be taken from the keyspace.
    fn note(&self, keyspace: &Arc<Keyspace>) {
        let mut asked = self.0.keyspaces.lock().unwrap_or_else(PoisonError::into_inner);
        asked.push(Arc::clone(keyspace));
        if asked.len() == 1 {
            self.0.first.notify_one();
        }
    }

    fn take(&self) -> Vec<Arc<Keyspace>> {
        std::mem::take(&mut *self.0.keyspaces.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn shares(&self) -> MutexGuard<'_, Shares> {
        self.0.shares.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn elsewhere(&self) -> &Elsewhere {
        &self.0.elsewhere
    }

    /// Shares out until it is dropped.
    pub(crate) async fn share_out(self) {
        let mut known = BTreeMap::<GroupId, Weak<Keyspace>>::new();
        loop {
            let holds = self.shares().holds();
            if !holds {
                known.clear();
                self.0.first.notified().await;
            }
            let began = Instant::now();
            tokio::time::sleep(STRETCH).await;
            let mut parts = Vec::new();
            for keyspace in self.take() {
                let Served { requests, micros, slow, sent_micros } = keyspace.take_served();
                let group = keyspace.group();
                parts.push(Part { group, weight: keyspace.weight(), requests, micros, slow, sent_micros });
                known.insert(group, Arc::downgrade(&keyspace));
            }
            let stretch = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
            let mut shares = self.shares();
            for (group, pace) in shares.pass_beside(stretch, &parts, self.0.elsewhere.take()) {
                if let Some(keyspace) = known.get(&group).and_then(Weak::upgrade) {
                    tracing::debug!(%group, ?pace, slow_micros = shares.slow_micros(), "steps back");
                    keyspace.set_pace(pace);
                }
            }
            self.0.slow_micros.store(shares.slow_micros(), Ordering::Relaxed);
            if shares.busy().next().is_some() {
                self.0.elsewhere.ask_soon();
            }
        }
    }
}
