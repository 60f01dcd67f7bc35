//! The registry's records of disaster recovery: the source of each restored keyspace, and the cluster's state as a standby.
//!
//! [`RestoreCommand`] changes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use pontoon_proto::v1::KeyspaceCertificate;
use prost::Message as _;

use super::operators::Operators;
use super::pages::Pages;

/// The key in [`Standby::requests`] that stands for all keyspaces.
const ALL: &str = "";

/// A request to promote keyspaces of a standby.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
#[non_exhaustive]
pub struct Promotion {
    /// The id of the fence that stops the primary. A later request has a greater one.
    #[prost(uint64, tag = "1")]
    pub fence: u64,
    /// Whether the promotion proceeds without the primary's confirmation.
    #[prost(bool, tag = "2")]
    pub force: bool,
}

/// A keyspace that no longer follows the primary.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
#[non_exhaustive]
pub struct Promoted {
    /// The id of the fence that stops the primary's keyspace.
    #[prost(uint64, tag = "1")]
    pub fence: u64,
    /// Whether the primary has confirmed that the backup has its last write.
    #[prost(bool, tag = "2")]
    pub is_lossless: bool,
    /// Whether the keyspace serves clients.
    #[prost(bool, tag = "3")]
    pub is_open: bool,
}

/// The state of a cluster that follows another cluster's continuous backup.
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[non_exhaustive]
pub struct Standby {
    /// The name of the history that the cluster follows.
    #[prost(string, tag = "1")]
    pub history: String,
    /// A random id that distinguishes this standby from others of the same primary.
    #[prost(fixed64, tag = "2")]
    pub id: u64,
    /// The requested promotions by keyspace name. The empty name stands for all keyspaces.
    #[prost(btree_map = "string, message", tag = "3")]
    pub requests: BTreeMap<String, Promotion>,
    /// The promoted keyspaces, by name.
    #[prost(btree_map = "string, message", tag = "4")]
    pub promoted: BTreeMap<String, Promoted>,
    /// Whether everything is promoted, so that the cluster follows nothing any more.
    #[prost(bool, tag = "5")]
    pub is_complete: bool,
    /// The id of the latest fence.
    #[prost(uint64, tag = "6")]
    pub(super) last_fence: u64,
    /// The operators and tokens that were copied from the primary, as they were then.
    #[prost(message, optional, tag = "7")]
    pub(super) mirrored: Option<Operators>,
    /// The sources of the copies whose originals a move has fenced, in ascending order. A third cluster may serve those.
    #[prost(fixed64, repeated, tag = "8")]
    pub moved: Vec<u64>,
    /// The logs and operators that the promotion could not restore, each with the reason.
    #[prost(string, repeated, tag = "9")]
    pub omitted: Vec<String>,
}

impl Standby {
    /// The request to promote all keyspaces, if there is one.
    #[must_use]
    pub fn request_for_all(&self) -> Option<Promotion> {
        self.requests.get(ALL).copied()
    }

    /// Whether a request has not taken full effect yet.
    #[must_use]
    pub fn is_promoting(&self) -> bool {
        !self.is_complete && self.requests.keys().any(|name| !self.promoted.contains_key(name))
    }

    /// The request that applies to a keyspace. It is forced if the keyspace's own request or the one for all is.
    #[must_use]
    pub fn request(&self, name: &str) -> Option<Promotion> {
        let all = self.request_for_all();
        let own = self.requests.get(name).copied().or(all)?;
        Some(Promotion { force: own.force || all.is_some_and(|all| all.force), ..own })
    }

    pub(super) fn apply(&mut self, step: Step) {
        match step {
            Step::Promote(Promote { mut names, force, at_ms }) => {
                self.last_fence = at_ms.max(self.last_fence + 1);
                if names.is_empty() {
                    names.push(ALL.to_owned());
                }
                for name in names {
                    // A repeated request keeps its fence, which the primary may have confirmed already.
                    let fence = self.request(&name).map_or(self.last_fence, |known| known.fence);
                    self.requests.entry(name).or_insert(Promotion { fence, force }).force |= force;
                }
            }
            Step::Cancel(()) if !self.is_complete => self.requests.clear(),
            Step::Detach(Detach { keyspaces }) => {
                for (name, promoted) in keyspaces {
                    // The request may have been cancelled, so that the primary serves the keyspace again.
                    let stands =
                        |it: Promotion| it.fence == promoted.fence && (it.force || promoted.is_lossless);
                    if self.request(&name).is_some_and(stands) {
                        self.promoted.entry(name).or_insert(promoted);
                    }
                }
            }
            Step::Opened(Promote { names, .. }) => {
                for name in names {
                    self.promoted.entry(name).and_modify(|promoted| promoted.is_open = true);
                }
            }
            Step::Moved(Moved { sources }) => self.moved = sources,
            Step::Complete(Promote { names, .. }) if self.request_for_all().is_some() => {
                (self.is_complete, self.omitted) = (true, names);
            }
            _ => {}
        }
    }
}

/// The in-memory records. Clones share their memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Restores {
    /// The sources of announced restores, by the name of a keyspace that does not exist yet.
    pub(super) expected: BTreeMap<String, u64>,
    /// The sources of restored keyspaces, by group id.
    pub(super) sources: Pages<u64, u64>,
    pub(super) standby: Option<Arc<Standby>>,
}

/// The protobuf form of [`Restores`].
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredRestores {
    #[prost(btree_map = "string, fixed64", tag = "1")]
    expected: BTreeMap<String, u64>,
    #[prost(btree_map = "uint64, fixed64", tag = "2")]
    sources: BTreeMap<u64, u64>,
    #[prost(message, optional, tag = "3")]
    standby: Option<Standby>,
}

impl Restores {
    /// Passes an announced restore on to the group that was just created under its name.
    pub(super) fn created(&mut self, name: &str, group: u64) {
        if let Some(source) = self.expected.remove(name) {
            self.sources.insert(group, source);
        }
    }

    pub(super) fn removed(&mut self, group: u64) {
        self.sources.remove(&group);
    }

    pub(super) fn to_stored(&self) -> Option<StoredRestores> {
        (*self != Self::default()).then(|| StoredRestores {
            expected: self.expected.clone(),
            sources: self.sources.iter().map(|(group, source)| (*group, *source)).collect(),
            standby: self.standby.as_deref().cloned(),
        })
    }

    pub(super) fn from_stored(stored: Option<StoredRestores>) -> Self {
        let StoredRestores { expected, sources, standby } = stored.unwrap_or_default();
        let mut restores = Self { expected, standby: standby.map(Arc::new), ..Self::default() };
        for (group, source) in sources {
            restores.sources.insert(group, source);
        }
        restores
    }
}

/// A command that changes the records of disaster recovery. Each is safe to retry.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RestoreCommand {
    /// The tags continue those of [`MetaCommand`](super::MetaCommand), which shares the log.
    #[prost(oneof = "Step", tags = "70, 71, 72, 73, 74, 75, 76, 77, 78, 79")]
    pub(super) step: Option<Step>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Step {
    #[prost(message, tag = "70")]
    Expect(NamedId),
    #[prost(message, tag = "71")]
    Revoke(Revoke),
    #[prost(message, tag = "72")]
    Follow(NamedId),
    #[prost(message, tag = "73")]
    Promote(Promote),
    #[prost(message, tag = "74")]
    Cancel(()),
    #[prost(message, tag = "75")]
    Detach(Detach),
    #[prost(message, tag = "76")]
    Opened(Promote),
    #[prost(message, tag = "77")]
    Complete(Promote),
    #[prost(message, tag = "78")]
    Mirror(Mirror),
    #[prost(message, tag = "79")]
    Moved(Moved),
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Moved {
    #[prost(fixed64, repeated, tag = "1")]
    sources: Vec<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Mirror {
    #[prost(message, required, tag = "1")]
    pub(super) operators: Operators,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct NamedId {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(fixed64, tag = "2")]
    pub(super) id: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Revoke {
    #[prost(message, repeated, tag = "1")]
    pub(super) certificates: Vec<KeyspaceCertificate>,
    /// Ignored before the cluster version 0.5, as a store of release 0.4 does.
    #[prost(fixed64, repeated, tag = "220")]
    pub(super) removed_access: Vec<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Promote {
    #[prost(string, repeated, tag = "1")]
    names: Vec<String>,
    #[prost(bool, tag = "2")]
    force: bool,
    #[prost(uint64, tag = "3")]
    at_ms: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Detach {
    #[prost(btree_map = "string, message", tag = "1")]
    keyspaces: BTreeMap<String, Promoted>,
}

impl RestoreCommand {
    /// The bit that is set in the source of a keyspace that a standby loads, and clear in that of a restore.
    pub const STANDBY_SOURCE: u64 = 1 << 63;

    fn new(step: Step) -> Self {
        Self { step: Some(step) }
    }

    /// Records the source of the keyspace `name`, or of the next one that is created under that name. 0 removes the record.
    #[must_use]
    pub fn expect(name: &str, source: u64) -> Self {
        Self::new(Step::Expect(NamedId { name: name.to_owned(), id: source }))
    }

    /// Revokes certificates in all present and future keyspaces, and remembers another cluster's
    /// [`Operators::removed`].
    #[must_use]
    pub fn revoke(certificates: Vec<KeyspaceCertificate>, removed_access: Vec<u64>) -> Self {
        Self::new(Step::Revoke(Revoke { certificates, removed_access }))
    }

    /// Makes the cluster a standby with the random id `id`, unless it is one.
    #[must_use]
    pub fn follow(history: &str, id: u64) -> Self {
        Self::new(Step::Follow(NamedId { name: history.to_owned(), id }))
    }

    /// Requests the promotion of these keyspaces, or of all if none is named.
    #[must_use]
    pub fn promote(names: Vec<String>, force: bool, at_ms: u64) -> Self {
        Self::new(Step::Promote(Promote { names, force, at_ms }))
    }

    /// Withdraws all requests for promotion. Keyspaces that are promoted stay so.
    #[must_use]
    pub fn cancel() -> Self {
        Self::new(Step::Cancel(()))
    }

    /// Promotes keyspaces whose request still stands. Each comes with the request's fence, and with whether the primary has
    /// confirmed that fence.
    #[must_use]
    pub fn detach(keyspaces: impl IntoIterator<Item = (String, u64, bool)>) -> Self {
        let record = |(name, fence, is_lossless)| (name, Promoted { fence, is_lossless, is_open: false });
        Self::new(Step::Detach(Detach { keyspaces: keyspaces.into_iter().map(record).collect() }))
    }

    /// Records that these promoted keyspaces serve clients.
    #[must_use]
    pub fn opened(names: Vec<String>) -> Self {
        Self::new(Step::Opened(Promote { names, ..Promote::default() }))
    }

    /// Applies the changes that the primary has made to its operators. Owners must have this cluster's group ids. The
    /// command needs the cluster version 0.3.
    #[must_use]
    pub fn mirror(operators: Operators) -> Self {
        Self::new(Step::Mirror(Mirror { operators }))
    }

    /// Replaces [`Standby::moved`]. The command needs the cluster version 0.3.
    #[must_use]
    pub fn moved(sources: BTreeSet<u64>) -> Self {
        Self::new(Step::Moved(Moved { sources: sources.into_iter().collect() }))
    }

    /// Ends the cluster's time as a standby.
    #[must_use]
    pub fn complete() -> Self {
        Self::complete_without(Vec::new())
    }

    /// Like [`Self::complete`], and records [`Standby::omitted`]. Unless that is empty, it needs the cluster version 0.4.
    #[must_use]
    pub fn complete_without(omitted: Vec<String>) -> Self {
        Self::new(Step::Complete(Promote { names: omitted, ..Promote::default() }))
    }

    /// Encodes the command for the log.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}
