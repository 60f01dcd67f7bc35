//! The settings that a store reports to `pontoon status` and `pontoon debug bundle`. None of them is a secret.

use std::fmt::Display;

use pontoon_kv::Retention;
use pontoon_proto::v1::StoreSetting;
use pontoon_tls::internal::policy_summary;

use super::Config;

fn or_off(value: Option<impl Display>) -> String {
    value.map_or_else(|| "off".to_owned(), |value| value.to_string())
}

/// Describes a flag whose value is a store's own, although all stores should have one.
fn is_set(is_set: bool) -> String {
    or_off(is_set.then_some("set"))
}

/// Joins a list whose order has no meaning.
fn sorted(items: &[impl Display]) -> String {
    let mut items: Vec<_> = items.iter().map(ToString::to_string).collect();
    items.sort();
    items.join(",")
}

impl Config {
    /// Returns the effective values of the flags, first those that all stores should share.
    pub(crate) fn settings(&self) -> Vec<StoreSetting> {
        let (limits, archive, memory) = (&self.limits, self.archive.as_ref(), &self.memory);
        let retention = self.retention.map(|retention| match retention {
            Retention::Period(period) => format!("{period:?}"),
            Retention::Revisions(revisions) => format!("{revisions} revisions"),
        });
        let bound: Vec<_> =
            self.listen_client.iter().filter_map(|listener| listener.keyspace.as_ref()).collect();
        let shared = [
            ("quota-backend-bytes", or_off(limits.quota_bytes)),
            ("max-request-bytes", limits.request_bytes_max.to_string()),
            ("max-txn-ops", limits.txn_ops_max.to_string()),
            ("auth-token-ttl", format!("{:?}", limits.auth_token_ttl)),
            ("watch-progress-interval", format!("{:?}", limits.watch_progress_interval)),
            ("auto-compaction-retention", or_off(retention)),
            ("backup-to", or_off(archive.map(|archive| archive.bucket.place()))),
            // The key itself changes while the store runs, and the registry keeps a wrong one out.
            ("encryption-key", is_set(archive.is_some_and(|archive| archive.key_file.is_some()))),
            ("backup-keep", or_off(archive.map(|archive| format!("{:?}", archive.keep)))),
            ("rebuild-after", or_off(self.placement.rebuild_after.0.map(|after| format!("{after:?}")))),
            ("lease-reads", self.lease_reads.to_string()),
            ("flow-control", self.flow_control.name().to_owned()),
            ("fair-queueing", self.fair_queueing.to_string()),
            ("keyspace-metrics", self.keyspace_metrics.to_string()),
            ("insecure", self.access.insecure.to_string()),
            ("tls-cert", is_set(self.tls.clients.is_some())),
            ("cipher-suites", policy_summary(&self.tls_policy)),
            ("audit-log", is_set(self.audit_log.is_some())),
            ("listen-client keyspaces", or_off(Some(sorted(&bound)).filter(|names| !names.is_empty()))),
            ("finalize-after", or_off(self.placement.finalize_after.0.map(|after| format!("{after:?}")))),
            ("backup-interval", or_off(archive.map(|archive| format!("{:?}", archive.interval)))),
            ("tls-client-auth", self.tls.client_auth.to_string()),
            ("cors", sorted(&self.access.cors)),
            ("cluster-name", or_off(self.cluster_name.as_ref())),
        ];
        let own = [
            ("data-dir", self.data_dir.display().to_string()),
            ("zone", or_off(self.placement.zone.as_ref())),
            ("listen-client", sorted(&self.listen_client)),
            ("listen-admin", sorted(&self.listen_admin)),
            ("listen-peer", self.listen_peer.to_string()),
            ("advertise-client", self.advertise_client.to_string()),
            ("advertise-peer", self.advertise_peer.to_string()),
            ("metrics-listen", or_off(self.metrics_listen.as_ref())),
            ("listen-console", or_off(self.listen_console.as_ref())),
            ("host-whitelist", sorted(&self.access.host_whitelist)),
            ("memory-budget", memory.budget.to_string()),
            ("answers-bytes-max", memory.answers_bytes.to_string()),
            ("request-slots", memory.requests.to_string()),
            ("watcher-slots", memory.watchers.to_string()),
            ("snapshot-rate", self.snapshot_rate.to_string()),
            ("dormant-above", self.dormant_above.to_string()),
            ("standby-of", or_off(self.standby.as_ref().map(|standby| standby.bucket.place()))),
        ];
        let all = shared
            .into_iter()
            .map(|setting| (setting, true))
            .chain(own.into_iter().map(|setting| (setting, false)));
        all.map(|((name, value), is_shared)| StoreSetting { name: name.to_owned(), value, is_shared })
            .collect()
    }
}
