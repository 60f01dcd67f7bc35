//! Bulk creation, deletion and description of keyspaces, through the streams of `pontoon.v1.Keyspaces`.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use pontoon_gateway::Caller;
use pontoon_proto::v1 as api;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::{GroupKind, GroupRecord, Retirement, kept_limits, stored_definition};
use tonic::{Extensions, Request, Response, Status, Streaming};

use super::groups::noun;
use super::in_force::in_reply;
use super::keyspaces::definition::Leniency;
use super::{AdminService, LEADER_TIMEOUT};

/// The most keyspaces in one request.
const NAMES_MAX: usize = 10_000;
/// The most registry changes in flight. Concurrent changes share Raft commits, and the limit leaves capacity
/// for other callers.
const CHANGES_IN_FLIGHT_MAX: usize = 1_000;
/// The most requests in flight on one stream of bulk keyspace changes: the next request commits while the
/// previous one's replicas are opened.
const REQUESTS_IN_FLIGHT_MAX: usize = 2;
/// The maximum number of keyspaces that one response describes.
const PAGE: usize = 1_000;

/// A stream of responses.
pub(crate) type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn check_count(names: usize) -> Result<(), Status> {
    if names > NAMES_MAX {
        return Err(Status::invalid_argument(format!(
            "{names} keyspaces in one request are too many; send at most {NAMES_MAX}, and several requests on the stream"
        )));
    }
    Ok(())
}

fn outcome(name: &str, id: u64, unchanged: bool, error: impl Into<String>) -> api::KeyspaceOutcome {
    api::KeyspaceOutcome { name: name.to_owned(), id, unchanged, error: error.into() }
}

impl AdminService {
    /// Responds to the requests of a stream in order.
    pub(super) fn respond_to_each<A, B, F>(
        &self,
        requests: Request<Streaming<A>>,
        answer: impl Fn(Self, A) -> F + Send + Sync + Clone + 'static,
    ) -> Response<Answers<B>>
    where
        A: Send + 'static,
        B: Send + 'static,
        F: Future<Output = Result<B, Status>> + Send + 'static,
    {
        let service = self.clone();
        let answer = move |request: Result<A, Status>| {
            let (service, answer) = (service.clone(), answer.clone());
            async move { answer(service, request?).await }
        };
        Response::new(requests.into_inner().map(answer).buffered(REQUESTS_IN_FLIGHT_MAX).boxed())
    }

    pub(super) async fn create_each(
        self,
        request: api::CreateManyRequest,
        leniency: Leniency,
    ) -> Result<api::CreateManyResponse, Status> {
        check_count(request.keyspaces.len())?;
        let keyspaces: Vec<_> = request.keyspaces.into_iter().map(stored_definition).collect();
        self.catch_up().await;
        let made = stream::iter(keyspaces).map(|keyspace| self.create_one(keyspace, leniency));
        let made: Vec<_> = made.buffered(CHANGES_IN_FLIGHT_MAX).collect().await;
        let outcomes = made.into_iter().collect::<Result<Vec<_>, _>>()?;
        let new = outcomes.iter().filter(|outcome| outcome.error.is_empty() && !outcome.unchanged);
        self.wait_until_known(new.map(|outcome| GroupId(outcome.id)).collect()).await;
        Ok(api::CreateManyResponse { outcomes })
    }

    /// Creates one keyspace. An `Err` fails the whole request; a failure of this keyspace alone is in the outcome.
    async fn create_one(
        &self,
        new: api::NewKeyspace,
        leniency: Leniency,
    ) -> Result<api::KeyspaceOutcome, Status> {
        let existing = || self.registry().group_named(&new.name).map(|there| self.compare(&new, there));
        if let Some(outcome) = existing() {
            return Ok(outcome);
        }
        let reply = in_reply(self.register(GroupKind::Kv, &new, leniency).await)?;
        // Another caller may have created a group with this name concurrently.
        let concurrent = reply.exists.then(existing).flatten();
        Ok(concurrent.unwrap_or_else(|| outcome(&new.name, reply.group, false, reply.error)))
    }

    /// Compares a requested keyspace with the existing group of that name. The outcome is "unchanged" if the
    /// group has the requested replica count, limits, access and certificates.
    fn compare(&self, new: &api::NewKeyspace, there: &GroupRecord) -> api::KeyspaceOutcome {
        let own = there.limits.unwrap_or_default();
        let limits =
            |all: api::KeyspaceLimits| kept_limits(&api::KeyspaceLimits { record_authors: None, ..all });
        let differs = if there.kind() != GroupKind::Kv {
            Some(format!("is a {}", noun(there.kind())))
        } else if new.replicas != 0 && new.replicas != self.replicas_wanted(there) {
            Some(format!("has a target of {} replicas, not {}", self.replicas_wanted(there), new.replicas))
        } else if new.limits.and_then(limits).is_some_and(|wanted| Some(wanted) != limits(own)) {
            Some("has other limits (`pontoon keyspace set` changes them)".to_owned())
        } else if new.limits.is_some_and(|wanted| wanted.record_authors()) && !own.record_authors() {
            Some("does not record authors (`pontoon keyspace set` changes that)".to_owned())
        } else if new.closed && !self.registry().is_closed(there.id()) {
            Some("is open (`pontoon keyspace set NAME --closed` closes it)".to_owned())
        } else if !self.has_certificates(there.group, &new.certificates) {
            Some("has other certificates".to_owned())
        } else {
            None
        };
        let error = differs.map(|differs| format!("{:?} exists already, and {differs}", new.name));
        outcome(&new.name, there.group, error.is_none(), error.unwrap_or_default())
    }

    /// Waits until this store serves the new groups or can route to them. This is backpressure: a bulk creation cannot outrun the stores
    /// that open the replicas. The groups exist in any case, so the wait has a timeout.
    async fn wait_until_known(&self, mut groups: Vec<GroupId>) {
        let known = async {
            loop {
                groups.retain(|group| {
                    !self.store.directory.knows(*group) && self.store.node.dormant_at(*group).is_none()
                });
                if groups.is_empty() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let _ = tokio::time::timeout(LEADER_TIMEOUT, known).await;
    }

    pub(super) async fn retire_each(
        self,
        request: api::RetireManyRequest,
    ) -> Result<api::RetireManyResponse, Status> {
        check_count(request.names.len())?;
        self.catch_up().await;
        let grace_ms = Self::grace(request.grace_ms)?;
        let at_ms = self.store.node.time_not_passed_ms(&self.registry());
        let retirement =
            (grace_ms > 0).then(|| Retirement { at_ms, until_ms: at_ms.saturating_add(grace_ms) });
        let deleted = stream::iter(request.names).map(|name| self.retire_one(name, retirement));
        let deleted: Vec<_> = deleted.buffered(CHANGES_IN_FLIGHT_MAX).collect().await;
        let outcomes = deleted.into_iter().collect::<Result<Vec<_>, _>>()?;
        let until_ms = retirement.map(|retirement| retirement.until_ms);
        Ok(api::RetireManyResponse { outcomes, until_ms })
    }

    async fn retire_one(
        &self,
        name: String,
        retirement: Option<Retirement>,
    ) -> Result<api::KeyspaceOutcome, Status> {
        let Some(group) = self.registry().group_named(&name).map(|there| there.group) else {
            let pending = self.await_deletion(&name).await.err();
            return Ok(outcome(&name, 0, pending.is_none(), pending.as_ref().map_or("", Status::message)));
        };
        if let Err(other) = self.check_kind(GroupKind::Kv, &name, group) {
            return Ok(outcome(&name, group, false, other.message()));
        }
        let reply =
            in_reply(self.delete_tenant(&name, group, retirement, true).await.map(|(reply, _)| reply))?;
        // Another caller may have deleted it concurrently.
        let is_gone = reply.missing && self.registry().group_named(&name).is_none();
        Ok(outcome(&name, group, is_gone, if is_gone { String::new() } else { reply.error }))
    }

    pub(super) async fn describe_each(
        &self,
        caller: &Extensions,
        request: api::DescribeManyRequest,
    ) -> Result<Answers<api::DescribeManyResponse>, Status> {
        check_count(request.names.len())?;
        let is_current = self.catch_up().await;
        let registry = self.registry();
        let sees = |group: &&GroupRecord| group.kind() == GroupKind::Kv && Caller::sees(caller, group);
        let mut missing = Vec::new();
        let ids: Vec<u64> = if request.names.is_empty() {
            let all = registry.names.values().filter_map(|id| registry.groups.get(id));
            all.filter(sees).map(|group| group.group).collect()
        } else {
            let mut asked = BTreeSet::new();
            let names = request.names.into_iter().filter(|name| asked.insert(name.clone()));
            let found = names.filter_map(|name| {
                let found = registry.group_named(&name).filter(sees).map(|group| group.group);
                if found.is_none() {
                    missing.push(name);
                }
                found
            });
            found.collect()
        };
        if let Some(name) = missing.first().filter(|_| !is_current) {
            return Err(crate::staleness::unconfirmed_absence("keyspace", name));
        }
        let remote =
            self.remote_positions(ids.iter().filter_map(|id| registry.groups.get(id)).collect()).await;
        let service = self.clone();
        let pages = ids.chunks(PAGE).map(<[u64]>::to_vec).collect::<Vec<_>>().into_iter();
        let pages = pages.map(move |page| {
            let records = page.iter().filter_map(|id| registry.groups.get(id));
            let alive = pontoon_cluster::observed(&service.store.node).alive;
            let describe = |record: &GroupRecord| api::KeyspaceDescription {
                keyspace: Some(service.keyspace_among(record, &alive, &remote)),
                limits: record.limits,
                certificates: registry.credentials.of_group(record.group),
            };
            let keyspaces = records.map(describe).collect();
            Ok(api::DescribeManyResponse { keyspaces, missing: Vec::new() })
        });
        let first = (!missing.is_empty()).then(|| {
            let keyspaces = Vec::new();
            Ok(api::DescribeManyResponse { keyspaces, missing })
        });
        Ok(stream::iter(first).chain(stream::iter(pages)).boxed())
    }
}
