//! The flags that `restore` and `keyspace restore` share.

use clap::Args;
use pontoon_archive::{RestoreMode, RevisionBump};

/// The flags of a [`RestoreMode`].
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct ModeArgs {
    /// Add N to each restored revision, so that none is reused; 0 keeps the revisions and the history, unless the name has had
    /// a higher revision [default: over a billion, with --mark-compacted; under an unused name, 0 for a copy and for etcd's files]
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,

    /// Mark all earlier revisions as compacted, so that watchers that resume from one of them list the keys again; `restore`
    /// does so with any --bump-revision above 0
    #[arg(long)]
    mark_compacted: bool,

    /// Let a copy under another name accept the original's client certificates and CAs
    #[arg(long)]
    with_credentials: bool,

    /// Restore one keyspace of a backup without its shards
    #[arg(long)]
    without_shards: bool,

    /// Check the backup and the cluster, show what would be restored, and change nothing
    #[arg(long)]
    dry_run: bool,

    /// Continue although keyspaces are left out, or another cluster may serve them; without it, a script stops in those cases
    #[arg(long)]
    pub(super) yes: bool,
}

impl ModeArgs {
    /// `always_compacts` implies `--mark-compacted` for a bump above 0.
    pub(super) fn mode(self, always_compacts: bool) -> RestoreMode {
        let mut mode = RestoreMode::default();
        (mode.dry_run, mode.with_credentials) = (self.dry_run, self.with_credentials);
        mode.without_shards = self.without_shards;
        let bump_revision =
            self.bump_revision.or_else(|| self.mark_compacted.then_some(RevisionBump::SAFE.bump_revision));
        mode.bump = bump_revision.map(|bump_revision| RevisionBump {
            bump_revision,
            mark_compacted: self.mark_compacted || (always_compacts && bump_revision > 0),
        });
        mode
    }
}
