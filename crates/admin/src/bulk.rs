//! Bulk creation, deletion and description of keyspaces, through the streams of `pontoon.v1.Keyspaces`.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use pontoon_cluster::now_ms;
use pontoon_gateway::Caller;
use pontoon_node::meta::{
    GroupKind, GroupRecord, MetaReply, Retirement, check_group_name, kept_limits, meta_command,
};
use pontoon_proto::v1 as api;
use pontoon_raft_core::types::GroupId;
use pontoon_transport::{FEATURE_OPERATORS, FEATURE_PLACEMENT};
use tonic::{Extensions, Request, Response, Status, Streaming};

use super::groups::{REPLICAS_DEFAULT, noun};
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
        allow_fewer_stores: bool,
    ) -> Result<api::CreateManyResponse, Status> {
        let keyspaces = request.keyspaces;
        check_count(keyspaces.len())?;
        if keyspaces.iter().any(|keyspace| keyspace.limits.is_some()) {
            self.know_limits()?;
        }
        keyspaces
            .iter()
            .flat_map(|keyspace| &keyspace.limits)
            .try_for_each(|limits| self.know_authors(limits))?;
        if keyspaces.iter().any(|keyspace| keyspace.closed) {
            self.require_features(FEATURE_OPERATORS)?;
        }
        if keyspaces.iter().any(|keyspace| keyspace.settings.is_some()) {
            self.require_features(FEATURE_PLACEMENT)?;
        }
        self.catch_up().await;
        let made = stream::iter(keyspaces)
            .map(|keyspace| self.create_with_certificates(keyspace, allow_fewer_stores));
        let made: Vec<_> = made.buffered(CHANGES_IN_FLIGHT_MAX).collect().await;
        let outcomes = made.into_iter().collect::<Result<Vec<_>, _>>()?;
        let new = outcomes.iter().filter(|outcome| outcome.error.is_empty() && !outcome.unchanged);
        self.wait_until_known(new.map(|outcome| GroupId(outcome.id)).collect()).await;
        Ok(api::CreateManyResponse { outcomes })
    }

    /// Creates one keyspace. An `Err` fails the whole request; a failure of this keyspace alone is in the outcome.
    pub(super) async fn create_one(
        &self,
        new: api::NewKeyspace,
        allow_fewer_stores: bool,
    ) -> Result<api::KeyspaceOutcome, Status> {
        let name = &new.name;
        if let Some(there) = self.registry().group_named(name) {
            return Ok(self.compare(&new, there));
        }
        let checked = check_group_name(name).and_then(|()| {
            super::limits::check(&new.limits.unwrap_or_default())
                .map_err(|status| status.message().to_owned())
        });
        if let Err(error) = checked {
            return Ok(outcome(name, 0, false, error));
        }
        // The registry rejects a `replicas` count above the number of stores. `wished` is only a target,
        // which the group grows to as stores join.
        let (replicas, wished) = match new.replicas {
            wanted @ 1.. if allow_fewer_stores => (0, wanted),
            exact => (exact, REPLICAS_DEFAULT),
        };
        let create =
            meta_command::CreateGroup { name: name.clone(), kind: GroupKind::Kv as i32, replicas, wished };
        let change = match new.limits {
            _ if new.closed => meta_command::Change::CreateClosedGroup(create),
            Some(limits) => {
                meta_command::Change::CreateGroupWithin(meta_command::CreateGroupWithin { create, limits })
            }
            None => meta_command::Change::CreateGroup(create),
        };
        let reply = self.change(change).await?;
        if reply.exists
            && let Some(there) = self.registry().group_named(name)
        {
            // Another caller created a group with this name concurrently.
            return Ok(self.compare(&new, there));
        }
        if let Some(settings) = new.settings.clone().filter(|_| reply.is_done()) {
            let configured = self.restore_settings(reply.group, settings).await?;
            if !configured.is_done() {
                return Ok(outcome(name, reply.group, false, configured.error));
            }
        }
        if let Some(change) = new.limits.filter(|_| new.closed && reply.is_done()) {
            let limit = meta_command::LimitGroup { group: reply.group, change };
            let limited = self.change(meta_command::Change::LimitGroup(limit)).await?;
            return Ok(outcome(name, reply.group, false, limited.error));
        }
        let MetaReply { error, group, .. } = reply;
        Ok(outcome(name, group, false, error))
    }

    /// Compares a requested keyspace with the existing group of that name. The outcome is "unchanged" if the
    /// group matches every setting that the request specifies.
    fn compare(&self, new: &api::NewKeyspace, there: &GroupRecord) -> api::KeyspaceOutcome {
        let differs = if there.kind() != GroupKind::Kv {
            Some(format!("is a {}", noun(there.kind())))
        } else if new.replicas != 0 && new.replicas != self.replicas_wanted(there) {
            Some(format!("has a target of {} replicas, not {}", self.replicas_wanted(there), new.replicas))
        } else if new.limits.is_some_and(|limits| there.limits != kept_limits(&limits)) {
            Some("has other limits (`pontoon keyspace limit` changes them)".to_owned())
        } else if new.closed && !self.registry().is_closed(there.id()) {
            Some("is open (`pontoon keyspace close` closes it)".to_owned())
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
                groups
                    .retain(|group| !self.directory.knows(*group) && self.node.dormant_at(*group).is_none());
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
        let grace_ms = self.grace(request.grace_ms)?;
        let at_ms = now_ms();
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
            return Ok(outcome(&name, 0, true, ""));
        };
        if let Err(other) = self.check_kind(GroupKind::Kv, &name, group) {
            return Ok(outcome(&name, group, false, other.message()));
        }
        let meant = name.clone();
        let change = match retirement {
            Some(retirement) => meta_command::Change::RetireGroup(meta_command::RetireGroup {
                name: meant,
                group,
                retirement,
            }),
            None => meta_command::Change::DeleteGroup(meta_command::DeleteGroup { name: meant, group }),
        };
        let reply = self.change(change).await?;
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
        let service = self.clone();
        let pages = ids.chunks(PAGE).map(<[u64]>::to_vec).collect::<Vec<_>>().into_iter();
        let pages = pages.map(move |page| {
            let records = page.iter().filter_map(|id| registry.groups.get(id));
            let alive = pontoon_cluster::observed(&service.node).alive;
            let describe = |record: &GroupRecord| api::KeyspaceDescription {
                keyspace: Some(service.keyspace_among(record, &alive)),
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
