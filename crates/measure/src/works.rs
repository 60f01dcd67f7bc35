//! Tracks the progress of long-running operations, such as backups, exports and saving a keyspace (one etcd
//! database) to a file.
//!
//! An operation in this process holds a [`Work`] handle and updates it periodically. A CLI command in another
//! process instead [reports](Works::report) its progress repeatedly, and its entry expires when the reports
//! stop.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// An operation in another process counts as ended after this long without a progress report.
pub const REPORT_TTL: Duration = Duration::from_secs(15);
/// Maximum number of tracked operations in other processes. It is bounded because any client of the store can
/// report them.
const REMOTE_OPERATIONS_MAX: usize = 100;
/// Maximum length of each text field in a progress report from another process, in characters.
const TEXT_MAX: usize = 200;

/// The progress of one operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The kind of operation: `save`, `backup`, `archive`, `restore`, `import` or `export`.
    pub kind: String,
    /// The id of the affected keyspace; 0 for all keyspaces.
    pub group: u64,
    /// The location that the operation reads its data from or writes it to.
    pub place: String,
    /// The amount of work that the operation has completed, in `unit`.
    pub done: u64,
    /// The operation's total amount of work, in `unit`; 0 if it is unknown or the operation is continuous.
    pub total: u64,
    /// The unit of `done` and `total`: `bytes`, `keyspaces` or `revisions`.
    pub unit: String,
    /// The lag of a continuous operation: the age of the newest data at the destination.
    pub behind: Duration,
    /// The reason why the operation is stalled; empty if it is not.
    pub trouble: String,
}

#[derive(Debug)]
struct Entry {
    state: State,
    begun: Instant,
    /// Time of the last progress report from the process that runs the operation; `None` for an operation of
    /// this process.
    reported_at: Option<Instant>,
    /// At most one value of each type.
    details: Vec<Box<dyn Any + Send>>,
}

#[derive(Debug, Default)]
struct All {
    next: u64,
    own: BTreeMap<u64, Entry>,
    /// Operations that CLI commands run in their own processes and report to this store, keyed by a random id
    /// that each command generates.
    remote: BTreeMap<u64, Entry>,
}

/// The list of long-running operations in progress, such as backups and exports. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Works(Arc<Mutex<All>>);

impl Works {
    fn lock(&self) -> MutexGuard<'_, All> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers an operation of this process. Dropping the handle ends it.
    #[must_use]
    pub fn begin(&self, kind: &str, group: u64, place: &str) -> Work {
        let state = State { kind: kind.into(), group, place: place.into(), ..State::default() };
        let mut all = self.lock();
        let id = all.next;
        all.next += 1;
        all.own.insert(id, Entry { state, begun: Instant::now(), reported_at: None, details: Vec::new() });
        Work { works: self.clone(), id }
    }

    /// Records the progress of the operation `id`, which runs in another process. `None` ends it.
    pub fn report(&self, id: u64, state: Option<State>) {
        let now = Instant::now();
        let mut all = self.lock();
        all.remove_expired(now);
        let Some(mut state) = state else {
            all.remote.remove(&id);
            return;
        };
        for text in [&mut state.kind, &mut state.place, &mut state.unit, &mut state.trouble] {
            if let Some((end, _)) = text.char_indices().nth(TEXT_MAX) {
                text.truncate(end);
            }
        }
        if let Some(entry) = all.remote.get_mut(&id) {
            (entry.state, entry.reported_at) = (state, Some(now));
        } else if all.remote.len() < REMOTE_OPERATIONS_MAX {
            all.remote.insert(id, Entry { state, begun: now, reported_at: Some(now), details: Vec::new() });
        }
    }

    /// Returns the [details](Work::details) of the oldest operation that has some of this type.
    #[doc(hidden)]
    #[must_use]
    pub fn details<T: Any + Clone>(&self) -> Option<T> {
        self.lock().own.values().flat_map(|entry| &entry.details).find_map(|it| it.downcast_ref().cloned())
    }

    /// Returns all running operations with their elapsed times, oldest first.
    #[must_use]
    pub fn list(&self) -> Vec<(State, Duration)> {
        let now = Instant::now();
        let mut all = self.lock();
        all.remove_expired(now);
        let mut entries: Vec<_> = all.own.values().chain(all.remote.values()).collect();
        entries.sort_by_key(|entry| entry.begun);
        entries.into_iter().map(|entry| (entry.state.clone(), now - entry.begun)).collect()
    }
}

impl All {
    /// Removes the operations of other processes that have sent no progress report within `REPORT_TTL`.
    fn remove_expired(&mut self, now: Instant) {
        self.remote
            .retain(|_, entry| entry.reported_at.is_none_or(|reported_at| now - reported_at < REPORT_TTL));
    }
}

/// A handle through which a long-running operation of this process, such as a backup, reports its progress.
#[derive(Debug)]
pub struct Work {
    works: Works,
    id: u64,
}

impl Work {
    fn change(&self, change: impl FnOnce(&mut State)) {
        if let Some(entry) = self.works.lock().own.get_mut(&self.id) {
            change(&mut entry.state);
        }
    }

    /// Sets the operation's progress to `done` of `total` (0 if unknown), both in `unit`.
    pub fn at(&self, done: u64, total: u64, unit: &str) {
        self.change(|state| {
            (state.done, state.total) = (done, total);
            if state.unit != unit {
                unit.clone_into(&mut state.unit);
            }
        });
    }

    /// Publishes the part of the operation's state that is specific to its kind. It replaces the details of the same type.
    #[doc(hidden)]
    pub fn details<T: Any + Send>(&self, details: T) {
        if let Some(entry) = self.works.lock().own.get_mut(&self.id) {
            entry.details.retain(|known| !known.is::<T>());
            entry.details.push(Box::new(details));
        }
    }

    /// Withdraws the [details](Self::details) of this type.
    #[doc(hidden)]
    pub fn remove_details<T: Any>(&self) {
        if let Some(entry) = self.works.lock().own.get_mut(&self.id) {
            entry.details.retain(|known| !known.is::<T>());
        }
    }

    /// Sets the lag of a continuous operation: the age of the newest data at its destination.
    pub fn behind(&self, behind: Duration) {
        self.change(|state| state.behind = behind);
    }

    /// Sets the reason why the operation is stalled. An empty string clears it.
    pub fn trouble(&self, why: &str) {
        self.change(|state| why.clone_into(&mut state.trouble));
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        self.works.lock().own.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_is_listed_until_it_ends() {
        let works = Works::default();
        let (save, backup) = (works.begin("save", 7, ""), works.begin("archive", 0, "s3://b"));
        save.at(5, 10, "bytes");
        backup.behind(Duration::from_secs(2));
        backup.trouble("no answer");
        let found: Vec<_> = works.list().into_iter().map(|(state, _)| state).collect();
        assert_eq!((found[0].done, found[0].total, found[0].unit.as_str()), (5, 10, "bytes"));
        assert_eq!((found[1].place.as_str(), found[1].trouble.as_str()), ("s3://b", "no answer"));
        drop(save);
        assert_eq!(works.list().len(), 1);
    }

    #[test]
    fn remote_reports_are_bounded() {
        let works = Works::default();
        let remote = State { kind: "export".into(), place: "ä".repeat(1000), ..State::default() };
        for id in 0..1000 {
            works.report(id, Some(remote.clone()));
        }
        assert_eq!(works.list().len(), REMOTE_OPERATIONS_MAX);
        assert_eq!(works.list()[0].0.place, "ä".repeat(TEXT_MAX));
        works.report(3, Some(State { done: 9, ..remote }));
        assert_eq!((works.list().len(), works.list()[3].0.done), (REMOTE_OPERATIONS_MAX, 9));
        (0..1000).for_each(|id| works.report(id, None));
        assert!(works.list().is_empty());
    }

    #[test]
    fn an_operation_without_reports_expires() {
        let works = Works::default();
        works.report(1, Some(State::default()));
        works.lock().remove_expired(Instant::now() + REPORT_TTL);
        assert!(works.list().is_empty());
    }
}
