//! Continues a `TailLog` stream at another replica, when its replica has moved or cannot serve, or its store has failed.

use std::error::Error as _;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use pontoon_gateway::Relay;
use pontoon_node::internal::{health_changes, is_outdone};
use pontoon_platform::task::in_order;
use pontoon_proto::metadata::FENCED;
use pontoon_proto::v1::{TailLogRequest, TailLogResponse};
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status};

use super::{LogRoute, Tail};
use crate::AdminService;

/// A stream ends if no replica has continued it within this time.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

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
    /// The store that serves the current attempt.
    store: StoreId,
    health: watch::Receiver<()>,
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
        let (store, health) =
            (self.store.node.store(), health_changes(&self.store.node, self.store.node.store()));
        let mut tail = ResumedTail { admin, metadata, caller, request, group: None, pages, store, health };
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

    /// Opens the stream at a replica, and returns its first response, which has no entries.
    async fn attempt(&mut self) -> Result<TailLogResponse, Status> {
        let admin = self.admin.clone();
        let first = loop {
            let request =
                Request::from_parts(self.metadata.clone(), self.caller.clone(), self.request.clone());
            let route =
                admin.registry().group_named(&self.request.name).map(|it| admin.route_to_log(it, &request));
            self.store = match route {
                Some(Ok(LogRoute::Elsewhere(stores))) => stores[0],
                _ => admin.store.node.store(),
            };
            self.health = health_changes(&admin.store.node, self.store);
            let opened = async {
                let mut pages = admin.log_tail(request).await?.into_inner();
                let first = pages.next().await.unwrap_or_else(|| Err(ended()))?;
                Ok::<_, Status>((first, pages))
            };
            tokio::select! {
                biased;
                opened = opened => {
                    let first;
                    (first, self.pages) = opened?;
                    break first;
                }
                () = until_outdone(&admin, &self.request.name, self.store, &mut self.health) => {}
            }
        };
        self.request.from = Some(first.next);
        Ok(first)
    }

    async fn next_page(mut self) -> Result<Option<(TailLogResponse, Self)>, Status> {
        loop {
            let page = tokio::select! {
                biased;
                page = self.pages.next() => page.unwrap_or_else(|| Err(ended())),
                () = until_outdone(&self.admin, &self.request.name, self.store, &mut self.health) => Err(ended()),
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

/// Completes when the replica of the log `name` on `store` should leave its streams to another one.
async fn until_outdone(admin: &AdminService, name: &str, store: StoreId, health: &mut watch::Receiver<()>) {
    while in_order(health.changed()).await.is_ok() {
        if admin
            .registry()
            .group_named(name)
            .is_some_and(|record| is_outdone(&admin.store.node, record, store))
        {
            return;
        }
    }
    std::future::pending::<()>().await;
}

fn ended() -> Status {
    Status::unavailable("the store that served the log has failed; continue at another store")
}
