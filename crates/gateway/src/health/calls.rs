//! Exports the call counters with the names and labels that etcd uses for them.

use std::fmt::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

use super::latency::histogram;
use crate::protocol::methods::GrpcMethod;
use crate::telemetry::calls::{CODES, Calls, Counters};

/// The status codes, as Go spells them.
const CODE_NAMES: [&str; CODES] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

fn labels(method: &GrpcMethod) -> [(&'static str, &str); 3] {
    let kind = match (method.streams_requests(), method.streams_responses()) {
        (false, false) => "unary",
        (true, false) => "client_stream",
        (false, true) => "server_stream",
        (true, true) => "bidi_stream",
    };
    let (service, name) = method.names();
    [("grpc_type", kind), ("grpc_service", service), ("grpc_method", name)]
}

pub(super) fn encode_counts(encoder: &mut DescriptorEncoder<'_>, counters: &Counters) -> Result<(), Error> {
    let mut family =
        encoder.encode_descriptor("grpc_server_started", "Calls that began", None, MetricType::Counter)?;
    for (method, counters) in counters.each() {
        ConstCounter::new(counters.started.load(Relaxed)).encode(family.encode_family(&labels(method))?)?;
    }
    let help = "Calls that ended, by status code";
    let mut family = encoder.encode_descriptor("grpc_server_handled", help, None, MetricType::Counter)?;
    for (method, counters) in counters.each() {
        let [kind, service, name] = labels(method);
        // Codes that have not occurred are exported as 0, so that `rate` sees their first occurrence.
        for (code, count) in CODE_NAMES.into_iter().zip(&counters.handled) {
            let labels = [kind, service, name, ("grpc_code", code)];
            ConstCounter::new(count.load(Relaxed)).encode(family.encode_family(&labels)?)?;
        }
    }
    Ok(())
}

pub(super) fn encode_latencies(
    encoder: &mut DescriptorEncoder<'_>,
    counters: &Counters,
) -> Result<(), Error> {
    let help = "Latency of unary calls";
    let mut family =
        encoder.encode_descriptor("grpc_server_handling_seconds", help, None, MetricType::Histogram)?;
    for (method, counters) in counters.each() {
        if let Some(latency) = counters.latency.get() {
            histogram(family.encode_family(&labels(method))?, &latency.times())?;
        }
    }
    Ok(())
}

/// Exports the counters of the calls that clients send directly to this store, including those that it
/// forwards.
#[derive(Debug)]
pub(super) struct CallMetrics(pub(super) Arc<Calls>);

impl Collector for CallMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        encode_counts(&mut encoder, &self.0.store)
    }
}
