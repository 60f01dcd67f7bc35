//! The state of a standby's follower, and the choice of the pieces that a keyspace gets next.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use pontoon_bucket::Bucket;
use pontoon_cluster::change_restores;
use pontoon_kv::internal::{Departure, Ownership};
use pontoon_node::Node;
use pontoon_platform::time::Instant;
use pontoon_registry::{AUDIT_NAME, Registry, RestoreCommand, Standby};
use tokio::sync::watch;

use crate::format::catalogue::{Catalogue, Extras, SavedGroup};
use crate::format::envelope::Owner;
use crate::format::heartbeat::Heartbeat;
use crate::format::piece::{Kind, Piece};
use crate::reader::stored::Locations;
use crate::restore::keyspace::fingerprint;
use crate::session::Session;

/// The time for which a new keyspace's first full copy is awaited, before the indexes are searched for it. A piece that cannot
/// be applied counts as a gap after the same time.
pub(super) const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// A piece that has waited this long is not part of the usual lag.
const BACKLOG_AGE: Duration = Duration::from_secs(3);

/// The standby cluster, and the history that it follows.
pub(super) struct Cluster<'a> {
    pub(super) node: &'a Node,
    pub(super) registry: &'a watch::Receiver<Arc<Registry>>,
    pub(super) session: &'a Session,
    /// The primary's `--backup-to`, and the followed history in it.
    pub(super) root: &'a Bucket,
    pub(super) bucket: Bucket,
    /// The registry's record when the follower began. Only its history and its id stay current.
    pub(super) standby: Standby,
}

impl Cluster<'_> {
    pub(super) fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.registry.borrow())
    }

    /// The source that the registry records for the copy of the primary's group `id`.
    pub(super) fn source(&self, id: u64) -> u64 {
        fingerprint(&[self.standby.history.as_bytes(), &id.to_le_bytes()]) | RestoreCommand::STANDBY_SOURCE
    }

    pub(super) async fn change(&self, command: &RestoreCommand) -> anyhow::Result<()> {
        let reply = change_restores(self.node, command).await?;
        anyhow::ensure!(reply.is_done(), reply.error);
        Ok(())
    }
}

/// A piece that was found in the bucket, and is not applied yet.
#[derive(Clone, Debug)]
pub(super) struct Pending {
    pub(super) piece: Piece,
    pub(super) locations: Locations,
    pub(super) found: Instant,
}

/// The follower's knowledge of one group of the primary.
#[derive(Debug)]
pub(super) struct Followed {
    pub(super) known_since: Instant,
    pub(super) pending: Vec<Pending>,
    /// The last piece that was applied since the follower began, and the ownership state that it carried.
    pub(super) applied: Option<(Piece, Owner)>,
    /// The definition that the copy was last given.
    pub(super) defined: Option<SavedGroup>,
    /// The registry with which that definition was last compared.
    pub(super) compared: Weak<Registry>,
    /// The way in which the copy's definition differs, and the time at which it was last applied again for that.
    pub(super) difference: Option<(String, Instant)>,
    /// Whether the pieces from before the follower began were looked up.
    pub(super) is_located: bool,
    pub(super) is_busy: bool,
    /// The last failure, and its time.
    pub(super) trouble: Option<(String, Instant)>,
}

impl Default for Followed {
    fn default() -> Self {
        let (known_since, pending) = (Instant::now(), Vec::new());
        Self {
            known_since,
            pending,
            applied: None,
            defined: None,
            compared: Weak::new(),
            difference: None,
            is_located: false,
            is_busy: false,
            trouble: None,
        }
    }
}

impl Followed {
    /// Returns the pending pieces that can be applied, in order. A full copy is taken only if no incremental piece follows.
    pub(super) fn next_pieces(&self) -> Vec<Pending> {
        let mut sorted: Vec<_> = self.pending.iter().collect();
        sorted.sort_unstable_by_key(|pending| pending.piece.order());
        let (mut at, mut next) = (self.applied.map(|(piece, _)| piece.at), Vec::new());
        loop {
            for pending in sorted.iter().filter(|pending| pending.piece.kind != Kind::Whole) {
                if at.is_some_and(|at| pending.piece.at > at && pending.piece.follows(at)) {
                    at = Some(pending.piece.at);
                    next.push((*pending).clone());
                }
            }
            let full_copy = sorted.iter().rfind(|it| it.piece.kind == Kind::Whole && Some(it.piece.at) > at);
            let Some(full_copy) = full_copy else { return next };
            (at, next) = (Some(full_copy.piece.at), vec![(*full_copy).clone()]);
        }
    }

    /// Whether the copy lacks a piece that can be applied, or the definition `group`.
    pub(super) fn has_work(&self, group: &SavedGroup) -> bool {
        (self.applied.is_some() && self.defined.as_ref() != Some(group)) || !self.next_pieces().is_empty()
    }

    /// Whether the backup has no piece of the keyspace.
    pub(super) fn has_nothing(&self) -> bool {
        self.is_located && self.applied.is_none() && self.pending.is_empty() && self.trouble.is_none()
    }

    /// Whether the copy lacks more than the latest pieces.
    pub(super) fn has_backlog(&self) -> bool {
        let Some((applied, _)) = self.applied else { return true };
        self.pending
            .iter()
            .any(|pending| pending.piece.at > applied.at && pending.found.elapsed() >= BACKLOG_AGE)
    }

    /// Returns the reason why the copy cannot catch up with the backup, so that a forced promotion would lose more than the
    /// last writes.
    pub(super) fn loss(&self) -> Option<String> {
        if !self.has_backlog() {
            return None;
        }
        let what = match self.applied {
            Some((piece, _)) => format!("its copy is stuck at revision {}", piece.revision),
            None => "its copy is not loaded".to_owned(),
        };
        match &self.trouble {
            Some((why, _)) => Some(format!("{what}: {why}")),
            None if self.pending.is_empty() && !self.is_located => {
                Some("the standby has not found its data in the backup yet".to_owned())
            }
            None if self.pending.is_empty() => Some(
                "the backup has nothing of it; the primary has just got it, or a restore or a move into it is unfinished"
                    .to_owned(),
            ),
            None => self.next_pieces().is_empty().then(|| format!("{what}: the backup has a gap")),
        }
    }

    /// The keyspace's ownership state at the primary, as of the last applied piece.
    pub(super) fn ownership(&self) -> Option<Ownership> {
        self.applied.map(|(_, owner)| owner.ownership())
    }

    /// Whether the keyspace is moving to or from the primary, or has moved away, so that a third cluster may serve it.
    pub(super) fn has_moved(&self) -> bool {
        matches!(
            self.ownership(),
            Some(Ownership::Incoming(_) | Ownership::Left(Departure::Moving | Departure::Moved))
        )
    }
}

/// Everything that the follower knows of the primary.
#[derive(Debug, Default)]
pub(super) struct Primary {
    /// The newest catalogue, and its time.
    pub(super) catalogue: Option<(u64, Catalogue, Extras)>,
    /// A heartbeat that was read before `catalogue`.
    pub(super) heartbeat: Option<Heartbeat>,
    /// Whether that heartbeat was recent when it was read.
    pub(super) is_alive: bool,
    /// The number of checks that were published.
    pub(super) checks: u64,
    /// The time up to which the follower has found all of the primary's writes, by the primary's clock.
    pub(super) found_until_ms: Option<u64>,
    /// The greatest group id in the first catalogue. Groups with greater ids were created while the follower ran.
    pub(super) last_initial_id: u64,
    /// The deleted keyspaces whose copies are still being loaded, under the names of those copies.
    pub(super) draining: Vec<SavedGroup>,
    /// The groups whose copies wait for another one to be deleted or undeleted.
    pub(super) blocked: BTreeSet<u64>,
    /// The groups, by their ids at the primary.
    pub(super) groups: BTreeMap<u64, Followed>,
    /// The reason why the operators could not be copied.
    pub(super) operators_trouble: Option<String>,
    /// The history of a cluster that has replaced the primary.
    pub(super) successor: Option<String>,
    /// The reasons why keyspaces are not ready for a planned promotion, by name; `None` before the first check. The empty name
    /// stands for all keyspaces.
    pub(super) not_ready: Option<BTreeMap<String, String>>,
    /// The names of the incoming keyspaces, for which a promotion of all keyspaces does not wait.
    pub(super) incoming: Vec<String>,
}

impl Primary {
    /// Calls `visit` for each keyspace of the catalogue that is not promoted.
    pub(super) fn each_live(
        &mut self,
        registry: &Registry,
        mut visit: impl FnMut(&SavedGroup, &mut Followed),
    ) {
        let is_promoted =
            |group: &SavedGroup| registry.standby().is_some_and(|it| it.promoted.contains_key(&group.name));
        let groups = self.catalogue.iter().flat_map(|(_, catalogue, _)| &catalogue.groups);
        for group in groups.filter(|group| is_followed(group) && !is_promoted(group)) {
            visit(group, self.groups.entry(group.id).or_default());
        }
    }

    /// Calls `visit` for each keyspace whose copy takes pieces.
    pub(super) fn each_followed(
        &mut self,
        registry: &Registry,
        mut visit: impl FnMut(&SavedGroup, &mut Followed),
    ) {
        self.each_live(registry, &mut visit);
        for group in &self.draining {
            visit(group, self.groups.entry(group.id).or_default());
        }
    }

    /// Whether this cluster could serve a keyspace, or all keyspaces if `name` is empty.
    pub(super) fn is_ready(&self, name: &str) -> bool {
        let applies = |other: &String| {
            (name.is_empty() && !self.incoming.contains(other)) || other.is_empty() || other == name
        };
        self.not_ready.as_ref().is_some_and(|reasons| !reasons.keys().any(applies))
    }
}

/// Whether a standby keeps a copy of a group. Logs and the audit log are restored at the promotion instead.
pub(super) fn is_followed(group: &SavedGroup) -> bool {
    !group.is_log && group.name != AUDIT_NAME
}

#[cfg(test)]
mod tests {
    use super::Kind::{Changes, Complete, Whole};
    use super::*;
    use crate::format::piece::tests::piece;

    fn next(applied: Option<u64>, pending: &[(Kind, u64, u64)]) -> Vec<(Kind, u64)> {
        let found = |&(kind, after, at): &(Kind, u64, u64)| Pending {
            piece: piece(kind, after, at),
            locations: Locations::default(),
            found: Instant::now(),
        };
        let applied = applied.map(|at| (piece(Whole, 0, at), Owner::default()));
        let followed =
            Followed { applied, pending: pending.iter().map(found).collect(), ..Followed::default() };
        followed.next_pieces().iter().map(|it| (it.piece.kind, it.piece.at.index)).collect()
    }

    #[test]
    fn only_a_copy_that_cannot_catch_up_counts_as_a_loss() {
        let followed = |after, trouble: Option<&str>| Followed {
            applied: Some((piece(Whole, 0, 10), Owner::default())),
            pending: vec![Pending {
                piece: piece(Changes, after, 30),
                locations: Locations::default(),
                found: Instant::now().checked_sub(BACKLOG_AGE).expect("the clock is past that"),
            }],
            trouble: trouble.map(|why| (why.to_owned(), Instant::now())),
            ..Followed::default()
        };
        assert_eq!(followed(10, None).loss(), None);
        assert!(followed(10, Some("too large")).loss().is_some_and(|why| why.contains("too large")));
        assert!(followed(20, None).loss().is_some_and(|why| why.contains("gap")));
        assert_eq!(Followed { pending: Vec::new(), ..followed(10, Some("an alias")) }.loss(), None);
        assert!(
            Followed { is_located: true, ..Followed::default() }
                .loss()
                .is_some_and(|why| why.contains("nothing"))
        );
    }

    #[test]
    fn a_gap_is_never_skipped_and_only_a_gap_needs_a_full_copy() {
        assert_eq!(next(None, &[(Changes, 10, 20)]), []);
        assert_eq!(next(Some(10), &[(Complete, 20, 30)]), []);
        assert_eq!(next(Some(10), &[(Whole, 0, 20), (Changes, 10, 20)]), [(Changes, 20)]);
        assert_eq!(
            next(Some(10), &[(Changes, 30, 40), (Whole, 0, 30), (Changes, 10, 20)]),
            [(Whole, 30), (Changes, 40)]
        );
        assert_eq!(next(Some(20), &[(Changes, 27, 30), (Complete, 10, 27)]), [(Complete, 27), (Changes, 30)]);
    }
}
