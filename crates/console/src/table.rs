//! The table of all keyspaces. The store searches, sorts and paginates it, so the browser receives only one page.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use pontoon_proto::v1::{FiguresResponse, Keyspace, KeyspaceCondition};

/// The time for which a caller's table of keyspaces is cached, just below the web page's polling interval.
const CACHE_TTL: Duration = Duration::from_secs(4);
/// The idle time after which a caller's cached table of keyspaces is dropped.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The maximum number of cached tables of keyspaces. Each caller has its own, because permissions differ.
const CALLERS_MAX: usize = 8;

/// One keyspace's row in the table of all keyspaces.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) id: u64,
    /// The name of the keyspace whose shard this is.
    pub(crate) shard_of: Option<String>,
    /// The stores that hold its replicas.
    pub(crate) replicas: Vec<u64>,
    pub(crate) replicas_wanted: u32,
    pub(crate) closed: bool,
    pub(crate) leader: Option<u64>,
    /// Size and quota (0 is unlimited); `None` if no store reported them.
    pub(crate) size: Option<(u64, u64)>,
    /// Committed entries per second; `None` until there are two samples.
    pub(crate) rate: Option<f64>,
    pub(crate) condition: KeyspaceCondition,
    /// The name of the tenant's most severe problem, if it has one.
    pub(crate) trouble: Option<&'static str>,
    commit: u64,
}

impl Row {
    /// Returns the name under which the keyspace is listed: its parent's if it is a shard.
    fn tenant(&self) -> &str {
        self.shard_of.as_ref().unwrap_or(&self.name)
    }
}

/// A snapshot of all keyspaces, sorted by name.
#[derive(Clone, Debug)]
pub(crate) struct Table {
    at: Instant,
    pub(crate) rows: Vec<Row>,
}

impl Table {
    /// Builds the table from the keyspaces, sorted by name, and each store's statistics on them. Write rates
    /// are computed against the previous table, `before`.
    pub(crate) fn new(
        keyspaces: Vec<Keyspace>,
        reports: &[(u64, FiguresResponse)],
        before: Option<&Self>,
        now: Instant,
    ) -> Self {
        let mut figures = BTreeMap::new();
        for (store, reports) in reports {
            for (at, id) in reports.ids.iter().enumerate() {
                let condition = reports.conditions.get(at).and_then(|c| KeyspaceCondition::try_from(*c).ok());
                let condition = condition.unwrap_or_default();
                let leads = !matches!(condition, KeyspaceCondition::Leaderless | KeyspaceCondition::Dormant);
                // Use the statistics from the keyspace's leader in preference to those from a replica that
                // knows no leader.
                if leads || !figures.contains_key(id) {
                    figures.insert(*id, (leads.then_some(*store), reports, at, condition));
                }
            }
        }
        let passed = before.map(|before| (now - before.at).as_secs_f64());
        let earlier: BTreeMap<_, _> = before
            .iter()
            .flat_map(|table| &table.rows)
            .filter(|r| r.size.is_some())
            .map(|r| (r.id, r.commit))
            .collect();
        let rows = keyspaces.into_iter().map(|keyspace| {
            let Keyspace { name, id, replicas, replicas_wanted, closed, settings, .. } = keyspace;
            let mut row = Row {
                name,
                id,
                shard_of: settings.map(|it| it.shard_of).filter(|parent| !parent.is_empty()),
                replicas,
                replicas_wanted,
                closed,
                leader: None,
                size: None,
                rate: None,
                condition: KeyspaceCondition::Unspecified,
                trouble: None,
                commit: 0,
            };
            if let Some((leader, reports, at, condition)) = figures.get(&id) {
                let figure = |column: &[u64]| column.get(*at).copied().unwrap_or(0);
                row.leader = *leader;
                row.size = Some((figure(&reports.size_bytes), figure(&reports.quota_bytes)));
                row.condition = *condition;
                row.commit = figure(&reports.commit);
                let since = passed.filter(|passed| *passed > 0.0).zip(earlier.get(&id));
                row.rate = since.map(|(passed, before)| row.commit.saturating_sub(*before) as f64 / passed);
            }
            row
        });
        Self { at: now, rows: rows.collect() }
    }

    /// Whether this cached table of keyspaces is recent enough to be reused.
    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        now - self.at < CACHE_TTL
    }
}

/// A sort column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SortColumn {
    Name,
    State,
    Leader,
    Rate,
    Size,
}

impl SortColumn {
    /// Parses the name of a sort column, as the web page sends it.
    pub(crate) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "" | "name" => Self::Name,
            "state" => Self::State,
            "leader" => Self::Leader,
            "rate" => Self::Rate,
            "size" => Self::Size,
            _ => return None,
        })
    }

    /// Whether the column is numeric, and so sorts in descending order by default.
    pub(crate) fn is_figure(self) -> bool {
        matches!(self, Self::Rate | Self::Size)
    }
}

/// The filter and the sort order that a request applies to the table of keyspaces.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Filter<'a> {
    /// A substring of the name, in lower case.
    pub(crate) search: &'a str,
    pub(crate) only_unwell: bool,
    /// Selects only closed (private) keyspaces if `true`, and only open ones if `false`.
    pub(crate) closed: Option<bool>,
    pub(crate) by: SortColumn,
    pub(crate) down: bool,
}

/// Returns the indexes of the keyspace rows that match `wanted`, in sort order. `severity` rates a row's
/// problems (0 is healthy), and `leader` returns a store's name.
pub(crate) fn find<'a>(
    rows: &'a [Row],
    wanted: Filter<'_>,
    severity: impl Fn(&Row) -> u8,
    leader: impl Fn(u64) -> &'a str,
) -> Vec<usize> {
    let fits = |row: &Row| {
        row.name.contains(wanted.search)
            && wanted.closed.is_none_or(|closed| closed == row.closed)
            && (!wanted.only_unwell || severity(row) > 0)
    };
    let mut found: Vec<_> = (0..rows.len()).filter(|at| fits(&rows[*at])).collect();
    let order = |a: &Row, b: &Row| match wanted.by {
        SortColumn::Name => a.tenant().cmp(b.tenant()),
        SortColumn::State => severity(b).cmp(&severity(a)),
        SortColumn::Leader => a.leader.map(&leader).cmp(&b.leader.map(&leader)),
        SortColumn::Rate => a.rate.unwrap_or(-1.0).total_cmp(&b.rate.unwrap_or(-1.0)),
        SortColumn::Size => a.size.cmp(&b.size),
    };
    // The sort is stable, so ties stay in name order.
    found.sort_by(|a, b| {
        let order = order(&rows[*a], &rows[*b]);
        let order = if wanted.down { order.reverse() } else { order };
        // In either direction of the names, a keyspace precedes its shards.
        let is_shard = |at: &usize| wanted.by == SortColumn::Name && rows[*at].shard_of.is_some();
        order.then(is_shard(a).cmp(&is_shard(b)))
    });
    found
}

/// One caller's cached table.
#[derive(Debug, Default)]
pub(crate) struct Slot {
    /// The cached table of keyspaces. Concurrent requests wait for this lock and share one refresh.
    pub(crate) table: tokio::sync::Mutex<Option<Arc<Table>>>,
}

/// The cached tables of the active callers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tables(Arc<Mutex<Vec<Entry>>>);

#[derive(Debug)]
struct Entry {
    caller: Vec<u8>,
    last_used: Instant,
    slot: Arc<Slot>,
}

impl Tables {
    /// Returns a caller's cache entry, creating it if needed. A task drops it when the caller is idle.
    pub(crate) fn of(&self, caller: &[u8]) -> Arc<Slot> {
        let now = Instant::now();
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = all.iter_mut().find(|entry| entry.caller == caller) {
            entry.last_used = now;
            return Arc::clone(&entry.slot);
        }
        if all.len() == CALLERS_MAX {
            let oldest = (0..all.len()).min_by_key(|at| all[*at].last_used);
            oldest.map(|at| all.swap_remove(at));
        }
        let slot = Arc::new(Slot::default());
        all.push(Entry { caller: caller.to_vec(), last_used: now, slot: Arc::clone(&slot) });
        let (tables, caller) = (self.clone(), caller.to_vec());
        tokio::spawn(async move {
            while tables.evict_if_idle(&caller) {
                tokio::time::sleep(IDLE_MAX).await;
            }
        });
        slot
    }

    /// Drops the cached table of keyspaces of every caller.
    pub(crate) fn clear(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Drops a caller's cached table of keyspaces if the caller is idle. Returns whether the table is still
    /// cached.
    fn evict_if_idle(&self, caller: &[u8]) -> bool {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|entry| entry.caller != caller || entry.last_used.elapsed() < IDLE_MAX);
        all.iter().any(|entry| entry.caller == caller)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyspaces(names: &[&str]) -> Vec<Keyspace> {
        let one = |(id, name): (usize, &&str)| Keyspace {
            name: (*name).to_owned(),
            id: id as u64,
            replicas: vec![1, 2],
            ..Keyspace::default()
        };
        names.iter().enumerate().map(one).collect()
    }

    fn reports(rows: &[(u64, u64, u64, KeyspaceCondition)]) -> FiguresResponse {
        FiguresResponse {
            ids: rows.iter().map(|r| r.0).collect(),
            size_bytes: rows.iter().map(|r| r.1).collect(),
            quota_bytes: rows.iter().map(|_| 100).collect(),
            commit: rows.iter().map(|r| r.2).collect(),
            conditions: rows.iter().map(|r| r.3.into()).collect(),
        }
    }

    use KeyspaceCondition::{Full, Leaderless, Serves};

    fn severity(row: &Row) -> u8 {
        u8::from(row.condition != Serves)
    }

    #[test]
    fn the_report_of_a_leader_overrides_those_of_followers() {
        let names = ["a", "b", "c", "d"];
        let now = Instant::now();
        let first = [
            (1, reports(&[(0, 5, 10, Serves), (1, 7, 1, Leaderless), (2, 1, 1, Leaderless)])),
            (2, reports(&[(1, 8, 2, Full)])),
        ];
        let before = Table::new(keyspaces(&names), &first, None, now);
        let leaders: Vec<_> =
            before.rows.iter().map(|r| (r.leader, r.size.map(|s| s.0), r.condition)).collect();
        let unknown = KeyspaceCondition::Unspecified;
        assert_eq!(
            leaders,
            [
                (Some(1), Some(5), Serves),
                (Some(2), Some(8), Full),
                (None, Some(1), Leaderless),
                (None, None, unknown)
            ]
        );
        assert!(before.rows.iter().all(|row| row.rate.is_none()), "one look gives no rate");
        let next = [(1, reports(&[(0, 5, 60, Serves), (3, 0, 9, Serves)]))];
        let after = Table::new(keyspaces(&names), &next, Some(&before), now + Duration::from_secs(5));
        assert_eq!(after.rows[0].rate, Some(10.0));
        assert_eq!(after.rows[3].rate, None, "it was not known before");
    }

    #[test]
    fn rows_are_found_sorted_and_equal_ones_stay_by_name() {
        let rows = [(0, 5, 0, Serves), (1, 9, 0, Full), (2, 5, 0, Serves), (3, 7, 0, Serves)];
        let table = Table::new(
            keyspaces(&["alpha", "beta", "gamma", "gamut"]),
            &[(1, reports(&rows))],
            None,
            Instant::now(),
        );
        let wanted =
            Filter { search: "", only_unwell: false, closed: None, by: SortColumn::Name, down: false };
        let found = |wanted| find(&table.rows, wanted, severity, |_| "n1");
        assert_eq!(found(wanted), [0, 1, 2, 3]);
        assert_eq!(found(Filter { down: true, ..wanted }), [3, 2, 1, 0]);
        assert_eq!(found(Filter { search: "gam", ..wanted }), [2, 3]);
        assert_eq!(found(Filter { by: SortColumn::Size, down: true, ..wanted }), [1, 3, 0, 2]);
        assert_eq!(found(Filter { by: SortColumn::State, ..wanted }), [1, 0, 2, 3]);
        assert_eq!(found(Filter { only_unwell: true, ..wanted }), [1]);
        assert!(found(Filter { search: "none", ..wanted }).is_empty());
    }

    #[tokio::test]
    async fn each_caller_has_a_table_and_the_least_recently_used_is_evicted() {
        let tables = Tables::default();
        let (a, b) = (tables.of(b"a"), tables.of(b"b"));
        assert!(Arc::ptr_eq(&a, &tables.of(b"a")) && !Arc::ptr_eq(&a, &b));
        for n in 0..CALLERS_MAX {
            tables.of(&[n as u8]);
        }
        assert!(!Arc::ptr_eq(&a, &tables.of(b"a")));
        assert_eq!(tables.0.lock().expect("not poisoned").len(), CALLERS_MAX);
    }
}
