//! Request latencies by method and work class, measured from the request headers to the response headers.
//!
//! Streams are excluded, and so are calls that wait for another client by design, such as `Lock`. A forwarded request is
//! counted on the store that forwarded it.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use http::HeaderMap;
use pontoon_flow::{Class, PerClass};
use pontoon_kv::internal::Accounts;
use pontoon_measure::{Histogram, Times};
use pontoon_proto::metadata::{CLASS, FORWARDED};

use crate::admission::Pools;
use crate::protocol::methods::{self, GrpcMethod, Metric};
use crate::telemetry::calls::Calls;
use crate::telemetry::traces::{Parent, Traces};
use crate::tenancy::FairQueue;

/// The effect of a method on keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The method writes keys. All transactions count as writes, even read-only ones.
    Write,
    /// The method reads keys.
    Read,
    /// The method counts as neither a read nor a write.
    Other,
}

/// A method that is timed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Method {
    /// The method's name in etcd's API.
    pub name: &'static str,
    /// The method's effect on keys.
    pub effect: Effect,
}

impl From<&GrpcMethod> for Method {
    fn from(method: &GrpcMethod) -> Self {
        let effect = match method.metric {
            Metric::Write => Effect::Write,
            Metric::Read => Effect::Read,
            _ => Effect::Other,
        };
        Self { name: method.names().1, effect }
    }
}

/// Returns the timed methods, in the order of their histograms.
fn timed() -> impl Iterator<Item = Method> {
    methods::all().iter().filter(|method| method.histogram.is_some()).map(Method::from)
}

/// The latencies and counts of one store's requests, and the fair queue in which the requests wait. Clones share them.
#[derive(Clone, Debug)]
pub struct RequestTimes {
    by_method: Arc<[PerClass<Histogram>]>,
    queue: FairQueue,
    pub(crate) calls: Arc<Calls>,
    pub(crate) accounts: Arc<Accounts>,
    /// The pools of the server that records here.
    pub(crate) pools: Arc<OnceLock<Arc<Pools>>>,
}

impl Default for RequestTimes {
    fn default() -> Self {
        Self::new(FairQueue::default(), Arc::default())
    }
}

impl RequestTimes {
    /// Creates empty statistics for a store whose requests go through `queue`, and are billed to `accounts`.
    #[must_use]
    pub fn new(queue: FairQueue, accounts: Arc<Accounts>) -> Self {
        Self {
            by_method: timed().map(|_| PerClass::default()).collect(),
            queue,
            calls: Arc::default(),
            accounts,
            pools: Arc::default(),
        }
    }

    pub(crate) fn fair_queue(&self) -> &FairQueue {
        &self.queue
    }

    /// Returns the latencies of each method and class that has had a request.
    pub fn each(&self) -> impl Iterator<Item = (Method, Class, Times)> {
        let all = timed().zip(&*self.by_method).flat_map(|(method, times)| {
            Class::ALL.into_iter().map(move |class| (method, class, times.get(class).times()))
        });
        all.filter(|(_, _, times)| times.count() > 0)
    }

    /// Returns the combined latencies of all methods with this effect on keys: read, write or other.
    #[must_use]
    pub fn of(&self, effect: Effect) -> Times {
        let all = self.each().filter(|(method, _, _)| method.effect == effect);
        all.fold(Times::default(), |sum, (_, _, times)| sum.and(&times))
    }
}

fn class(headers: &HeaderMap) -> Class {
    let named = headers.get(CLASS).and_then(|class| Class::named(class.to_str().ok()?));
    named.unwrap_or_default()
}

impl RequestTimes {
    /// Starts timing a request, until the returned guard is dropped. Returns `None` if the request is not timed.
    /// `span` has the exporter of its span, and the client's trace context.
    pub(crate) fn begin<'a>(
        &'a self,
        method: &'static GrpcMethod,
        headers: &HeaderMap,
        span: Option<(&'a Traces, Option<Parent>)>,
    ) -> Option<Running<'a>> {
        let slot = method.histogram.filter(|_| !headers.contains_key(FORWARDED))?;
        Some(Running { times: self, method, slot, class: class(headers), began: Instant::now(), span })
    }
}

/// A request that is being timed. It is recorded on drop, so cancelled requests count too.
#[derive(Debug)]
pub(crate) struct Running<'a> {
    times: &'a RequestTimes,
    method: &'static GrpcMethod,
    slot: usize,
    class: Class,
    began: Instant,
    span: Option<(&'a Traces, Option<Parent>)>,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let took = self.began.elapsed();
        self.times.by_method[self.slot].get(self.class).record(took);
        if let Some((traces, parent)) = &self.span {
            traces.export(self.method.names().1, *parent, took);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_once_by_method_and_class_and_streams_are_not() {
        let times = RequestTimes::default();
        let ask = |path: &str, header: Option<(&'static str, &'static str)>| {
            let mut headers = HeaderMap::new();
            if let Some((name, value)) = header {
                headers.insert(name, value.parse().expect("a value"));
            }
            drop(times.begin(methods::at(path), &headers, None));
        };
        ask("/etcdserverpb.KV/Put", None);
        ask("/etcdserverpb.KV/Put", Some((CLASS, "elastic")));
        ask("/etcdserverpb.KV/Put", Some((FORWARDED, "1")));
        ask("/etcdserverpb.KV/Range", None);
        ask("/etcdserverpb.Watch/Watch", None);
        ask("/pontoon.v1.Admin/Status", None);
        let counted: Vec<_> = times.each().map(|(m, class, times)| (m.name, class, times.count())).collect();
        assert_eq!(
            counted,
            [("Put", Class::Regular, 1), ("Put", Class::Elastic, 1), ("Range", Class::Regular, 1)]
        );
        assert_eq!((times.of(Effect::Write).count(), times.of(Effect::Read).count()), (2, 1));
    }

    #[test]
    fn a_cancelled_request_is_counted() {
        let times = RequestTimes::default();
        let running = times.begin(methods::at("/etcdserverpb.KV/Txn"), &HeaderMap::new(), None);
        assert_eq!(times.of(Effect::Write).count(), 0);
        drop(running);
        assert_eq!(times.of(Effect::Write).count(), 1);
    }
}
