//! Keyspaces that may be shards, and are not handled with their parents.

use pontoon_proto::v1::{HealthResponse, ShardProblem, ShardProblemKind};

use super::facts::listed;
use super::{Problem, Severity};

pub(super) fn diagnose(health: &HealthResponse, problems: &mut Vec<Problem>) {
    for kind in [ShardProblemKind::Shared, ShardProblemKind::Orphaned, ShardProblemKind::Unconfirmed] {
        let found: Vec<_> = health.shard_problems.iter().filter(|problem| problem.kind() == kind).collect();
        let Some(ShardProblem { keyspace, parent, .. }) = found.first() else { continue };
        let names: Vec<_> = found.iter().map(|problem| problem.keyspace.clone()).collect();
        let adopt = format!("`pontoon keyspace set {keyspace} --shard-of {parent}`");
        let (name, severity, what, next) = match kind {
            ShardProblemKind::Shared => (
                "shard-shared",
                Severity::Risk,
                "two tenants may have access to the same keyspace",
                format!(
                    "compare `pontoon keyspace certificates list {keyspace}` with that of {parent}; if {keyspace} is its shard, \
                     revoke the other certificates and run {adopt}; otherwise give {parent} a new certificate, and revoke the \
                     shared one"
                ),
            ),
            ShardProblemKind::Orphaned => (
                "shard-orphaned",
                Severity::Note,
                "shards are left without their parent",
                format!("delete {keyspace}, or undelete or restore {parent}"),
            ),
            ShardProblemKind::Unconfirmed => (
                "shard-unconfirmed",
                Severity::Note,
                "restored keyspaces share a certificate with another keyspace, and are not handled as its shards",
                format!("if {keyspace} is a shard, run {adopt}; a copy needs no action"),
            ),
        };
        problems.push(Problem::new(name, severity, format!("{what}: {}", listed(&names)), next).of(names));
    }
}
