//! Lists the long-running calls, during which a credential can expire or be revoked, and signals them to
//! check their authorization again (`access/grant.rs`).

use std::sync::{Arc, OnceLock};

use pontoon_node::meta::Registry;
use pontoon_platform::task::in_order;
use tokio::sync::watch;

/// Calls whose request is a stream of messages.
const REQUEST_STREAMS: [&str; 5] = [
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Watch/Watch",
    "/pontoon.v1.Keyspaces/CreateMany",
    "/pontoon.v1.Keyspaces/RetireMany",
    "/pontoon.v1.Restore/Fill",
];

/// The calls that have a single request but no bound on their duration: the response is a stream, or waits
/// for another client.
const LONG_RESPONSES: &[&str] = &[
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.Maintenance/Snapshot",
    "/pontoon.v1.Admin/TailLog",
    "/pontoon.v1.Keyspaces/Changes",
    "/pontoon.v1.Keyspaces/DescribeMany",
    "/pontoon.v1.Keyspaces/Save",
    "/pontoon.v1.Logs/ReadLogSnapshot",
    "/pontoon.v1.Logs/SaveLog",
    "/v3electionpb.Election/Campaign",
    "/v3electionpb.Election/Observe",
    "/v3lockpb.Lock/Lock",
];

/// Whether the request of a call is a stream of messages.
pub(crate) fn takes_stream(path: &str) -> bool {
    REQUEST_STREAMS.contains(&path)
}

/// Whether a call can outlive its credential.
pub(crate) fn is_long_lived(path: &str) -> bool {
    takes_stream(path) || LONG_RESPONSES.contains(&path)
}

/// Notifies running calls that their caller may have lost a permission.
#[derive(Debug, Default)]
pub(crate) struct RightsWatcher(OnceLock<watch::Receiver<()>>);

impl RightsWatcher {
    /// Returns a receiver that is notified when operators, closed (private) keyspaces, certificates or aliases change.
    /// That is rare compared with other changes of the registry.
    pub(crate) fn changes(&self, registry: &watch::Receiver<Arc<Registry>>) -> watch::Receiver<()> {
        self.0.get_or_init(|| spawn_notifier(registry.clone())).clone()
    }
}

fn spawn_notifier(mut registry: watch::Receiver<Arc<Registry>>) -> watch::Receiver<()> {
    let (notifier, changes) = watch::channel(());
    // Take the registry snapshot to compare with before the task starts, so that no change after the
    // subscriber's first authorization check is missed.
    let mut before = Arc::clone(&registry.borrow_and_update());
    tokio::spawn(async move {
        loop {
            pontoon_platform::select! {
                changed = in_order(registry.changed()) => if changed.is_err() { return },
                () = notifier.closed() => return,
            }
            let now = Arc::clone(&registry.borrow_and_update());
            if (&now.operators, &now.closed) != (&before.operators, &before.closed)
                || now.credentials != before.credentials
                || !now.groups.has_aliases_of(&before.groups)
            {
                notifier.send_replace(());
            }
            before = now;
        }
    });
    changes
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn every_streaming_call_of_the_proto_files_is_listed() {
        let files = FileDescriptorSet::decode(pontoon_proto::DESCRIPTORS).expect("readable").file;
        for file in files.iter().filter(|file| !file.package().starts_with("pontoon.peer.")) {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    assert_eq!(takes_stream(&path), method.client_streaming(), "{path}");
                    assert!(is_long_lived(&path) || !method.server_streaming(), "{path}");
                }
            }
        }
    }
}
