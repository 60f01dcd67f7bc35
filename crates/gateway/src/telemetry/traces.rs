//! Request tracing, with optional export by OTLP over gRPC.
//!
//! The trace id comes from the client's `traceparent` header (W3C Trace Context), or else the store generates it. It appears
//! in the store's log lines for the request, and is forwarded with the request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use http::HeaderValue;
use opentelemetry::trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_otlp::{RetryPolicy, SpanExporter, WithExportConfig as _, WithTonicConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanExporter as _, SpanLinks};
use tokio::sync::mpsc;
use tonic::transport::Endpoint;

/// The W3C Trace Context header.
pub(crate) const PARENT: &str = "traceparent";
/// The capacity of the export queue. Further spans are dropped.
const QUEUED_SPANS_MAX: usize = 8192;
/// The most spans per export, and the export interval.
const BATCH_SPANS_MAX: usize = 1024;
const EXPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout for connecting to the collector, and for each export.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The trace context that a client sent with its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Parent {
    trace: u128,
    span: u64,
    /// The client wants the trace recorded.
    sampled: bool,
}

impl Parent {
    /// Parses the `traceparent` header: `00-TRACE-SPAN-FLAGS`, all in hexadecimal. A malformed header is
    /// treated as absent.
    pub(crate) fn read(header: &HeaderValue) -> Option<Self> {
        let mut parts = header.to_str().ok()?.split('-');
        let mut hex = |digits: usize| {
            let part = parts.next().filter(|part| part.len() == digits)?;
            let is_hex = part.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
            is_hex.then(|| u128::from_str_radix(part, 16).ok()).flatten()
        };
        let (version, trace, span, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
        let span = u64::try_from(span).ok()?;
        (version != 0xff && trace != 0 && span != 0).then_some(Self { trace, span, sampled: flags & 1 == 1 })
    }

    /// Returns the span of the request's log lines. It is enabled at every level, so that warnings carry the trace id.
    pub(crate) fn log_span(self, path: &str) -> tracing::Span {
        tracing::error_span!("request", trace = %format_args!("{:032x}", self.trace), path)
    }
}

/// Exports request spans to a collector. Clones share the exporter.
#[derive(Clone, Debug)]
pub struct Traces(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    spans: mpsc::Sender<SpanData>,
    /// The state of the generator for trace and span ids.
    next: AtomicU64,
}

impl Traces {
    /// Creates an exporter for the collector at `url`. It exports while the returned future runs. `store` becomes the spans'
    /// `service.instance.id`.
    ///
    /// # Errors
    /// `url` is malformed.
    pub fn start(
        url: &str,
        store: &str,
        seed: u64,
    ) -> anyhow::Result<(Self, impl Future<Output = ()> + use<>)> {
        let endpoint =
            Endpoint::from_shared(url.to_owned())?.connect_timeout(EXPORT_TIMEOUT).timeout(EXPORT_TIMEOUT);
        let (spans, waiting) = mpsc::channel(QUEUED_SPANS_MAX);
        let mut exporter = SpanExporter::builder()
            .with_tonic()
            .with_channel(endpoint.connect_lazy())
            .with_timeout(EXPORT_TIMEOUT)
            .with_retry_policy(RetryPolicy::disabled())
            .build()?;
        let instance = KeyValue::new("service.instance.id", store.to_owned());
        exporter.set_resource(
            &Resource::builder_empty().with_service_name("pontoon").with_attribute(instance).build(),
        );
        let sending = send(exporter, waiting);
        Ok((Self(Arc::new(Inner { spans, next: AtomicU64::new(seed) })), sending))
    }

    /// Queues the span of a finished request, unless its client has marked the trace as not sampled.
    pub(crate) fn export(&self, name: &str, parent: Option<Parent>, took: Duration) {
        if parent.is_some_and(|parent| !parent.sampled) {
            return;
        }
        // Adding an odd constant cycles through all 64-bit values, so ids do not repeat within a process.
        let number = || self.0.next.fetch_add(0x9e37_79b9_7f4a_7c15, Relaxed).max(1);
        let trace =
            parent.map_or_else(|| u128::from(number()) << 64 | u128::from(number()), |parent| parent.trace);
        let (end_time, flags) = (SystemTime::now(), TraceFlags::SAMPLED);
        let span = SpanData {
            span_context: SpanContext::new(trace.into(), number().into(), flags, false, TraceState::NONE),
            parent_span_id: parent.map_or(SpanId::INVALID, |parent| parent.span.into()),
            parent_span_is_remote: parent.is_some(),
            span_kind: SpanKind::Server,
            name: name.to_owned().into(),
            start_time: end_time.checked_sub(took).unwrap_or(end_time),
            end_time,
            attributes: Vec::new(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: Status::Unset,
            instrumentation_scope: InstrumentationScope::default(),
        };
        // A slow or unreachable collector only loses spans. It never delays requests.
        let _ = self.0.spans.try_send(span);
    }
}

/// Exports queued spans in batches. A failed batch is dropped.
async fn send(exporter: SpanExporter, mut waiting: mpsc::Receiver<SpanData>) {
    let mut is_reachable = true;
    loop {
        if waiting.len() < BATCH_SPANS_MAX {
            tokio::time::sleep(EXPORT_INTERVAL).await;
        }
        let spans: Vec<_> = std::iter::from_fn(|| waiting.try_recv().ok()).take(BATCH_SPANS_MAX).collect();
        if spans.is_empty() {
            continue;
        }
        match exporter.export(spans).await {
            Ok(()) => is_reachable = true,
            Err(error) if std::mem::take(&mut is_reachable) => {
                tracing::warn!(%error, "cannot export traces to the --otlp collector; dropping them until it recovers");
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
        TraceService, TraceServiceServer,
    };
    use opentelemetry_proto::tonic::collector::trace::v1::{
        ExportTraceServiceRequest as Export, ExportTraceServiceResponse as Exported,
    };
    use opentelemetry_proto::tonic::common::v1::any_value::Value;

    use super::*;

    #[test]
    fn traceparent_is_parsed_as_w3c_trace_context_defines_it() {
        let of = |value: &str| Parent::read(&value.parse().expect("a header value"));
        let trace = "0af7651916cd43dd8448eb211c80319c";
        let parent = of(&format!("00-{trace}-b7ad6b7169203331-01")).expect("whole");
        assert_eq!((format!("{:032x}", parent.trace).as_str(), parent.sampled), (trace, true));
        assert!(!of(&format!("00-{trace}-b7ad6b7169203331-00")).expect("whole").sampled);
        let zeros = "0".repeat(32);
        for bad in [
            "",
            trace,
            &format!("ff-{trace}-b7ad6b7169203331-01"),
            &format!("00-{zeros}-b7ad6b7169203331-01"),
            &format!("00-{trace}-0000000000000000-01"),
            &format!("00-{}-b7ad6b7169203331-01", trace.to_uppercase()),
        ] {
            assert_eq!(of(bad), None, "{bad}");
        }
    }

    /// A collector that hands each export to the test.
    #[derive(Clone)]
    struct Collector(mpsc::UnboundedSender<Export>);

    #[tonic::async_trait]
    impl TraceService for Collector {
        async fn export(&self, request: tonic::Request<Export>) -> tonic::Result<tonic::Response<Exported>> {
            self.0.send(request.into_inner()).expect("the test listens");
            Ok(tonic::Response::new(Exported::default()))
        }
    }

    #[tokio::test]
    async fn spans_are_exported_with_their_parents() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        let (sender, mut exports) = mpsc::unbounded_channel();
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(TraceServiceServer::new(Collector(sender)))
                .serve_with_incoming(incoming),
        );
        let (traces, sending) = Traces::start(&url, "n1", 7).expect("a URL");
        tokio::spawn(sending);
        let parent = Parent { trace: 5, span: 6, sampled: true };
        traces.export("Put", Some(parent), Duration::from_millis(3));
        traces.export("Range", Some(Parent { sampled: false, ..parent }), Duration::ZERO);
        traces.export("Txn", None, Duration::ZERO);
        let export = exports.recv().await.expect("an export");
        let exports = &export.resource_spans[0];
        let attributes = &exports.resource.as_ref().expect("set").attributes;
        let store =
            attributes.iter().find(|it| it.key == "service.instance.id").and_then(|it| it.value.clone());
        assert_eq!(store.expect("set").value, Some(Value::StringValue("n1".to_owned())));
        let spans = &exports.scope_spans[0].spans;
        assert_eq!(spans.iter().map(|span| span.name.as_str()).collect::<Vec<_>>(), ["Put", "Txn"]);
        assert_eq!(
            (&spans[0].trace_id[..], &spans[0].parent_span_id[..]),
            (&5_u128.to_be_bytes()[..], &6_u64.to_be_bytes()[..])
        );
        assert_eq!(spans[0].end_time_unix_nano - spans[0].start_time_unix_nano, 3_000_000);
        assert!(
            spans[1].parent_span_id.is_empty()
                && spans[1].trace_id.len() == 16
                && spans[1].span_id.len() == 8
        );
    }
}
