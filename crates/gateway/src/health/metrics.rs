//! The collectors for `/metrics`. They read each counter at its source when the scrape happens.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pontoon_cluster::{fatal_errors, restart};
use pontoon_flow::background::{Load, Priority};
use pontoon_flow::{Class, StoreView};
use pontoon_kv::{Engine, MaintenanceStats};
use pontoon_node::Node;
use pontoon_node::internal::FlowView;
use pontoon_tls::ConnectionLimit;
use pontoon_transport::{Direction, LinkStatus};
use procfs_core::FromRead as _;
use procfs_core::process::StatM;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::access::exposure::Exposure;
use crate::files::{self, Files};

/// The standard process metrics under their usual names, which `etcdctl check datascale` relies on.
#[derive(Debug)]
pub(super) struct ProcessMetrics {
    pub(super) files: Files,
    pub(super) lost_lines: fn() -> u64,
}

impl Collector for ProcessMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let help = "Resident memory";
        let name = "process_resident_memory_bytes";
        let memory = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        ConstGauge::new(i64::try_from(resident_bytes()).unwrap_or(i64::MAX)).encode(memory)?;
        let help = "Log lines dropped because standard output or standard error was blocked or failed";
        let lost = encoder.encode_descriptor("pontoon_lost_log_lines", help, None, MetricType::Counter)?;
        ConstCounter::new((self.lost_lines)()).encode(lost)?;
        let mut gauge = |name: &str, help: &str, value: usize| {
            let gauge = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            ConstGauge::new(value as f64).encode(gauge)
        };
        if let Some(open) = files::open() {
            gauge("process_open_fds", "Open file descriptors, including connections", open)?;
        }
        gauge("process_max_fds", "Limit on open file descriptors", self.files.limit)?;
        let mut each = |name: &str, help: &str, kind: MetricType, value: fn(&ConnectionLimit) -> f64| {
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for (listener, places) in self.files.places() {
                let labels = [("listener", listener)];
                let one = family.encode_family(&labels)?;
                match kind {
                    MetricType::Counter => ConstCounter::new(value(places)).encode(one)?,
                    _ => ConstGauge::new(value(places)).encode(one)?,
                }
            }
            Ok::<_, std::fmt::Error>(())
        };
        let help = "Connections that are open";
        each("pontoon_connections", help, MetricType::Gauge, |places| places.open() as f64)?;
        let help = "Limit on open connections";
        each("pontoon_connections_max", help, MetricType::Gauge, |places| places.max() as f64)?;
        let help = "Connections that were refused or evicted because the listener was full";
        each("pontoon_connections_refused", help, MetricType::Counter, |places| places.refused() as f64)
    }
}

/// Reports whether the admin API accepts changes over the network without a login.
#[derive(Debug)]
pub(super) struct AdminMetrics(pub(super) Exposure);

impl Collector for AdminMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let help = "1 while the admin API accepts changes over the network without a login";
        let gauge = ConstGauge::new(f64::from(self.0.is_open()));
        gauge.encode(encoder.encode_descriptor("admin_api_open", help, None, MetricType::Gauge)?)
    }
}

/// The metrics of the log, the peer links and the groups.
#[derive(Debug)]
pub(super) struct NodeMetrics(pub(super) Node);

/// A metric of one peer connection. Its labels are store, lane and direction, so peers cannot inflate the cardinality.
struct LinkMetric {
    name: &'static str,
    help: &'static str,
    is_counter: bool,
    value: fn(&LinkStatus) -> f64,
}

const LINK_METRICS: [LinkMetric; 12] = [
    LinkMetric {
        name: "peer_link_up",
        help: "1 while the connection is open and its handshake is complete",
        is_counter: false,
        value: |l| f64::from(l.connected),
    },
    LinkMetric {
        name: "peer_link_attempts",
        help: "Completed connection attempts (out), handshakes received (in)",
        is_counter: true,
        value: |l| l.attempts as f64,
    },
    LinkMetric {
        name: "peer_link_successes",
        help: "Attempts that led to a connection",
        is_counter: true,
        value: |l| l.successes as f64,
    },
    LinkMetric {
        name: "peer_link_disconnections",
        help: "Connections that were open and were lost",
        is_counter: true,
        value: |l| l.disconnections as f64,
    },
    LinkMetric {
        name: "peer_link_connected_seconds",
        help: "Total time connected",
        is_counter: true,
        value: |l| l.connected_total.as_secs_f64(),
    },
    LinkMetric {
        name: "peer_link_backoff_seconds",
        help: "Current back-off between connection attempts",
        is_counter: false,
        value: |l| l.backoff.as_secs_f64(),
    },
    LinkMetric {
        name: "peer_link_queued_bytes",
        help: "Bytes that wait to be sent",
        is_counter: false,
        value: |l| l.queued_bytes as f64,
    },
    LinkMetric {
        name: "peer_link_in_flight_bytes",
        help: "Bytes given to the connection that the peer has not acknowledged",
        is_counter: false,
        value: |l| l.in_flight_bytes as f64,
    },
    LinkMetric {
        name: "peer_link_credit_bytes",
        help: "Remaining flow-control credit granted by the peer (out, log lane); +Inf if unlimited",
        is_counter: false,
        value: |l| l.credit_bytes.map_or(f64::INFINITY, |bytes| bytes as f64),
    },
    LinkMetric {
        name: "peer_link_large_bytes",
        help: "Bytes of fragmented messages that are unsent (out) or await reassembly (in)",
        is_counter: false,
        value: |l| l.large_bytes as f64,
    },
    LinkMetric {
        name: "peer_link_unprocessed_bytes",
        help: "Bytes received from the peer, on all its connections, and not yet processed (in)",
        is_counter: false,
        value: |l| l.unprocessed_bytes as f64,
    },
    LinkMetric {
        name: "peer_link_disk_waits_seconds",
        help: "Duration of the peer's disk stall, as last reported; 0 if there is none (in, control lane)",
        is_counter: false,
        value: |l| l.disk_waits.as_secs_f64(),
    },
];

fn link_labels(link: &LinkStatus) -> [(&'static str, String); 3] {
    let direction = match link.direction {
        Direction::Inbound => "in",
        Direction::Outbound => "out",
    };
    let store = format!("{:016x}", link.store.0);
    [("store", store), ("lane", link.lane.to_string()), ("direction", direction.to_owned())]
}

fn encode_links(encoder: &mut DescriptorEncoder<'_>, links: &[LinkStatus]) -> Result<(), std::fmt::Error> {
    for metric in &LINK_METRICS {
        let kind = if metric.is_counter { MetricType::Counter } else { MetricType::Gauge };
        let mut family = encoder.encode_descriptor(metric.name, metric.help, None, kind)?;
        for link in links {
            let (labels, value) = (link_labels(link), (metric.value)(link));
            let one = family.encode_family(&labels)?;
            if metric.is_counter {
                ConstCounter::new(value).encode(one)?;
            } else {
                ConstGauge::new(value).encode(one)?;
            }
        }
    }
    let help = "1 while sending is blocked; the label `for` gives the reason";
    let mut family = encoder.encode_descriptor("peer_link_waiting", help, None, MetricType::Gauge)?;
    for link in links {
        if let Some(what) = link.waits_for {
            let [store, lane, direction] = link_labels(link);
            let labels = [store, lane, direction, ("for", what.name().to_owned())];
            ConstGauge::new(1_i64).encode(family.encode_family(&labels)?)?;
        }
    }
    let help = "1 for the kind of the last failure, which stays when the next attempt succeeds; its text is in `status`";
    let mut family = encoder.encode_descriptor("peer_link_last_error", help, None, MetricType::Gauge)?;
    for link in links {
        if let Some(kind) = link.last_error_kind {
            let [store, lane, direction] = link_labels(link);
            let labels = [store, lane, direction, ("kind", kind.name().to_owned())];
            ConstGauge::new(1_i64).encode(family.encode_family(&labels)?)?;
        }
    }
    Ok(())
}

/// A flow-control metric, labelled by destination store and work class.
struct FlowMetric {
    name: &'static str,
    help: &'static str,
    is_counter: bool,
    value: fn(&StoreView, Class) -> f64,
}

const FLOW_METRICS: [FlowMetric; 6] = [
    FlowMetric {
        name: "flow_eval_tokens_bytes",
        help: "Tokens available for admitting new commands; negative if overdrawn",
        is_counter: false,
        value: |view, class| *view.eval_available.get(class) as f64,
    },
    FlowMetric {
        name: "flow_send_tokens_bytes",
        help: "Tokens available for sending entries; negative if overdrawn",
        is_counter: false,
        value: |view, class| *view.send_available.get(class) as f64,
    },
    FlowMetric {
        name: "flow_waiting_groups",
        help: "Groups whose commands wait for tokens",
        is_counter: false,
        value: |view, class| *view.waiting_groups.get(class) as f64,
    },
    FlowMetric {
        name: "flow_waits",
        help: "Times that a group had to wait for tokens before its commands began",
        is_counter: true,
        value: |view, class| *view.counters.waits.get(class) as f64,
    },
    FlowMetric {
        name: "flow_deducted_bytes",
        help: "Send tokens taken",
        is_counter: true,
        value: |view, class| *view.counters.deducted.get(class) as f64,
    },
    FlowMetric {
        name: "flow_disconnected_bytes",
        help: "Send tokens returned because a stream closed, and not because the peer admitted the entries",
        is_counter: true,
        value: |view, class| *view.counters.disconnected.get(class) as f64,
    },
];

fn encode_flow(encoder: &mut DescriptorEncoder<'_>, flow: &FlowView) -> Result<(), std::fmt::Error> {
    let store = |view: &StoreView| ("store", format!("{:016x}", view.store.0));
    for metric in &FLOW_METRICS {
        let kind = if metric.is_counter { MetricType::Counter } else { MetricType::Gauge };
        let mut family = encoder.encode_descriptor(metric.name, metric.help, None, kind)?;
        for view in &flow.stores {
            for class in Class::ALL {
                let labels = [store(view), ("class", class.name().to_owned())];
                let (value, one) = ((metric.value)(view, class), family.encode_family(&labels)?);
                if metric.is_counter {
                    ConstCounter::new(value).encode(one)?;
                } else {
                    ConstGauge::new(value).encode(one)?;
                }
            }
        }
    }
    let help = "Groups with a send queue that waits for tokens";
    let mut family = encoder.encode_descriptor("flow_waiting_queues", help, None, MetricType::Gauge)?;
    for view in &flow.stores {
        ConstGauge::new(view.waiting_queues as f64).encode(family.encode_family(&[store(view)])?)?;
    }
    let help = "Bytes sent without tokens to reach a quorum, and not yet admitted by the peer";
    let mut family = encoder.encode_descriptor("flow_forced_bytes", help, None, MetricType::Gauge)?;
    for view in &flow.stores {
        ConstGauge::new(view.forced_bytes as f64).encode(family.encode_family(&[store(view)])?)?;
    }
    let help = "Adaptive cap on the tokens for new commands: the bytes that the peer admits in half a second";
    let mut family = encoder.encode_descriptor("flow_window_bytes", help, None, MetricType::Gauge)?;
    for view in &flow.stores {
        ConstGauge::new(view.window_bytes as f64).encode(family.encode_family(&[store(view)])?)?;
    }
    let help = "Rate limit shared by elastic work and follower catch-up, in bytes per second";
    let pace = ConstGauge::new(flow.elastic_bytes_per_second as f64);
    pace.encode(encoder.encode_descriptor(
        "flow_elastic_bytes_per_second",
        help,
        None,
        MetricType::Gauge,
    )?)?;
    let help = "Tokens returned without having been deducted; any value other than 0 is a bug";
    let unaccounted = ConstGauge::new(flow.unaccounted_bytes as f64);
    let kind = MetricType::Gauge;
    unaccounted.encode(encoder.encode_descriptor("flow_unaccounted_bytes", help, None, kind)?)
}

fn encode_background(encoder: &mut DescriptorEncoder<'_>, node: &Node) -> Result<(), std::fmt::Error> {
    let budget = node.log().background();
    let help = "1 while the store's load delays requests, so that background work slows down";
    let is_busy = ConstGauge::new(i64::from(budget.load() == Load::Busy));
    is_busy.encode(encoder.encode_descriptor("busy", help, None, MetricType::Gauge)?)?;
    let help = "Time for which background work has paused in favour of requests";
    let mut family =
        encoder.encode_descriptor("background_paused_seconds", help, None, MetricType::Counter)?;
    for (priority, name) in Priority::ALL {
        let paused = ConstCounter::new(budget.paused(priority).as_secs_f64());
        paused.encode(family.encode_family(&[("priority", name)])?)?;
    }
    Ok(())
}

/// Totals over all keyspaces of this store. A label per keyspace would mean one series per tenant.
#[derive(Debug)]
pub(super) struct KeyspaceMetrics {
    pub(super) engine: Engine,
    pub(super) upkeep: Arc<MaintenanceStats>,
}

impl Collector for KeyspaceMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let mut counter = |name: &str, help: &str, value: &AtomicU64| {
            let metric = ConstCounter::new(value.load(Ordering::Relaxed));
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
        };
        let upkeep = &*self.upkeep;
        counter(
            "auto_compactions",
            "Automatic compactions of the keyspaces that this store leads",
            &upkeep.compactions,
        )?;
        let help = "Automatic compactions that could not be replicated";
        counter("auto_compaction_failures", help, &upkeep.failed_compactions)?;
        let help = "NOSPACE alarms cleared because the keyspace was below its quota again";
        counter("quota_alarms_cleared", help, &upkeep.alarms_cleared)?;
        let help = "Periodic progress notifications of watch streams that were skipped under overload";
        counter("watch_progress_skipped", help, self.engine.skipped_progress())?;
        let open = self.engine.keyspaces();
        let full = open.iter().filter(|keyspace| keyspace.is_out_of_space()).count() as u64;
        let sizes = open
            .iter()
            .map(|keyspace| keyspace.size_bytes())
            .chain(self.engine.dormant_sizes().into_values());
        let (bytes, largest) = sizes.fold((0, 0), |(bytes, largest), size| (bytes + size, size.max(largest)));
        let mut gauge = |name: &str, help: &str, value: u64| {
            let metric = ConstGauge::new(value as f64);
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
        };
        gauge("keyspace_bytes", "Bytes of the versions in all keyspaces here, before compression", bytes)?;
        gauge(
            "keyspace_bytes_largest",
            "Bytes of the versions in the largest keyspace here, before compression",
            largest,
        )?;
        let failed = u64::from(self.engine.failed().is_some());
        gauge("state_failed", "1 once the key-value engine has failed", failed)?;
        gauge(
            "keyspaces_out_of_space",
            "Keyspaces on this store that reject puts because of a NOSPACE alarm",
            full,
        )?;
        let help = "Bytes of applied state in memory that are not in files yet";
        gauge("state_write_buffer_bytes", help, self.engine.write_buffer_bytes())?;
        gauge("state_cached_bytes", "Bytes of applied state kept for reads", self.engine.cached_bytes())
    }
}

impl Collector for NodeMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let log = self.0.log().stats();
        let load = self.0.load();
        let mut counter = |name: &str, help: &str, value: u64| {
            let metric = ConstCounter::new(value);
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
        };
        counter("log_syncs", "Disk syncs of the journal; each covers one group-commit batch", log.syncs)?;
        counter("log_batches", "Batches of the shards that became durable", log.batches)?;
        counter("log_entries", "Log entries that became durable", log.entries)?;
        counter("log_written_bytes", "Bytes written to the journal", log.bytes_written)?;
        counter("log_checkpoints", "Journal segments moved to the cold store", log.checkpoints)?;
        let help = "Automatic restarts of the store after a fatal error";
        counter("restarts", help, restart::history().restarts)?;
        counter("panics", "Panics in this process", fatal_errors::panics())?;
        counter("log_disk_reads", "Reads of entries that were in no cache", log.disk_reads)?;
        let all_links = self.0.transport().links();
        let mut links = [0_u64; 5];
        for link in &all_links {
            links[0] += u64::from(link.connected);
            links[1] += link.disconnections;
            links[2] += link.messages;
            links[3] += link.bytes;
            links[4] += link.dropped;
        }
        counter("peer_disconnections", "Peer connections lost, all links and lanes", links[1])?;
        counter("peer_messages", "Messages sent to and received from peers", links[2])?;
        counter("peer_bytes", "Bytes sent to and received from peers", links[3])?;
        counter("peer_dropped_messages", "Messages dropped at a full queue or a broken stream", links[4])?;
        let mut gauge = |name: &str, help: &str, value: f64| {
            let metric = ConstGauge::new(value);
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
        };
        gauge("groups", "Groups served by this store", self.0.groups().len() as f64)?;
        let dormant = self.0.dormant_count();
        gauge(
            "groups_dormant",
            "Groups that are not loaded because no request has needed them since startup",
            dormant as f64,
        )?;
        gauge("groups_led", "Groups led by this store", self.0.groups_led() as f64)?;
        let stopped = self.0.stopped_replicas().borrow().len();
        let help = "Replicas here whose state machines have failed and that are not open again";
        gauge("replicas_stopped", help, stopped as f64)?;
        let help = "Groups led here whose replicas have different states";
        gauge("replicas_differ", help, self.0.diverged_groups().len() as f64)?;
        gauge(
            "groups_without_state",
            "Groups whose state was lost here and is being fetched from another store",
            self.0.lost_states().len() as f64,
        )?;
        gauge("peer_connections", "Peer connections that are up, both directions", links[0] as f64)?;
        gauge(
            "log_failed",
            "1 once a write or sync of the journal has failed",
            f64::from(log.failed.is_some()),
        )?;
        gauge("log_space_low", "1 while the free disk space is below the reserve", f64::from(log.space_low))?;
        gauge("log_pending_bytes", "Bytes of batches that wait for their sync", log.pending_bytes as f64)?;
        gauge("log_cached_bytes", "Bytes of recent entries kept in memory", log.cached_bytes as f64)?;
        gauge("log_recovery_seconds", "How long opening the log store took", log.recovery_seconds)?;
        gauge("waiting_proposals", "Pending commands of this store's clients", load.proposals as f64)?;
        gauge(
            "waiting_proposal_bytes",
            "Bytes of the pending commands of this store's clients",
            load.proposal_bytes as f64,
        )?;
        gauge("waiting_reads", "Pending reads of this store's clients", load.reads as f64)?;
        encode_links(&mut encoder, &all_links)?;
        encode_background(&mut encoder, &self.0)?;
        encode_flow(&mut encoder, &self.0.flow())
    }
}

/// Returns the process's resident set size, or 0 if the kernel does not report it.
pub fn resident_bytes() -> u64 {
    let pages = StatM::from_file("/proc/self/statm").map_or(0, |memory| memory.resident);
    pages * rustix::param::page_size() as u64
}
