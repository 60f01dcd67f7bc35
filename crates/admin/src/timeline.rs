//! `pontoon.v1.Timeline`: merges the replicated events with those that are still in the stores' outboxes.

use futures_util::future::join_all;
use pontoon_common::diagnosis::listed;
use pontoon_common::{Event, now_ms};
use pontoon_gateway::{Caller, Relay};
use pontoon_proto::v1::timeline_client::TimelineClient;
use pontoon_proto::v1::timeline_server::Timeline;
use pontoon_proto::v1::{ListEventsRequest, ListEventsResponse};
use pontoon_registry::internal::Tenants;
use pontoon_registry::{OperatorRole, StoreRecord, StoreState};
use tonic::{Request, Response, Status};

use crate::AdminService;
use crate::remote::REMOTE_TIMEOUT;

mod cluster_events;
mod own_events;

const EVENTS_DEFAULT: usize = 1000;
const EVENTS_MAX: u32 = 10_000;
/// The end of all periods. It is later than any clock, and fits a `SystemTime`.
const END_MS: u64 = 1 << 48;

/// Settles the tenants' accounts, and records this store's and the cluster's events, for ever.
pub(crate) async fn observe(admin: &AdminService) {
    let timeline = admin.audit_log.timeline();
    tokio::join!(own_events::run(admin, &timeline), cluster_events::run(admin, &timeline));
}

impl AdminService {
    /// Returns the events in another store's outbox; `None` if it does not respond.
    async fn outbox_of(&self, store: &StoreRecord) -> Option<Vec<Event>> {
        let channel = self
            .channel_to(store.store)
            .ok()
            .filter(|_| self.store.node.transport().is_linked(store.id()))?;
        let mut request = self.relay.own(ListEventsRequest::default());
        self.relay.pass_on(&mut request);
        let listed =
            tokio::time::timeout(REMOTE_TIMEOUT, TimelineClient::new(channel).list_events(request)).await;
        Some(listed.ok()?.ok()?.into_inner().events.into_iter().map(Event::from).collect())
    }

    /// Returns the wanted events of a period, oldest first, and what the list may lack.
    async fn events(
        &self,
        period_ms: std::ops::Range<u64>,
        is_wanted: impl Fn(&Event) -> bool,
    ) -> (Vec<Event>, Vec<String>) {
        let (timeline, registry) = (self.audit_log.timeline(), self.registry());
        let is_other = |it: &&StoreRecord| {
            it.id() != self.store.node.store()
                && matches!(it.state(), StoreState::Member | StoreState::Leaving)
        };
        let others: Vec<_> = registry.stores.values().filter(is_other).collect();
        // An event leaves its outbox only after it is replicated, so read the outboxes first.
        let (mut events, mut silent, mut gaps) = (timeline.unreplicated(), Vec::new(), Vec::new());
        for (store, outbox) in
            others.iter().zip(join_all(others.iter().map(|store| self.outbox_of(store))).await)
        {
            silent.extend(outbox.is_none().then(|| store.name.clone()));
            events.extend(outbox.into_iter().flatten());
        }
        events.retain(|event| period_ms.contains(&event.at_ms) && is_wanted(event));
        match timeline.replicated(period_ms, is_wanted).await {
            Ok(replicated) => events.extend(replicated),
            Err(status) => {
                gaps.push(format!("the replicated events, which cannot be read: {}", status.message()));
            }
        }
        if !silent.is_empty() {
            let which = if timeline.is_replicated() { "any unreplicated" } else { "the" };
            gaps.push(format!("{which} events of {}, from which no answer came", listed(&silent)));
        }
        events.sort_by(|a, b| (a.at_ms, &a.recorded_by, &a.text).cmp(&(b.at_ms, &b.recorded_by, &b.text)));
        events.dedup();
        (events, gaps)
    }
}

#[tonic::async_trait]
impl Timeline for AdminService {
    async fn list_events(
        &self,
        request: Request<ListEventsRequest>,
    ) -> Result<Response<ListEventsResponse>, Status> {
        let (is_of_store, is_owner) = (Relay::hops(&request) > 0, Caller::is_owner(request.extensions()));
        let (_, caller, ListEventsRequest { within_ms, before_ms, keyspace, limit }) = request.into_parts();
        if limit > EVENTS_MAX {
            return Err(Status::invalid_argument(format!(
                "pontoon: the limit is at most {EVENTS_MAX} events"
            )));
        }
        let (mut events, gaps, limit) = if is_of_store && !is_owner {
            (self.audit_log.timeline().unreplicated(), Vec::new(), usize::MAX)
        } else {
            let registry = self.registry();
            let named = registry.group_named(&keyspace).filter(|group| Caller::sees(&caller, group));
            if is_owner && named.is_none() {
                return Err(Status::permission_denied(
                    "pontoon: an owner sees only the events of its own keyspaces; name one",
                ));
            }
            let shards = named.into_iter().flat_map(|group| Tenants(&registry).shards(group));
            let groups: Vec<_> = shards.filter(|group| Caller::sees(&caller, group)).chain(named).collect();
            // An earlier keyspace of the same name had another owner.
            let is_wanted = |event: &Event| {
                let has_name = keyspace.is_empty() || event.keyspace == keyspace;
                (has_name && !is_owner) || groups.iter().any(|group| group.group == event.keyspace_id)
            };
            let since_ms = if within_ms == 0 { 0 } else { now_ms().saturating_sub(within_ms) };
            let (events, gaps) = self
                .events(since_ms..if before_ms == 0 { END_MS } else { before_ms.min(END_MS) }, is_wanted)
                .await;
            if events.is_empty() && named.is_none() && !keyspace.is_empty() {
                return Err(Status::not_found(format!(
                    "pontoon: there is no keyspace or log {keyspace:?}, and no event of one"
                )));
            }
            (events, gaps, if limit == 0 { EVENTS_DEFAULT } else { limit as usize })
        };
        // A store that asks on an operator's behalf has no name.
        let reads_audit_log = |it: &Caller| {
            it.name.is_empty() || matches!(it.role, OperatorRole::Operator | OperatorRole::Admin)
        };
        if !caller.get::<Caller>().is_none_or(reads_audit_log) {
            events.iter_mut().for_each(|event| event.operator.clear());
        }
        let newest = events.split_off(events.len().saturating_sub(limit));
        let gaps = if is_owner { Vec::new() } else { gaps };
        Ok(Response::new(ListEventsResponse {
            events: newest.into_iter().map(Into::into).collect(),
            more: !events.is_empty(),
            gaps,
        }))
    }
}
