//! The limit on concurrent requests, which sheds load.
//!
//! A request holds its slots until its response has ended, so streams count too.
//!
//! A request is billed to its caller or its keyspace, never to its path: each further class that one caller could use would let it
//! take most of what the previous class has left.
//!
//! | request | billed to | pools, in this order |
//! |---|---|---|
//! | a call to a keyspace | the keyspace, once it is routed | requests |
//! | an operator's other calls, and its diagnosis of a keyspace | all operators | requests, reserved requests |
//! | a tenant's other calls | the tenant's keyspace | requests, probe requests |
//! | an anonymous probe | all probes | probe requests |
//! | other anonymous calls | the tenant of unknown keyspaces | requests |

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{HeaderValue, Request};
use http_body::{Body, Frame, SizeHint};
use pontoon_kv::outcome;
use pontoon_raft_core::types::GroupId;
use tonic::Status;

use crate::admission::{Account, Charge, Pools, Tenant};
use crate::protocol::methods::{self, Api, GrpcMethod, Trait};

/// A request takes one extra slot per this many bytes of headers, because HPACK lets a client repeat large
/// headers at almost no cost.
const HEADER_BYTES_PER_SLOT: usize = 4 << 10;

/// The approximate memory of a header map's entry, without its name and value.
const HEADER_ENTRY_BYTES: usize = 100;

/// Rejects requests beyond their connection's or tenant's share of the request slots, with etcd's "too many requests".
///
/// The keyspace of a request is not known here. It gets its slot by the connection's share, and [`assign_tenant`] checks the
/// tenant's share later.
#[derive(Clone, Debug)]
pub(crate) struct Admission(pub(crate) Arc<Pools>);

/// The properties of a request's headers that decide which slots it takes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    slots: usize,
    is_routed: bool,
    is_diagnosis: bool,
    is_probe: bool,
}

impl Demand {
    pub(crate) fn of(request: &Request<()>) -> Self {
        let method = methods::of(request);
        Self {
            slots: slots_of(request),
            is_routed: is_billed_to_keyspace(method),
            is_diagnosis: method.is_diagnosis(),
            is_probe: method.is_probe(),
        }
    }
}

/// The kind of caller that sends a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Operator,
    /// The holder of a certificate or token that is restricted to this keyspace, and maybe to others.
    Tenant(GroupId),
    Anonymous,
}

/// Returns the number of slots that a request takes of the limit on concurrent requests. Large headers take
/// extra slots.
fn slots_of<B>(request: &Request<B>) -> usize {
    let entry = |(name, value): (&http::HeaderName, &HeaderValue)| {
        name.as_str().len() + value.len() + HEADER_ENTRY_BYTES
    };
    let uri = request.uri();
    let target = uri.authority().map_or(0, |host| host.as_str().len())
        + uri.path_and_query().map_or(0, |path| path.as_str().len());
    1 + (target + request.headers().iter().map(entry).sum::<usize>()) / HEADER_BYTES_PER_SLOT
}

/// Returns whether a call is billed to the keyspace that it is routed to. Membership changes and scrapes are not.
fn is_billed_to_keyspace(method: &GrpcMethod) -> bool {
    method.api == Api::Restore
        || method.api.is_for_tenants() && method.right.is_none() && !method.has(Trait::CarriesScrapes)
}

impl Admission {
    /// Takes a request's slots. `origin` authenticates its sender, which most requests do not need.
    ///
    /// # Errors
    /// The request's connection or tenant has used up its share.
    pub(crate) fn take(
        &self,
        account: &Arc<Account>,
        demand: Demand,
        origin: impl FnOnce() -> Origin,
    ) -> Result<Charge, Status> {
        let pools = &*self.0;
        let billed = if demand.is_routed {
            (demand.is_diagnosis && origin() == Origin::Operator)
                .then_some((Tenant::OPERATORS, &pools.reserved_requests))
        } else {
            Some(match origin() {
                Origin::Operator => (Tenant::OPERATORS, &pools.reserved_requests),
                Origin::Tenant(keyspace) => (keyspace.into(), &pools.probe_requests),
                Origin::Anonymous if demand.is_probe => (Tenant::PROBES, &pools.probe_requests),
                Origin::Anonymous => (Tenant::UNKNOWN, &pools.requests),
            })
        };
        let mut last_resort = &pools.requests;
        if let Some((tenant, pool)) = billed {
            account.assign(tenant);
            let mut charge = Charge::new(&pools.requests, Arc::clone(account));
            if tenant != Tenant::PROBES && charge.try_resize(demand.slots) {
                return Ok(charge);
            }
            last_resort = pool;
        }
        let mut charge = Charge::new(last_resort, Arc::clone(account));
        charge.resize(demand.slots).then_some(charge).ok_or_else(rejection)
    }
}

fn rejection() -> Status {
    outcome::mark(outcome::too_many_requests(), outcome::NOT_EXECUTED)
}

/// Bills a request's `slots` to `tenant`, unless they are billed to its caller already.
///
/// # Errors
/// The tenant has used up its share of the request slots, or the tenant or the client address has used up its
/// share of the connections.
pub(crate) fn assign_tenant(slots: &mut Charge, account: &Account, tenant: Tenant) -> Result<(), Status> {
    if !slots.assign(tenant) {
        return Err(rejection());
    }
    if !account.claim_connection() {
        let status = Status::resource_exhausted(
            "pontoon: the client's address or its keyspace holds its share of this store's connections; use fewer connections, \
             or raise the store's limit on open files",
        );
        return Err(outcome::mark(status, outcome::NOT_EXECUTED));
    }
    Ok(())
}

/// A response body that holds the request's slots until it ends.
#[derive(Debug)]
pub(crate) struct Held<B> {
    body: B,
    _slots: Option<Charge>,
}

pub(crate) fn hold<B>(body: B, slots: Option<Charge>) -> Held<B> {
    Held { body, _slots: slots }
}

impl<B: Body + Unpin> Body for Held<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_slots(slots: usize) -> Admission {
        let pools = Pools::default();
        pools.requests.set_capacity(slots);
        Admission(Arc::new(pools))
    }

    /// Sends a request on a new connection. Returns its response, which holds its slot, if it is admitted.
    fn call(admission: &Admission, origin: Origin, path: &str) -> Option<Held<()>> {
        let (account, demand) =
            (Account::for_connection(), Demand::of(&Request::post(path).body(()).unwrap()));
        let tenant = if let Origin::Tenant(keyspace) = origin { keyspace.into() } else { Tenant::UNKNOWN };
        let slots = admission.take(&account, demand, || origin);
        let slots = slots.and_then(|mut slots| assign_tenant(&mut slots, &account, tenant).map(|()| slots));
        let refused = |status: &Status| {
            assert_eq!(status.code(), tonic::Code::ResourceExhausted);
            assert_eq!(status.metadata().get(outcome::METADATA).unwrap(), outcome::NOT_EXECUTED);
        };
        Some(hold((), Some(slots.inspect_err(refused).ok()?)))
    }

    #[test]
    fn a_stream_holds_its_slot_until_it_ends_and_operators_have_a_reserve() {
        let admission = with_slots(2);
        let first = call(&admission, Origin::Anonymous, "/etcdserverpb.Watch/Watch");
        assert!(first.is_some() && call(&admission, Origin::Anonymous, "/etcdserverpb.KV/Put").is_none());
        assert!(call(&admission, Origin::Operator, "/pontoon.v1.Admin/Status").is_some());
        for path in ["/livez", "/grpc.health.v1.Health/Check"] {
            assert!(call(&admission, Origin::Anonymous, path).is_some(), "{path}");
        }
        drop(first);
        assert!(call(&admission, Origin::Anonymous, "/etcdserverpb.KV/Put").is_some());
    }

    #[test]
    fn no_combination_of_calls_lets_one_caller_lock_out_another() {
        for greedy in [Origin::Tenant(GroupId(1)), Origin::Anonymous] {
            let (admission, mut held) = (with_slots(1000), Vec::new());
            for path in [
                "/etcdserverpb.Watch/Watch",
                "/grpc.health.v1.Health/Watch",
                "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
                "/pontoon.v1.Admin/TailLog",
                "/etcdserverpb.Cluster/MemberList",
                "/etcdserverpb.Maintenance/Status",
                "/readyz",
            ] {
                while let Some(response) = call(&admission, greedy, path) {
                    held.push(response);
                }
            }
            for (origin, path) in [
                (Origin::Tenant(GroupId(2)), "/etcdserverpb.KV/Put"),
                (Origin::Tenant(GroupId(2)), "/grpc.health.v1.Health/Check"),
                (Origin::Operator, "/pontoon.v1.Admin/Health"),
                (Origin::Operator, "/pontoon.keyspace.v1.Inspect/Usage"),
            ] {
                assert!(call(&admission, origin, path).is_some(), "{greedy:?} locks out {path}");
            }
        }
    }

    #[test]
    fn large_headers_take_more_slots() {
        let slots =
            |bytes| slots_of(&Request::post("/").header("token", "x".repeat(bytes)).body(()).unwrap());
        assert_eq!([slots(2_000), slots(16_000)], [1, 4]);
    }
}
