//! Continues a `TailLog` stream at another replica, when the log's replica has moved or its store has failed.

use std::error::Error as _;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use pontoon_gateway::Relay;
use pontoon_node::internal::store_health;
use pontoon_proto::metadata::FENCED;
use pontoon_proto::v1::{TailLogRequest, TailLogResponse};
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status};

use super::Tail;
use crate::AdminService;

/// A stream ends if no replica has continued it within this time.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The interval at which an idle forwarded stream checks the health of its store.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether another attempt may succeed. A status with a source comes from a broken connection, not from a store.
fn is_transient(status: &Status) -> bool {
    (status.code() == Code::Unavailable && !status.metadata().contains_key(FENCED))
        || status.source().is_some()
}

struct ResumedTail {
    admin: AdminService,
    metadata: MetadataMap,
    caller: Extensions,
    /// The request of the next attempt.
    request: TailLogRequest,
    /// The log's id. Its name may be given to another one.
    group: Option<GroupId>,
    pages: Tail,
    /// The store that serves the current attempt, unless it is this one.
    upstream: Option<StoreId>,
}

impl AdminService {
    /// Serves a `TailLog` call, with as many attempts as it needs. The store that the client has called makes them.
    pub(crate) async fn resumed_log_tail(
        &self,
        request: Request<TailLogRequest>,
    ) -> Result<Response<Tail>, Status> {
        if Relay::hops(&request) > 0 {
            return self.log_tail(request).await;
        }
        let (metadata, caller, request) = request.into_parts();
        let (admin, pages) = (self.clone(), stream::empty().boxed());
        let mut tail = ResumedTail { admin, metadata, caller, request, group: None, pages, upstream: None };
        let first = tail.attempt().await?;
        tail.group = tail.named_group();
        let rest = stream::try_unfold(tail, ResumedTail::next_page);
        Ok(Response::new(stream::iter([Ok(first)]).chain(rest).boxed()))
    }
}

impl ResumedTail {
    fn named_group(&self) -> Option<GroupId> {
        self.admin.registry().group_named(&self.request.name).map(|record| record.id())
    }

    /// Returns the store to which an attempt would be forwarded now.
    fn best_upstream(&self) -> Option<StoreId> {
        let (admin, registry) = (&self.admin, self.admin.registry());
        let record = registry.group_named(&self.request.name)?;
        let others = record.voters().map(|voter| StoreId(voter.store)).filter(|it| *it != admin.node.store());
        admin.healthiest(others)
    }

    /// Opens the stream at a replica, and returns its first response, which has no entries.
    async fn attempt(&mut self) -> Result<TailLogResponse, Status> {
        let is_local = self.named_group().is_some_and(|group| self.admin.directory.log(group).is_some());
        self.upstream = self.best_upstream().filter(|_| !is_local);
        let request = Request::from_parts(self.metadata.clone(), self.caller.clone(), self.request.clone());
        self.pages = self.admin.log_tail(request).await?.into_inner();
        let first = self.pages.next().await.unwrap_or_else(|| Err(ended()))?;
        self.request.from = Some(first.next);
        Ok(first)
    }

    fn is_outdone(&self) -> bool {
        let health = |store| store_health(&self.admin.node, store);
        self.upstream
            .zip(self.best_upstream())
            .is_some_and(|(now, best)| health(now).is_worse_than(&health(best)))
    }

    async fn next_page(mut self) -> Result<Option<(TailLogResponse, Self)>, Status> {
        loop {
            let page = tokio::select! {
                biased;
                page = self.pages.next() => page.unwrap_or_else(|| Err(ended())),
                () = sleep(HEALTH_INTERVAL), if self.upstream.is_some() => match self.is_outdone() {
                    true => Err(ended()),
                    false => continue,
                },
            };
            match page {
                Ok(page) => {
                    self.request.from = Some(page.next);
                    return Ok(Some((page, self)));
                }
                Err(status) => self.resume(status).await?,
            }
        }
    }

    /// Replaces the attempt that has ended with `failure`.
    async fn resume(&mut self, mut failure: Status) -> Result<(), Status> {
        let deadline = Instant::now() + RESUME_TIMEOUT;
        while is_transient(&failure) {
            sleep(RETRY_DELAY).await;
            if Instant::now() >= deadline || self.named_group() != self.group {
                return Err(Status::unavailable(failure.message()));
            }
            match self.attempt().await {
                Ok(_) if self.named_group() == self.group => return Ok(()),
                Ok(_) => {}
                Err(status) => failure = status,
            }
        }
        Err(failure)
    }
}

fn ended() -> Status {
    Status::unavailable("the store that served the log has failed; continue at another store")
}
