//! Latency histograms, and metrics of selected keyspaces: the busiest ones and those with a problem.

use std::collections::HashMap;
use std::sync::Arc;

use pontoon_cluster::StoreHandle;
use pontoon_flow::Class;
use pontoon_measure::Times;
use pontoon_proto::etcdserverpb::AlarmType;
use pontoon_raft_core::types::GroupId;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::exemplar::Exemplar;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::telemetry::latency::RequestTimes;
use crate::telemetry::recent::RecentStats;
use crate::tls::Tls;

/// The exponents of the buckets' upper bounds, from 2^7 microseconds (128) to 2^24 (17 seconds).
const DOUBLINGS: std::ops::RangeInclusive<u32> = 7..=24;
/// A per-keyspace metric has a series for at most this many keyspaces, to bound the cardinality.
const KEYSPACES_NAMED: usize = 20;

/// The parts of a store from which its metrics are read.
pub struct Measured {
    /// This store.
    pub store: StoreHandle,
    /// The request latencies.
    pub requests: RequestTimes,
    /// The store's latencies and busiest groups of the last minute.
    pub lately: Arc<RecentStats>,
    /// The certificates of the listeners.
    pub tls: Tls,
}

impl std::fmt::Debug for Measured {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Measured").finish_non_exhaustive()
    }
}

type NoExemplars = HashMap<usize, Exemplar<[(&'static str, &'static str); 0], f64>>;

pub(super) fn histogram(mut encoder: MetricEncoder<'_>, times: &Times) -> Result<(), std::fmt::Error> {
    let mut before = 0;
    let mut buckets: Vec<_> = DOUBLINGS
        .map(|doubling| {
            let below = times.below(doubling);
            let here = below - std::mem::replace(&mut before, below);
            ((1_u64 << doubling) as f64 / 1e6, here)
        })
        .collect();
    let count = times.count();
    buckets.push((f64::INFINITY, count - before));
    encoder.encode_histogram(times.total().as_secs_f64(), count, &buckets, None::<&NoExemplars>)
}

impl prometheus_client::collector::Collector for Measured {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let kind = MetricType::Histogram;
        let help = "Latency of this store's client requests, by method and work class";
        let mut family = encoder.encode_descriptor("request_seconds", help, None, kind)?;
        for (method, class, times) in self.requests.each() {
            histogram(family.encode_family(&[("method", method.name), ("class", class.name())])?, &times)?;
        }
        let help = "Latency of commands from proposal on this store to result, by work class";
        let mut family = encoder.encode_descriptor("proposal_seconds", help, None, kind)?;
        for class in Class::ALL {
            histogram(
                family.encode_family(&[("class", class.name())])?,
                &self.store.node.proposal_times(class),
            )?;
        }
        let help = "Latency of writing and syncing one group-commit batch of the journal";
        histogram(
            encoder.encode_descriptor("log_sync_seconds", help, None, kind)?,
            &self.store.node.log().sync_times(),
        )?;
        let help = "Time that state machines took to apply a batch of committed entries";
        histogram(
            encoder.encode_descriptor("apply_seconds", help, None, kind)?,
            &self.store.node.apply_times(),
        )?;
        let help = "Round-trip time of probes on connections to other stores";
        let mut family = encoder.encode_descriptor("peer_link_probe_seconds", help, None, kind)?;
        for (store, lane, times) in self.store.node.transport().round_trips() {
            let labels = [("store", format!("{:016x}", store.0)), ("lane", lane.to_string())];
            histogram(family.encode_family(&labels)?, &times)?;
        }
        self.encode_fair_queue(&mut encoder)?;
        self.encode_certificates(&mut encoder)?;
        self.encode_keyspaces(&mut encoder)
    }
}

impl Measured {
    fn encode_fair_queue(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let queue = self.requests.fair_queue();
        let help = "Time that requests waited in the fair queue; requests that start at once are not counted";
        let waits =
            encoder.encode_descriptor("fair_queue_wait_seconds", help, None, MetricType::Histogram)?;
        histogram(waits, &queue.waits().times())?;
        let help = "Requests rejected because their keyspace's queue was full or they waited too long";
        let rejected = encoder.encode_descriptor("fair_queue_rejected", help, None, MetricType::Counter)?;
        ConstCounter::new(queue.waits().rejected()).encode(rejected)?;
        let load = queue.load();
        let window = if queue.is_enabled() { load.window } else { 0 };
        for (name, help, value) in [
            ("fair_queue_waiting_requests", "Requests that wait in the fair queue", load.queued),
            ("fair_queue_window", "Size of the fair queue's window in cost units; 0 if it is off", window),
            ("fair_queue_window_used", "Cost of the requests that hold window capacity", load.held),
            (
                "fair_queue_pacing",
                "1 while busy keyspaces are paced, because they delay others",
                load.is_pacing.into(),
            ),
        ] {
            ConstGauge::new(value as f64).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Gauge,
            )?)?;
        }
        let help =
            "p99 of the wait in the fair queue over the last minute, for the keyspaces that waited longest";
        let mut family =
            encoder.encode_descriptor("keyspace_queue_wait_p99_seconds", help, None, MetricType::Gauge)?;
        let registry = self.store.registry();
        for (group, waits) in self.lately.queued() {
            if let Some(record) = registry.group(group) {
                let labels = [("keyspace", record.name.as_str())];
                ConstGauge::new(waits.quantile(0.99).as_secs_f64()).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }

    fn encode_certificates(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let help = "Expiry of a listener's certificate, in Unix seconds";
        let mut family =
            encoder.encode_descriptor("certificate_end_timestamp_seconds", help, None, MetricType::Gauge)?;
        for (listener, tls) in [("client", &self.tls.clients), ("peer", &self.tls.peers)] {
            if let Some(tls) = tls {
                ConstGauge::new(tls.valid().end).encode(family.encode_family(&[("listener", listener)])?)?;
            }
        }
        Ok(())
    }

    fn encode_keyspaces(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let registry = self.store.registry();
        let name_of = |group: GroupId| registry.group(group).map(|group| group.name.clone());
        let groups = self.store.node.groups();
        let leaderless = groups
            .iter()
            .filter(|group| self.store.node.leadership(**group).is_some_and(|(_, leader)| leader.is_none()));
        let help = "Groups with a replica here that know no leader";
        let dormant = pontoon_cluster::dormant::without_quorum(&self.store.node, &registry);
        let leaderless = ConstGauge::new((leaderless.count() + dormant.len()) as f64);
        leaderless.encode(encoder.encode_descriptor(
            "groups_without_leader",
            help,
            None,
            MetricType::Gauge,
        )?)?;
        let help = "Entries per second of the busiest groups that this store leads";
        let mut family =
            encoder.encode_descriptor("busiest_entries_per_second", help, None, MetricType::Gauge)?;
        for (group, entries, window) in self.lately.busiest(KEYSPACES_NAMED) {
            if let Some(name) = name_of(group) {
                let rate = entries as f64 / window.as_secs_f64().max(1.0);
                ConstGauge::new(rate).encode(family.encode_family(&[("keyspace", name)])?)?;
            }
        }
        let help = "1 for a keyspace on this store that has this alarm; at most 20 keyspaces are listed";
        let mut family = encoder.encode_descriptor("keyspace_alarm", help, None, MetricType::Gauge)?;
        let alarmed =
            self.store.engine.keyspaces().into_iter().filter(|keyspace| !keyspace.alarms().is_empty());
        for keyspace in alarmed.take(KEYSPACES_NAMED) {
            let Some(name) = name_of(keyspace.group()) else { continue };
            let alarms = keyspace.alarms();
            for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
                if alarms.iter().any(|raised| raised.alarm() == alarm) {
                    let labels = [("keyspace", name.as_str()), ("alarm", alarm.as_str_name())];
                    ConstGauge::new(1_i64).encode(family.encode_family(&labels)?)?;
                }
            }
        }
        Ok(())
    }
}
