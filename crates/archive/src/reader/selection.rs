//! Selects a restore point in a backup of any format. Restores and rewinds see every format as a [`Selection`].

use std::collections::HashMap;
use std::io::Write;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::{StreamExt as _, stream};
use pontoon_bucket::Bucket;
use pontoon_common::{UsageError, one_line};
use pontoon_kv::internal::Ownership;
use pontoon_proto::v1::KeyspaceCertificate;
use pontoon_registry::internal::is_saved_shard;
use pontoon_registry::{AUDIT_NAME, DEFAULT_GROUP, Operators};

use super::download::newest_revisions;
use super::restore_point::gap_message;
use crate::compat::manifest::{FileEntry, Manifest};
use crate::error::unusable;
use crate::format::envelope::Owner;
use crate::format::keys;
use crate::snapshot::{Scratch, Source};
use crate::{
    AssemblyError, Catalogue, Download, History, PlanError, RestorePoint, SavedGroup, Until, assemble,
    format_time, histories, now_ms, survey,
};

/// The number of groups whose objects are listed concurrently.
pub(crate) const CONCURRENT_LISTINGS: usize = 32;

/// The part of a backup to select.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Query<'a> {
    pub(crate) until: Until,
    /// The history (one cluster's continuous backup, or one one-off backup) to read. May be omitted if the
    /// location has only one.
    pub(crate) history: Option<&'a str>,
    /// `None` selects all keyspaces and logs.
    pub(crate) keyspace: Option<&'a str>,
    /// Whether `keyspace` may be the name of a log.
    pub(crate) may_name_log: bool,
    /// Whether the shards of `keyspace` are selected too.
    pub(crate) with_shards: bool,
    /// The data-directory ids of the caller's cluster, by which its own history is recognised.
    pub(crate) own: &'a [u64],
    /// Whether the cluster's own history is the default. Otherwise it is the one that is least likely meant.
    pub(crate) prefers_own: bool,
    /// Whether the caller is a standby, which has a flag of its own for the history.
    pub(crate) is_standby: bool,
}

/// The definitions, the operators and the location of each group's data at one restore point.
#[derive(Default)]
pub(crate) struct Selection {
    /// The id of the saved cluster.
    pub(crate) cluster: String,
    /// The name of the selected history; `None` for a one-off backup of an earlier release, which has a
    /// [`Manifest`] instead.
    pub(crate) history: Option<String>,
    pub(crate) operators: Option<Operators>,
    /// The operators in the backup's last catalogue.
    pub(crate) newest_operators: Option<Operators>,
    pub(crate) groups: Vec<(SavedGroup, Data)>,
    /// The names of the groups that existed at the restore point, but had not been uploaded.
    pub(crate) empty: Vec<String>,
    /// The groups that cannot be restored to the restore point, each with the reason.
    pub(crate) failed: Vec<(SavedGroup, String)>,
    /// The revoked certificates that the selected definitions may not list.
    pub(crate) revoked: Vec<KeyspaceCertificate>,
    /// Whether the caller's cluster has written the selected history.
    pub(crate) is_own: bool,
    /// Whether the backup has a single restore point.
    pub(crate) is_one_off: bool,
    /// Lines to show to the user.
    pub(crate) warnings: Vec<String>,
}

/// The location of one group's data in a backup.
pub(crate) enum Data {
    /// The backup's directory, and the full and incremental backups in it that make up the restore point.
    Pieces(Bucket, RestorePoint),
    /// A file in a one-off backup of an earlier release (one with a [`Manifest`]), and the time at which that
    /// backup completed.
    File(Bucket, FileEntry, String),
}

impl Data {
    /// Returns the revision that this data restores (for a log, the index of its last entry), and a time by
    /// which that was committed, in RFC 3339.
    pub(crate) fn position(&self) -> (i64, String) {
        match self {
            Self::Pieces(_, point) => (point.plan.revision, format_time(point.at_ms)),
            Self::File(_, entry, at) => (entry.last.cast_signed(), at.clone()),
        }
    }

    /// The size of the data in the backup, which may be compressed.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Pieces(_, point) => point.plan.pieces.iter().map(|(_, bytes)| bytes).sum(),
            Self::File(_, entry, _) => entry.bytes,
        }
    }

    /// The highest revision that a restore to a time may wrongly omit, because its commit time was not
    /// recorded. See [`RestorePoint::uncertain_until`].
    pub(crate) fn uncertain_until(&self) -> Option<i64> {
        match self {
            Self::Pieces(_, point) => point.uncertain_until,
            Self::File(..) => None,
        }
    }

    /// The time by which the state was committed, in milliseconds since 1970.
    pub(crate) fn at_ms(&self) -> u64 {
        match self {
            Self::Pieces(_, point) => point.at_ms,
            Self::File(.., at) => {
                let since =
                    humantime::parse_rfc3339(at).ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
                since.map_or(0, |since| since.as_millis() as u64)
            }
        }
    }

    /// The number of revisions that keyspaces of this name have reached after this state, as far as the backup shows. A restore
    /// or a recovery may have raised them by far more than their writes.
    pub(crate) fn later_revisions(&self) -> i64 {
        match self {
            Self::Pieces(_, point) => point.newest_revision - point.plan.revision,
            Self::File(..) => 0,
        }
    }

    /// The group's ownership state at this point. A piece that cannot be read counts as serving, and fails the restore later.
    pub(crate) async fn ownership(&self, group: &SavedGroup) -> Ownership {
        self.owner(group).await.ownership()
    }

    /// Like [`Self::ownership`], with the id of the fence.
    pub(crate) async fn owner(&self, group: &SavedGroup) -> Owner {
        let Self::Pieces(bucket, RestorePoint { plan, locations, .. }) = self else {
            return Owner::default();
        };
        let Some((piece, _)) = plan.pieces.last() else { return Owner::default() };
        locations.header(bucket, group.id, piece).await.ok().flatten().unwrap_or_default().owner()
    }

    /// Whether the backup ends with this state, before the time `until`. It then does not show what was written in between.
    pub(crate) fn ends_before(&self, until: Until) -> bool {
        let is_last = !matches!(self, Self::Pieces(_, point) if !point.is_last);
        is_last && matches!(until, Until::Time(ms) if self.at_ms() < ms)
    }

    /// Downloads and verifies the group, and writes it to `out` as a saved keyspace or a log file.
    pub(crate) async fn copy_to<W: Write>(&self, group: &SavedGroup, out: W) -> anyhow::Result<W> {
        match self {
            Self::Pieces(bucket, point) => match assemble(bucket, group, point, out).await {
                Err(AssemblyError::Output(error)) => Err(Scratch::write_error(error)),
                Err(AssemblyError::Bucket(error)) if error.is_unusable() && bucket.is_directory() => {
                    Err(UsageError::new(error.to_string()).into())
                }
                other => Ok(other?),
            },
            Self::File(bucket, entry, _) => entry.copy_to(bucket, out).await,
        }
    }

    /// Opens a keyspace that [`Self::copy_to`] has written to `file`.
    pub(crate) fn source(&self, file: &Scratch) -> anyhow::Result<Source> {
        match self {
            Self::Pieces(_, point) => {
                let (length, revision) = (file.file().metadata()?.len(), point.plan.revision);
                Ok(Source::Saved { path: file.path().to_owned(), length, revision, definition: None })
            }
            Self::File(..) => Source::open(file.path(), true),
        }
    }
}

/// Locates the restore point of every selected group. The result for one keyspace begins with that group, and has
/// only its shards besides.
pub(crate) async fn select(root: &Bucket, query: Query<'_>) -> anyhow::Result<Selection> {
    if matches!(query.until, Until::Revision(_)) && query.keyspace.is_none() {
        let why =
            "--at is a revision, and each keyspace has its own; name one with --keyspace, or give a time";
        return Err(UsageError::new(why).into());
    }
    check_not_future(query.until)?;
    let all = histories(root).await?;
    let selection = if all.is_empty() {
        from_manifest(root, query).await?
    } else {
        from_history(root, pick_history(root, all, query).await?, query).await?
    };
    if selection.groups.is_empty() && selection.failed.is_empty() {
        let why = format!(
            "the backup has no keyspace {} at that point; `pontoon backup list` shows its keyspaces, including deleted ones, \
             and their restore points",
            query.keyspace.unwrap_or("at all")
        );
        return Err(unusable(root.place(), &why));
    }
    if let Some(name) = query.keyspace.filter(|_| !query.may_name_log)
        && selection.groups.iter().any(|(group, _)| group.is_log)
    {
        let why =
            format!("{name} is a log in the backup; restore it with `pontoon restore URL --keyspace {name}`");
        return Err(UsageError::new(why).into());
    }
    Ok(selection)
}

/// Refuses a time that has not come yet, with a margin for the difference between two clocks.
pub(crate) fn check_not_future(until: Until) -> anyhow::Result<()> {
    const CLOCK_SKEW_MS: u64 = 2000;
    match until {
        Until::Time(ms) if ms > now_ms() + CLOCK_SKEW_MS => Err(UsageError::new(format!(
            "{} is in the future, as it is now {}; a time without an offset is in UTC",
            format_time(ms),
            format_time(now_ms())
        ))
        .into()),
        _ => Ok(()),
    }
}

/// Selects the history that the query names, or else the only one that can be meant. A cluster that was rebuilt with the same
/// `--backup-to` has begun a history of its own beside the one that it is to be restored from.
pub(crate) async fn pick_history(
    root: &Bucket,
    all: Vec<History>,
    query: Query<'_>,
) -> anyhow::Result<History> {
    if query.history.is_some() || all.len() == 1 {
        return choose_history(root, all, query);
    }
    let has_own = all.iter().any(|history| history.is_written_by(query.own));
    let mut candidates = Vec::new();
    for history in &all {
        let is_own = history.is_written_by(query.own);
        let is_candidate = match query.prefers_own && has_own {
            true => is_own,
            false if is_own && query.keyspace.is_none() => false,
            false if check_key(root, history).is_err() => true,
            false => has_data(&root.below(&history.name), query.keyspace.filter(|_| is_own)).await?,
        };
        candidates.extend(is_candidate.then(|| history.clone()));
    }
    choose_history(root, if candidates.len() == 1 { candidates } else { all }, query)
}

/// Whether a history has more than a new cluster has. With `keyspace`, only that one counts.
async fn has_data(history: &Bucket, keyspace: Option<&str>) -> anyhow::Result<bool> {
    let is_meant = |group: &&SavedGroup| keyspace.map_or(group.name != AUDIT_NAME, |name| group.name == name);
    let mut has_default = false;
    // Older catalogues count too, because they list the deleted keyspaces.
    for at_ms in Catalogue::times(history).await?.into_iter().rev() {
        for group in Catalogue::read(history, at_ms).await?.unwrap_or_default().groups.iter().filter(is_meant)
        {
            if group.id != DEFAULT_GROUP.0 {
                return Ok(true);
            }
            has_default = true;
        }
    }
    Ok(has_default
        && survey(history, DEFAULT_GROUP.0).await?.ranges.iter().any(|range| range.last.revision > 1))
}

impl Query<'_> {
    fn selects(&self, group: &SavedGroup) -> bool {
        self.keyspace.is_none_or(|name| group.name == name)
    }
}

/// Selects the history that the query names, or the only one.
pub(crate) fn choose_history(
    root: &Bucket,
    mut all: Vec<History>,
    query: Query<'_>,
) -> anyhow::Result<History> {
    let (name, flag) = (query.history, if query.is_standby { "--standby-history" } else { "--history" });
    let names: Vec<_> =
        all.iter().map(|h| format!("{} (cluster {}, since {})", h.name, h.cluster, h.began)).collect();
    let names = names.join(", ");
    all.retain(|history| name.is_none_or(|name| history.name == name));
    let why = match all.pop() {
        Some(history) if all.is_empty() => return Ok(history),
        Some(_) => format!("the backup has several histories: {names}; choose one by {flag}"),
        None => format!("there is no history {:?}; there are: {names}", name.unwrap_or_default()),
    };
    Err(unusable(root.place(), &why))
}

/// The error message for a history (backup directory) that has no catalogue (manifest).
pub(crate) fn no_catalogue(history: &History) -> String {
    if history.is_one_off() {
        return "this backup is not complete; run `pontoon backup` with the same destination again to finish it".to_owned();
    }
    format!("history {} has no catalogue, so nothing can be restored from it", history.name)
}

/// The error for `--history` with a one-off backup of an earlier release, which has a [`Manifest`] and no
/// histories.
pub(crate) fn no_histories(root: &Bucket) -> anyhow::Error {
    unusable(root.place(), "this backup of an earlier release has no histories; leave out --history")
}

fn single_point_warning(time: &str) -> String {
    format!("warning: this one-off backup has a single restore point, from {time}; it lacks all later writes")
}

async fn from_history(root: &Bucket, history: History, query: Query<'_>) -> anyhow::Result<Selection> {
    check_key(root, &history)?;
    let bucket = root.below(&history.name);
    let times = Catalogue::times(&bucket).await?;
    let Some(&oldest_ms) = times.first() else { return Err(unusable(root.place(), &no_catalogue(&history))) };
    let until_ms = if let Until::Time(ms) = query.until { ms } else { u64::MAX };
    let (earlier, later) = times.split_at(times.partition_point(|ms| *ms <= until_ms));
    let Some(Catalogue { mut groups, operators, .. }) = find_catalogue(&bucket, earlier, query).await? else {
        return Err(unusable(
            root.place(),
            &PlanError::TooOld { oldest: format_time(oldest_ms) }.to_string(),
        ));
    };
    let parent =
        groups.iter().find(|group| query.with_shards && query.keyspace.is_some() && query.selects(group));
    let parent = parent.map(SavedGroup::definition);
    let is_shard =
        |group: &SavedGroup| parent.as_ref().is_some_and(|it| is_saved_shard(&group.definition(), it));
    groups.retain(|group| query.selects(group) || is_shard(group));
    let (erased, mut warnings) = (keys::erased(&bucket).await?, Vec::new());
    for group in groups.extract_if(.., |group| erased.contains(&group.id)) {
        if query.keyspace == Some(&group.name) {
            return Err(unusable(
                root.place(),
                &format!("{} was erased, and cannot be restored", group.name),
            ));
        }
        warnings.push(format!("{} was erased, and is left out", group.name));
    }
    apply_latest_access(&bucket, &mut groups, later).await?;
    if history.is_one_off() && matches!(query.until, Until::Time(_)) {
        warnings.push(single_point_warning(&format_time(oldest_ms)));
    }
    let newest = Catalogue::read_with_extras(&bucket, times[times.len() - 1]).await?;
    let (newest, extras) = newest.unwrap_or_default();
    let newest_operators = newest.operators.clone();
    let is_own = history.is_written_by(query.own) || extras.lineages.iter().any(|it| query.own.contains(it));
    let newest_revisions = match query.until {
        Until::Now => HashMap::new(),
        _ if history.is_one_off() => HashMap::new(),
        _ => {
            let later = newest.groups.iter().chain(extras.deleted.iter().map(|deleted| &deleted.group));
            newest_revisions_by_name(&bucket, &groups, later).await
        }
    };
    let revoked = unlisted_revocations(&groups, newest, extras.revoked);

    let (mut groups, shards): (Vec<_>, Vec<_>) = groups.into_iter().partition(|group| query.selects(group));
    let mut points = locate_all(&bucket, &groups, query).await?;
    if let Some(Ok(Some(parent))) = points.first().filter(|_| !shards.is_empty()) {
        // Each keyspace has its own revisions, so the shards go to the time of their parent's revision. A one-off backup has
        // a single restore point.
        let until = match query.until {
            Until::Revision(_) if history.is_one_off() => Until::Now,
            Until::Revision(_) => Until::Time(parent.at_ms),
            until => until,
        };
        points.extend(locate_all(&bucket, &shards, Query { until, keyspace: None, ..query }).await?);
        groups.extend(shards);
    }
    let (mut located, mut empty, mut failed) = (Vec::new(), Vec::new(), Vec::new());
    for (group, point) in groups.into_iter().zip(points) {
        let error = match point {
            Ok(Some(point)) => {
                let newest_revision = newest_revisions.get(&group.name).copied().unwrap_or(0);
                located
                    .push((group, Data::Pieces(bucket.clone(), RestorePoint { newest_revision, ..point })));
                continue;
            }
            // A one-off backup lists a group only after saving it, so a listed group without data means that
            // the backup is damaged.
            Ok(None) if history.is_one_off() => unusable(
                root.place(),
                &format!("the copy of {} is missing; use another copy of the backup", group.name),
            ),
            Ok(None) => {
                empty.push(group.name);
                continue;
            }
            Err(error) => error,
        };
        if query.keyspace == Some(&group.name) {
            return Err(error);
        }
        failed.push((group, one_line(&error)));
    }
    Ok(Selection {
        is_own,
        is_one_off: history.is_one_off(),
        cluster: history.cluster,
        history: Some(history.name),
        operators,
        newest_operators,
        groups: located,
        empty,
        failed,
        revoked,
        warnings,
    })
}

/// Returns the greatest revision that each selected group, or a `later` one of the same name, has reached.
async fn newest_revisions_by_name<'a>(
    bucket: &Bucket,
    selected: &'a [SavedGroup],
    later: impl Iterator<Item = &'a SavedGroup>,
) -> HashMap<String, i64> {
    let mut newest: HashMap<_, _> = selected.iter().map(|group| (group.name.clone(), 0)).collect();
    let groups: Vec<_> = later.filter(|group| newest.contains_key(&group.name)).chain(selected).collect();
    let ids: Vec<_> = groups.iter().map(|group| group.id).collect();
    // Damage after the restore point must not prevent the restore.
    let revisions = newest_revisions(bucket, &ids).await.unwrap_or_default();
    for group in groups {
        let revision = revisions.get(&group.id).copied().unwrap_or(0);
        newest.entry(group.name.clone()).and_modify(|newest| *newest = revision.max(*newest));
    }
    newest
}

/// Returns the unexpired revocations, of other or deleted keyspaces, that matter to the `selected` ones. A client certificate
/// may be bound to any name, whereas a CA opens only the keyspaces that list it.
fn unlisted_revocations(
    selected: &[SavedGroup],
    newest: Catalogue,
    mut revoked: Vec<KeyspaceCertificate>,
) -> Vec<KeyspaceCertificate> {
    let listed = selected.iter().flat_map(|group| &group.certificates);
    let listed: HashMap<_, _> =
        listed.map(|certificate| (&certificate.key_sha256, certificate.revoked)).collect();
    revoked.extend(newest.groups.into_iter().flat_map(|group| group.certificates).filter(|it| it.revoked));
    revoked.retain(|it| {
        it.ends_ms > now_ms() && listed.get(&it.key_sha256).map_or(!it.is_ca, |is_revoked| !is_revoked)
    });
    revoked
}

/// Reads the newest of the catalogues (backup manifests) that `times` names. For a restore to a revision,
/// goes back to the newest one that lists the keyspace, so that a deleted keyspace is found.
async fn find_catalogue(
    bucket: &Bucket,
    times: &[u64],
    query: Query<'_>,
) -> anyhow::Result<Option<Catalogue>> {
    let mut found = None;
    for at_ms in times.iter().rev() {
        // A store may have pruned this catalogue since the listing.
        let Some(catalogue) = Catalogue::read(bucket, *at_ms).await? else { break };
        let has_keyspace = found.insert(catalogue).groups.iter().any(|group| query.selects(group));
        if has_keyspace || !matches!(query.until, Until::Revision(_)) {
            break;
        }
    }
    Ok(found)
}

async fn locate_all(
    bucket: &Bucket,
    groups: &[SavedGroup],
    query: Query<'_>,
) -> anyhow::Result<Vec<anyhow::Result<Option<RestorePoint>>>> {
    let ids: Vec<_> = groups.iter().map(|group| group.id).collect();
    let download = Download::new(bucket, &ids, query.until).await?;
    let points = stream::iter(groups).map(|group| locate(bucket, &download, group, query));
    Ok(points.buffered(CONCURRENT_LISTINGS).collect().await)
}

async fn locate(
    bucket: &Bucket,
    download: &Download,
    group: &SavedGroup,
    query: Query<'_>,
) -> anyhow::Result<Option<RestorePoint>> {
    download.locate(group.id).await.map_err(|error| match error {
        PlanError::Bucket(error) => anyhow::Error::new(error).context(group.name.clone()),
        // An earlier time for the whole restore would set the other keyspaces back too.
        PlanError::Gap { last } if query.keyspace.is_none() => {
            let advice = gap_message(&last, &format!("--keyspace {} --at", group.name));
            unusable(bucket.place(), &format!("{}: {advice}", group.name))
        }
        other => unusable(bucket.place(), &format!("{}: {other}", group.name)),
    })
}

async fn from_manifest(root: &Bucket, query: Query<'_>) -> anyhow::Result<Selection> {
    let manifest = Manifest::read(root).await?;
    if query.history.is_some() {
        return Err(no_histories(root));
    }
    let mut warnings = Vec::new();
    if !manifest.has_definitions() {
        warnings.push(
            "this backup of an older version does not record limits or which keyspaces were closed; to keep one closed, create \
             it closed first"
                .to_owned(),
        );
    }
    let (Catalogue { groups, operators, .. }, at) = (manifest.catalogue()?, manifest.at);
    let files: Vec<_> =
        groups.into_iter().zip(manifest.groups).filter(|(group, _)| query.selects(group)).collect();
    match (query.until, &files[..]) {
        (Until::Time(ms), _) if UNIX_EPOCH + Duration::from_millis(ms) < humantime::parse_rfc3339(&at)? => {
            return Err(unusable(root.place(), &PlanError::TooOld { oldest: at }.to_string()));
        }
        (Until::Time(_), _) => warnings.push(single_point_warning(&at)),
        (Until::Revision(revision), [(group, entry)]) if revision != entry.last.cast_signed() => {
            let why = format!("this backup has {} only at revision {}", group.name, entry.last);
            return Err(unusable(root.place(), &why));
        }
        _ => {}
    }
    let groups = files
        .into_iter()
        .map(|(group, entry)| (group, Data::File(root.clone(), entry, at.clone())))
        .collect();
    Ok(Selection {
        cluster: manifest.cluster,
        operators,
        groups,
        is_one_off: true,
        warnings,
        ..Selection::default()
    })
}

/// Checks the encryption key before any download. The error names the required key.
pub(crate) fn check_key(bucket: &Bucket, history: &History) -> anyhow::Result<()> {
    let why = match (&history.key, bucket.key_id()) {
        (Some(with), None) => {
            format!("it is encrypted with the key {with}; pass that key's file with --encryption-key")
        }
        (Some(with), Some(given)) if !bucket.has_key(Some(with)) => {
            format!(
                "it is encrypted with the key {with}, and the one given is {given}; pass the first key's file"
            )
        }
        (None, Some(_)) => "it is not encrypted; leave --encryption-key out".to_owned(),
        _ => return Ok(()),
    };
    Err(unusable(bucket.place(), &why))
}

/// Applies each group's most recent access rules, so that a restore does not undo a later restriction.
/// `later` has the times of the catalogues (backup manifests) after the restore point. A deleted keyspace
/// gets its rules from the last one that lists it.
async fn apply_latest_access(
    bucket: &Bucket,
    groups: &mut [SavedGroup],
    later: &[u64],
) -> anyhow::Result<()> {
    let mut pending: HashMap<_, _> = groups.iter_mut().map(|group| (group.id, group)).collect();
    for at_ms in later.iter().rev() {
        if pending.is_empty() {
            break;
        }
        for latest in Catalogue::read(bucket, *at_ms).await?.unwrap_or_default().groups {
            if let Some(group) = pending.remove(&latest.id) {
                group.tighten_access(latest);
            }
        }
    }
    Ok(())
}
