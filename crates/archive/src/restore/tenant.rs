//! Copies one tenant: a keyspace with its shards. Every restore of a single keyspace and every clone goes through [`TenantCopy`].
//!
//! The parent's data is read first and loaded last. So a damaged source changes nothing, the parent's existence shows that the
//! tenant is complete, and a repeated command keeps the shards that an interrupted one has finished. Each keyspace is read back.

use std::io::Write as _;

use anyhow::Context as _;
use pontoon_kv::internal::Ownership;
use pontoon_node::internal::DriverStep;
use pontoon_proto::v1::{KeyspaceCertificate, NewKeyspace};

use super::keyspace::{Attempt, RestoredKeyspace, RevisionBump, fingerprint};
use super::load::{Load, Outcome};
use super::{RestoreMode, revocations, safe_bump, shards};
use crate::SavedGroup;
use crate::reader::selection::{Data, Selection};
use crate::session::Session;
use crate::snapshot::definition::{KeyspaceSpec, Overrides};
use crate::snapshot::download::SnapshotStream;
use crate::snapshot::{Scratch, Source};

/// The source of one keyspace.
pub(super) enum Origin<'a> {
    Backup(&'a SavedGroup, &'a Data),
    /// A file, with the definition and the default change of the revision that go with it.
    File(Box<(Source, NewKeyspace, RevisionBump)>),
    /// The live keyspace of this name.
    Live(&'a str),
}

/// One keyspace of a tenant.
pub(super) struct Member<'a> {
    /// The copy's name.
    pub(super) name: String,
    pub(super) origin: Origin<'a>,
    /// The id of the origin, by which a repeated [`TenantCopy::create`] recognises a shard without reading its data again.
    pub(super) source: u64,
}

impl<'a> Member<'a> {
    pub(super) fn parent(name: &str, origin: Origin<'a>) -> Self {
        Self { name: name.to_owned(), origin, source: Attempt::NO_SOURCE }
    }

    /// Returns the parent and the shards of a backup's selection for one keyspace, which is restored as `name`.
    pub(super) fn of_backup(backup: &'a Selection, name: &str) -> anyhow::Result<(Self, Vec<Self>)> {
        let ((parent, data), shards) =
            backup.groups.split_first().context("the backup has no such keyspace")?;
        let shard = |(shard, data): &'a (SavedGroup, Data)| {
            let (id, revision) = (shard.id.to_le_bytes(), data.position().0.to_le_bytes());
            let source = fingerprint(&[backup.cluster.as_bytes(), &id, &revision]);
            Ok(Self {
                name: shards::renamed(&shard.name, name)?,
                origin: Origin::Backup(shard, data),
                source,
            })
        };
        Ok((
            Self::parent(name, Origin::Backup(parent, data)),
            shards.iter().map(shard).collect::<anyhow::Result<_>>()?,
        ))
    }
}

/// A member whose data is verified and ready to be loaded.
struct Opened {
    wanted: KeyspaceSpec,
    /// The saved definition, under the copy's name.
    saved: NewKeyspace,
    attempt: Attempt,
    data: Source,
    /// The temporary file that holds `data`.
    file: Option<Scratch>,
}

/// The choices for the copy of one tenant.
pub(super) struct TenantCopy<'a> {
    pub(super) session: &'a Session,
    pub(super) mode: RestoreMode,
    /// Changes to the parent's definition. Shards keep their own limits.
    pub(super) overrides: Overrides,
    /// `NAME:PASSWORD`, for a caller that is not an admin.
    pub(super) user: Option<&'a str>,
    /// The revocations of the source's cluster that the definitions do not list.
    pub(super) revoked: &'a [KeyspaceCertificate],
    /// Whether an existing keyspace with the saved data counts as the copy (`load.rs`). Otherwise the name must be unused.
    pub(super) accepts_existing: bool,
}

impl<'a> TenantCopy<'a> {
    pub(super) fn new(session: &'a Session, mode: RestoreMode, overrides: Overrides) -> Self {
        Self { session, mode, overrides, user: None, revoked: &[], accepts_existing: false }
    }

    /// Creates a tenant under an unused name.
    pub(super) async fn create(
        &self,
        parent: Member<'_>,
        shards: Vec<Member<'_>>,
    ) -> anyhow::Result<RestoredKeyspace> {
        let names = shards.iter().map(|shard| shard.name.clone()).collect();
        match self.run(parent, shards).await?.swap_remove(0) {
            (_, Outcome::Loaded(restored)) => Ok(RestoredKeyspace { shards: names, ..restored }),
            (name, _) => anyhow::bail!("{name:?} exists already; choose another name"),
        }
    }

    /// Returns the name and the outcome of the parent, and then those of the shards.
    pub(super) async fn run(
        &self,
        parent: Member<'_>,
        shards: Vec<Member<'_>>,
    ) -> anyhow::Result<Vec<(String, Outcome)>> {
        let (session, name) = (self.session, parent.name.clone());
        let names: Vec<_> = shards.iter().map(|shard| shard.name.clone()).collect();
        let exists = session.connect().await?.look(&name).await?.as_ref().is_some_and(shards::is_used);
        anyhow::ensure!(self.accepts_existing || !exists, "{name:?} exists already; choose another name");
        let parent = Box::pin(self.open(parent, None)).await?;
        Box::pin(shards::check_names(session, &parent.wanted.definition, &names)).await?;
        let (parent, shards) = (Box::pin(self.load(parent)), Box::pin(self.load_shards(shards, &name)));
        // An existing parent may be another tenant's, so it gets no shard before it has passed the comparison.
        let (parent, shards) = if exists {
            (parent.await?, shards.await?)
        } else {
            let shards = shards.await?;
            (parent.await?, shards)
        };
        if !self.mode.dry_run {
            shards::check_recorded(session, &name, &names).await?;
        }
        Ok([(name, parent)].into_iter().chain(names.into_iter().zip(shards)).collect())
    }

    async fn load_shards(&self, shards: Vec<Member<'_>>, parent: &str) -> anyhow::Result<Vec<Outcome>> {
        let mut outcomes = Vec::new();
        for shard in shards {
            let context = format!("the shard {} (--without-shards leaves it out)", shard.name);
            let found =
                self.session.connect().await?.look(&shard.name).await?.filter(|_| !self.accepts_existing);
            let is_done =
                found.is_some_and(|it| it.source == shard.source && !Ownership::of(&it).is_incoming());
            let load = async { self.load(self.open(shard, Some(parent)).await?).await };
            outcomes.push(if is_done { Outcome::LoadedEarlier } else { load.await.context(context)? });
        }
        Ok(outcomes)
    }

    /// Reads a member's data, and decides on the copy's definition. `parent` is the parent of a shard.
    async fn open(&self, member: Member<'_>, parent: Option<&str>) -> anyhow::Result<Opened> {
        let (session, Member { name, origin, source }) = (self.session, member);
        let is_file = matches!(origin, Origin::File(_));
        let (file, (data, saved, replacing)) = match origin {
            Origin::Backup(group, data) => {
                let file = data.copy_to(group, Scratch::new()?).await?;
                let opened = (data.source(&file)?, group.definition(), safe_bump(data));
                (Some(file), opened)
            }
            Origin::File(opened) => (None, *opened),
            Origin::Live(original) => {
                let (file, data) = self.download(original).await?;
                let mut saved = data.definition().unwrap_or_default();
                saved.certificates.retain(|certificate| certificate.revoked);
                (Some(file), (data, saved, RevisionBump::default()))
            }
        };
        let overrides =
            Overrides { limits: self.overrides.limits.filter(|_| parent.is_none()), ..self.overrides };
        let (mut wanted, attempt) =
            self.mode.resolve((&name, parent), saved.clone(), &overrides, replacing, session);
        if is_file {
            revocations::spare_listed(session, &mut wanted.definition).await?;
        }
        Ok(Opened {
            wanted,
            saved: NewKeyspace { name, ..saved },
            attempt: Attempt { source, ..attempt },
            data,
            file,
        })
    }

    /// Saves a live keyspace to a temporary file, and opens that.
    async fn download(&self, name: &str) -> anyhow::Result<(Scratch, Source)> {
        let mut file = Scratch::new()?;
        let download = SnapshotStream::as_cluster(name, self.user, self.session).await?;
        if download.departure().await.is_some() {
            self.session.note(&format!("warning: {name} is fenced here, so its clone lacks any writes that another cluster has taken since"));
        }
        download.write(async |bytes, _| file.write_all(&bytes).with_context(Scratch::trouble)).await?;
        let source = Source::open(file.path(), true)?;
        Ok((file, source))
    }

    async fn load(&self, opened: Opened) -> anyhow::Result<Outcome> {
        let (session, dry_run) = (self.session, self.mode.dry_run);
        let Opened { wanted, saved, attempt, data, file: _file } = opened;
        let (verb, target) =
            (if dry_run { "would restore" } else { "restoring" }, session.describe_target().await?);
        session.note(&format!(
            "{verb} revision {} as the keyspace {} of {target}",
            data.revision(),
            saved.name
        ));
        // The copy ends at the first keyspace that is refused, so each one brings its own revocations.
        if !dry_run {
            Box::pin(revocations::carry(session, self.revoked.to_vec(), std::slice::from_ref(&saved)))
                .await?;
        }
        let load = Load { wanted: &wanted, attempt, user: self.user, dry_run, session };
        let loaded =
            async { if self.accepts_existing { load.reach(data).await } else { load.create(data).await } };
        session.failures.around_async(DriverStep::RestoreGroup, Box::pin(loaded)).await
    }
}
