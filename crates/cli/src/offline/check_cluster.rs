//! `pontoon check-cluster`: verifies Raft's safety invariants on the logs of several stopped stores.
//!
//! The field names of the JSON document are a contract with scripts; a field is never renamed or removed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use pontoon_cluster::recovery::Stopped;
use pontoon_common::{UsageError, one_line};
use pontoon_raft_core::types::GroupId;
use pontoon_storage::OpenError;
use pontoon_storage::check::{Findings, Violation, check};
use pontoon_storage::records::StoreRecords;
use serde::Serialize;

use super::damage::{Finding, findings};
use crate::Global;
use crate::output::{Hex, or_dash, report_error, table};

/// Arguments of `check-cluster`.
#[derive(Args, Debug)]
pub(crate) struct CheckArgs {
    /// The data directories of stopped stores of one cluster; more stores allow more checks
    #[arg(required = true, value_name = "DIR")]
    dirs: Vec<PathBuf>,
}

#[derive(Clone, Serialize)]
struct StoreDocument {
    store: Option<Hex>,
    name: String,
    directory: String,
}

#[derive(Serialize)]
struct ViolationDocument {
    rule: String,
    store: Option<Hex>,
    name: String,
    other_store: Option<Hex>,
    other_name: Option<String>,
    group: Option<String>,
    group_id: u64,
    index: Option<u64>,
    term: Option<u64>,
    what: String,
}

#[derive(Serialize)]
struct Document {
    stores: Vec<StoreDocument>,
    groups: usize,
    events: u64,
    entries: u64,
    violations: Vec<ViolationDocument>,
    damage: Vec<DamageDocument>,
}

/// A damaged state in the key-value engine of the store `name`.
#[derive(Serialize)]
struct DamageDocument {
    name: String,
    #[serde(flatten)]
    finding: Finding,
}

/// Reads the directories and reports any violations.
pub(crate) fn run(args: &CheckArgs, global: &Global) -> anyhow::Result<ExitCode> {
    let stopped = args.dirs.iter().map(|dir| Stopped::read(dir)).collect::<anyhow::Result<Vec<_>>>()?;
    of_one_cluster(&stopped)?;
    let mut names = BTreeMap::new();
    let mut stores = Vec::new();
    let mut records = Vec::new();
    let mut damage = Vec::new();
    for store in stopped {
        names.extend(store.group_names());
        let found = findings(&store, &names)?;
        damage.extend(found.into_iter().map(|finding| DamageDocument { name: store.name(), finding }));
        stores.push(StoreDocument {
            store: store.records.header.as_ref().map(|header| Hex(header.store.0)),
            name: store.name(),
            directory: store.dir.display().to_string(),
        });
        records.push(store.records);
    }
    let Findings { groups, events, entries, violations } = check(&records);
    let name = |id: GroupId| names.get(&id).map(|(name, _)| name.clone());
    let mut lines: Vec<_> = violations.iter().map(|v| violation(v, &stores, name(v.group))).collect();
    for (n, refused) in records.into_iter().enumerate().filter_map(|(n, store)| Some((n, refused(store)?))) {
        let group = match &refused {
            OpenError::Group { group, .. } => Some(GroupId(*group)),
            _ => None,
        };
        // A log that a store would refuse to open usually also violates a Raft invariant. Do not report it a
        // second time in that case.
        if violations.iter().any(|v| group.is_none_or(|group| v.group == group) && v.store == n) {
            continue;
        }
        let Some(group) = group else { return Err(UsageError::new(one_line(&refused.into())).into()) };
        lines.push(ViolationDocument {
            rule: "recovery".to_owned(),
            store: stores[n].store,
            name: stores[n].name.clone(),
            other_store: None,
            other_name: None,
            group: name(group),
            group_id: group.0,
            index: None,
            term: None,
            what: one_line(&refused.into()),
        });
    }
    let found = lines.len();
    let document = Document { stores, groups, events, entries, violations: lines, damage };
    global.output.print(&document, text)?;
    for DamageDocument { name, finding } in &document.damage {
        report_error(&format!(
            "{name} has damaged data: {}; `pontoon verify` lists the lost keys",
            finding.line()
        ));
    }
    if found == 0 {
        return Ok(ExitCode::from(u8::from(!document.damage.is_empty())));
    }
    report_error(&format!(
        "{found} violations of Raft's guarantees; keep the \
         directories as they are for a report"
    ));
    Ok(ExitCode::from(1))
}

fn refused(store: StoreRecords) -> Option<OpenError> {
    store.refused
}

/// Rejects directories of different clusters, and two directories of the same store.
fn of_one_cluster(stopped: &[Stopped]) -> anyhow::Result<()> {
    for (n, store) in stopped.iter().enumerate() {
        let Some(header) = &store.records.header else { continue };
        for earlier in &stopped[..n] {
            let Some(other) = &earlier.records.header else { continue };
            let (a, b) = (earlier.dir.display(), store.dir.display());
            if other.cluster != header.cluster {
                return Err(UsageError::new(format!(
                    "{a} belongs to the cluster {:016x} and {b} to {:016x}; only stores of one cluster can be compared; \
                     give those",
                    other.cluster, header.cluster
                ))
                .into());
            }
            if other.store == header.store {
                return Err(UsageError::new(format!(
                    "{a} and {b} are both of the store {:016x}; each store is compared once; give one of them",
                    header.store.0
                ))
                .into());
            }
        }
    }
    Ok(())
}

fn violation(violation: &Violation, stores: &[StoreDocument], group: Option<String>) -> ViolationDocument {
    let store = stores[violation.store].clone();
    let other = violation.other.map(|n| stores[n].clone());
    ViolationDocument {
        rule: violation.rule.to_string(),
        store: store.store,
        name: store.name,
        other_store: other.as_ref().and_then(|other| other.store),
        other_name: other.map(|other| other.name),
        group,
        group_id: violation.group.0,
        index: violation.index.map(|index| index.0),
        term: violation.term.map(|term| term.0),
        what: violation.what.clone(),
    }
}

fn text(document: &Document) -> String {
    let checked = format!(
        "{} stores, {} groups, {} events and {} entries of their records",
        document.stores.len(),
        document.groups,
        document.events,
        document.entries
    );
    if document.violations.is_empty() {
        return format!("no violation in {checked}");
    }
    let rows = document.violations.iter().map(|v| {
        vec![
            v.rule.clone(),
            v.other_name.as_ref().map_or_else(|| v.name.clone(), |other| format!("{}, {other}", v.name)),
            v.group.clone().unwrap_or_else(|| Hex(v.group_id).to_string()),
            or_dash(v.index),
            or_dash(v.term),
            v.what.clone(),
        ]
    });
    let rows = table(&["rule", "store", "group", "index>", "term>", "what"], rows);
    format!("{rows}\n{} violations in {checked}", document.violations.len())
}
