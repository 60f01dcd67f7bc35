//! Lets a call wait for a change of certain keys. Writes of other keys do not wake it.

use std::sync::Arc;

use bytes::Bytes;

use crate::mvcc::events;
use crate::mvcc::hub::{Followed, Interest, Mailbox, SyncedWatcher};
use crate::mvcc::state::Keyspace;

/// A subscription to the next change of some keys. Subscribe first, then read the keys, and then wait.
pub(crate) struct KeyChanges {
    keyspace: Arc<Keyspace>,
    mailbox: Arc<Mailbox>,
    watchers: Vec<Arc<SyncedWatcher>>,
    /// The subscription covers all revisions from this one on. Reads see all earlier ones.
    pub(crate) since: i64,
}

impl KeyChanges {
    /// Subscribes to pairs of `key` and `range_end`.
    pub(crate) fn of(keyspace: &Arc<Keyspace>, ranges: impl IntoIterator<Item = (Bytes, Bytes)>) -> Self {
        let mailbox = Arc::new(Mailbox::new(keyspace.answers().stream()));
        let mut this = Self { keyspace: Arc::clone(keyspace), mailbox, watchers: Vec::new(), since: 0 };
        for (serial, (key, range_end)) in (0..).zip(ranges) {
            let interest = Interest { key, range_end, puts: true, deletions: true, prev_kv: false };
            let watcher =
                Arc::new(SyncedWatcher { serial, interest, from: 0, mailbox: Arc::clone(&this.mailbox) });
            let (followed, since) = keyspace.hub.follow_from_now(&watcher, keyspace.revision());
            if followed == Followed::First {
                tokio::spawn(events::follow(Arc::clone(keyspace)));
            }
            this.watchers.push(watcher);
            this.since = since;
        }
        this
    }

    /// Waits until one of the keys may have changed. Returns a revision before which none has changed since [`Self::since`].
    pub(crate) async fn wait(self) -> i64 {
        self.mailbox.notify.notified().await;
        let held = self.mailbox.take();
        let delivered = held.deliveries.iter().map(|it| it.first_revision);
        delivered.chain(held.lagging.iter().map(|(_, next)| *next)).min().unwrap_or(self.since)
    }
}

impl Drop for KeyChanges {
    fn drop(&mut self) {
        self.watchers.iter().for_each(|watcher| self.keyspace.hub.leave(watcher));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::db::simulated_disk::Disk;
    use crate::mvcc::test_store::{apply, open, put};

    #[test]
    fn only_a_change_of_its_keys_ends_a_wait() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let _entered = runtime.enter();
        Disk::run(|_| {
            let (_engine, mut machine) = open();
            let keyspace = machine.keyspace();
            let mut waiting = Box::pin(KeyChanges::of(&keyspace, [("lock/".into(), "lock0".into())]).wait());
            apply(&mut machine, [put("lock", "1"), put("other", "1")]);
            assert_eq!((&mut waiting).now_or_never(), None);
            apply(&mut machine, [put("other", "2"), put("lock/a", "1"), put("lock/b", "1")]);
            assert_eq!(waiting.now_or_never(), Some(keyspace.revision() - 1));
            assert_eq!(keyspace.hub.wanted(&keyspace.physical.unread), None, "the subscription has ended");
        });
    }
}
