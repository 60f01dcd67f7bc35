//! `pontoon keyspace restore` and `keyspace clone`.

use clap::Args;
use pontoon_archive::snapshot::Source;
use pontoon_archive::{KeyspaceSpec, RestoredKeyspace, RevisionBump, restore_keyspace};

use super::Global;
use super::backup::session;

/// Flags that protect clients which have seen later revisions than the snapshot's.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct Aging {
    /// Add N to the snapshot's revision; choose N larger than the number of revisions written since the snapshot
    #[arg(long, value_name = "N", default_value_t = 0)]
    bump_revision: u64,

    /// With --bump-revision, mark all earlier revisions as compacted, so that watchers that resume from one of them list the
    /// keys again
    #[arg(long)]
    mark_compacted: bool,
}

/// Creates a keyspace from a snapshot. See [`restore_keyspace`].
pub(super) async fn restore_from(
    wanted: &KeyspaceSpec,
    from: Source,
    Aging { bump_revision, mark_compacted }: Aging,
    import: Option<u64>,
    global: &Global,
) -> anyhow::Result<RestoredKeyspace> {
    let bump = RevisionBump { bump_revision, mark_compacted };
    Ok(restore_keyspace(&session(global)?, wanted, from, bump, import).await?)
}

/// Prints the result of a restore or a clone.
pub(super) fn print(restored: &RestoredKeyspace, global: &Global) -> anyhow::Result<()> {
    global.output.print(restored, |r| {
        let access = if r.closed { "closed" } else { "open" };
        let what = format!(
            "keyspace {} with id {} is restored, at revision {}, and {access}",
            r.keyspace, r.id, r.revision
        );
        match r.etcd_hash {
            Some(hash) => format!("{what}; etcd's hash of it is {hash}"),
            None => what,
        }
    })
}
