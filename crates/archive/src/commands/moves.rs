//! Moves a keyspace to another cluster while its clients write. `docs/src/contributing/ownership.md` has the protocol.
//!
//! The caller drives the move, and the two clusters hold all of its state. After any failure the command reads that state again
//! and takes the next step, as a new run of it would.
//!
//! Each shard of the keyspace has a move of its own. All copies are verified before the first keyspace is fenced. The parent is
//! handed over last, so a parent that has moved has left behind at most a shard that was added meanwhile. That one follows it.
//!
//! | file | job |
//! |---|---|
//! | `moves/state.rs` | reads the state of both clusters, and recognises a move's copy |
//! | `moves/transfer.rs` | copies the data and the definition, and verifies them |

use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::future::LocalBoxFuture;
use pontoon_common::UsageError;
use pontoon_kv::internal::Ownership;
use pontoon_kv::keyspace::DEFAULT_KEYSPACE;
use pontoon_node::internal::DriverStep;
use pontoon_platform::time::Instant;
use pontoon_proto::metadata::WITHOUT_SHARDS;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::restore_client::RestoreClient;
use pontoon_proto::v1::{DeleteKeyspaceRequest, HandOverAction, HandOverRequest, MoveState, RetireRequest};
use pontoon_registry::AUDIT_NAME;
use serde::Serialize;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request};

use crate::error::Error;
use crate::format::Hex;
use crate::loader::{KeyspaceCopy, backed_up};
use crate::restore::keyspace::RevisionBump;
use crate::restore::shards;
use crate::session::{Retry, Session, Store, addressed_by_id};
use state::{MoveId, Original, Target, check_not_replaced, find};
use transfer::Transfer;

mod state;
mod transfer;

const NEEDS_ADMIN: &str = "a move needs an admin of both clusters";
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A cluster that does not respond is retried for this time.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// The number of attempts after other failures. A request that timed out can still arrive, and make the next one fail.
const ATTEMPTS_MAX: u32 = 5;
/// A command takes at most four steps that do not end it, unless another command undoes them.
const STEPS_MAX: u32 = 32;

/// The options of [`move_keyspace`].
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct MoveOptions {
    /// Stop once the copy is loaded and verified. The keyspace keeps serving its clients.
    pub copy_only: bool,
}

/// The stage at which a move has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum MoveStage {
    /// The target has a verified copy, and the source serves the keyspace.
    Copied,
    /// The target serves the keyspace.
    Moved,
    /// The source serves the keyspace.
    Cancelled,
}

/// The result of [`move_keyspace`] and [`cancel_move`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct MoveReport {
    /// The keyspace's name.
    pub keyspace: String,
    /// The stage that the move has reached.
    pub stage: MoveStage,
    /// The revision that the target has received; for a cancelled move, that of the source.
    pub revision: i64,
    /// The time for which neither cluster served the keyspace; `None` unless this call both fenced and opened it.
    pub pause_ms: Option<u64>,
    /// The results for the keyspace's shards.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<Self>,
}

/// Copies a keyspace with its revisions, leases, users, definition, owners and shards to another cluster, and hands it over.
/// If the target has a continuous backup, the call waits for that before and after the hand-over. The source keeps the old data, and sends its clients away. A repeated call continues an interrupted move.
///
/// # Errors
/// The target has another keyspace of that name, or could not serve the keyspace's clients. A cluster rejects a call, or does not
/// respond for 30 seconds. The target's continuous backup does not get the keyspace.
pub fn move_keyspace<'a>(
    from: &'a Session,
    to: &'a Session,
    name: &'a str,
    options: MoveOptions,
) -> LocalBoxFuture<'a, Result<MoveReport, Error>> {
    Box::pin(async move {
        let moved = async {
            let mover = Mover::new(from, to, name).await?;
            let others = to.lineages().await.context("the target")?;
            if others.is_empty() {
                return refuse(format!("{NEEDS_ADMIN}; the target refuses this caller"));
            } else if others.iter().any(|lineage| mover.lineages.contains(lineage)) {
                return refuse(
                    "--to names the cluster that has the keyspace; name another cluster, or a store"
                        .to_owned(),
                );
            }
            let known = mover.shards().await?;
            mover.note_unrecorded_shards().await?;
            let mut report = Box::pin(mover.run_with_shards(&known, options)).await?;
            // The tenant may have got a shard while it was copied.
            for shard in mover.shards().await?.iter().filter(|shard| !known.contains(shard)) {
                report.shards.push(mover.of(shard).run(options).await?);
            }
            anyhow::Ok(report)
        };
        let report = moved.await?;
        for member in report.shards.iter().chain([&report]).filter(|member| member.stage == MoveStage::Moved)
        {
            let waited = backed_up::wait(to, &member.keyspace, member.revision).await;
            waited.with_context(|| {
            format!("the target serves {name}, but the move is unfinished; keep the source's data, and run the command again")
        })?;
        }
        Ok(report)
    })
}

/// Deletes the copy of an unfinished move, and lets the source serve the keyspace and its shards again.
///
/// With `force`, the source does so even if the target cannot confirm that it never served the keyspace. The source then raises
/// its revision, and compacts.
///
/// # Errors
/// The target serves the keyspace. A cluster rejects a call, or does not respond.
pub fn cancel_move<'a>(
    from: &'a Session,
    to: &'a Session,
    name: &'a str,
    force: bool,
) -> LocalBoxFuture<'a, Result<MoveReport, Error>> {
    Box::pin(async move {
        let mover = Mover::new(from, to, name).await?;
        let mut report = mover.retry(async |mover| mover.cancel(force).await).await?;
        // A shard that the target serves already must not keep the other shards fenced.
        let mut failure = None;
        for shard in mover.shards().await? {
            match mover.of(&shard).retry(async |mover| mover.cancel(force).await).await {
                Ok(cancelled) => report.shards.push(cancelled),
                Err(error) => _ = failure.get_or_insert(error),
            }
        }
        failure.map_or(Ok(report), |error| Err(error.into()))
    })
}

/// Returns an error that is not retried.
fn refuse<T>(why: String) -> anyhow::Result<T> {
    Err(UsageError::new(why).into())
}

struct Mover<'a> {
    from: &'a Session,
    to: &'a Session,
    name: &'a str,
    /// The ids of the source's data directories.
    lineages: Vec<u64>,
}

impl<'a> Mover<'a> {
    async fn new(from: &'a Session, to: &'a Session, name: &'a str) -> anyhow::Result<Self> {
        if [DEFAULT_KEYSPACE, AUDIT_NAME].contains(&name) {
            return refuse(format!(
                "every cluster has its own keyspace {name}, so it cannot move; clone it, and move the clone"
            ));
        }
        let lineages = from.lineages().await?;
        if lineages.is_empty() {
            return refuse(NEEDS_ADMIN.to_owned());
        }
        Ok(Self { from, to, name, lineages })
    }

    /// Returns the mover of another keyspace of the same source.
    fn of<'b>(&'b self, name: &'b str) -> Mover<'b> {
        Mover { from: self.from, to: self.to, name, lineages: self.lineages.clone() }
    }

    async fn shards(&self) -> anyhow::Result<Vec<String>> {
        let describe = async |mover: &Mover<'_>| {
            Ok(Some(shards::describe(mover.from, mover.name).await?.unwrap_or_default().shards))
        };
        self.retry(describe).await
    }

    async fn is_fenced_by_move(&self) -> anyhow::Result<bool> {
        let read = async |mover: &Mover<'_>| {
            Ok(Some(Original::read(mover.from, mover.name, &mover.lineages).await?.fence().is_some()))
        };
        self.retry(read).await
    }

    /// Fails for a shard whose parent this cluster serves. Any other shard may move alone, to rejoin its parent.
    async fn check_not_a_shard(&self) -> anyhow::Result<()> {
        let check = async |mover: &Mover<'_>| {
            let described = shards::describe(mover.from, mover.name).await?;
            let parent = described.and_then(|it| it.settings).unwrap_or_default().shard_of;
            if !parent.is_empty()
                && find(mover.from, &parent)
                    .await?
                    .is_some_and(|it| Ownership::of(&it.state) == Ownership::Serving)
            {
                return refuse(format!(
                    "{} is a shard of {parent}; move {parent}, which takes it along",
                    mover.name
                ));
            }
            Ok(Some(()))
        };
        self.retry(check).await
    }

    async fn note_unrecorded_shards(&self) -> anyhow::Result<()> {
        let note = async |mover: &Mover<'_>| {
            shards::note_unrecorded(mover.from, mover.name, "moved").await.map(Some)
        };
        Box::pin(self.retry(note)).await
    }

    /// Moves this keyspace, and the shards with these names.
    async fn run_with_shards(&self, shards: &[String], options: MoveOptions) -> anyhow::Result<MoveReport> {
        if shards.is_empty() {
            self.check_not_a_shard().await?;
            return self.run(options).await;
        }
        let shards: Vec<_> = shards.iter().map(|shard| self.of(shard)).collect();
        // The parent is copied first, because the target may have another tenant of that name.
        let (parent, mut reports) = (self.of(self.name), Vec::new());
        for member in [&parent].into_iter().chain(&shards) {
            if options.copy_only || !member.is_fenced_by_move().await? {
                reports.push(member.run(MoveOptions { copy_only: true }).await?);
            }
        }
        if options.copy_only {
            let parent = reports.remove(0);
            return Ok(MoveReport { shards: reports, ..parent });
        }
        reports.clear();
        for shard in &shards {
            reports.push(shard.run(options).await?);
        }
        Ok(MoveReport { shards: reports, ..self.run(options).await? })
    }

    /// Moves this keyspace alone.
    async fn run(&self, options: MoveOptions) -> anyhow::Result<MoveReport> {
        let mut fenced_at = None;
        Box::pin(self.retry(async |mover| mover.advance(options, &mut fenced_at).await)).await
    }

    /// Calls `step` until it returns a value, or keeps failing.
    async fn retry<T>(
        &self,
        mut step: impl AsyncFnMut(&Mover<'_>) -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        let (mut steps, mut attempts, mut failing_since) = (0, 0, None::<Instant>);
        loop {
            let begun = Instant::now();
            // A new connection would wait behind the handshakes of the clients that the fence sends away.
            let (from, to) = (self.from.reusing_connections(), self.to.reusing_connections());
            let mover = Mover { from: &from, to: &to, name: self.name, lineages: self.lineages.clone() };
            let error = match step(&mover).await {
                Ok(Some(report)) => return Ok(report),
                Ok(None) if steps < STEPS_MAX => {
                    steps += 1;
                    continue;
                }
                Ok(None) => {
                    return refuse(format!(
                        "another command keeps moving {} or cancelling its move; stop it, and run this again",
                        self.name
                    ));
                }
                Err(error) => Error::from(error),
            };
            // A step that has run this long has copied data.
            if begun.elapsed() > OUTAGE_MAX + transfer::STREAM_TIMEOUT {
                (attempts, failing_since) = (0, None);
            }
            let is_first = failing_since.is_none();
            let is_final = match &error {
                Error::Usage(_)
                | Error::Rejected { code: Code::PermissionDenied | Code::Unauthenticated, .. } => {
                    return Err(error.into());
                }
                Error::Unavailable(_) => {
                    failing_since.get_or_insert_with(Instant::now).elapsed() > OUTAGE_MAX
                }
                _ => {
                    attempts += 1;
                    attempts == ATTEMPTS_MAX
                }
            };
            if is_final {
                return Err(anyhow::Error::from(error).context(format!(
                    "the move of {} is unfinished, and may have fenced it; run the command again, or with --cancel",
                    self.name
                )));
            }
            if is_first && failing_since.is_some() {
                self.from.note(&format!("retrying: {error}"));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn report(&self, stage: MoveStage, revision: i64, pause: Option<Duration>) -> Option<MoveReport> {
        let pause_ms = pause.map(|pause| u64::try_from(pause.as_millis()).unwrap_or(u64::MAX));
        Some(MoveReport { keyspace: self.name.to_owned(), stage, revision, pause_ms, shards: Vec::new() })
    }

    /// Takes the next step of the move. `fenced_at` is the time at which this command first asked for the fence.
    async fn advance(
        &self,
        options: MoveOptions,
        fenced_at: &mut Option<Instant>,
    ) -> anyhow::Result<Option<MoveReport>> {
        let (name, original) = (self.name, Original::read(self.from, self.name, &self.lineages).await?);
        let fence = original.fence();
        let target = original.target(self.to).await?;
        if !matches!(target, Target::Serving(_)) {
            check_not_replaced(self.to).await?;
        }
        match target {
            Target::Following(copy) if original.accepts(MoveId(copy.attempt())) => {
                return self.finish(&original, copy, options, fenced_at).await;
            }
            Target::Following(copy) | Target::Abandoned(copy) => self.discard(&original, copy).await?,
            Target::Serving(revision) => {
                self.hand_over(&original, fence.context("the fence is gone")?, HandOverAction::Finish, 0)
                    .await?;
                return Ok(self.report(MoveStage::Moved, revision, fenced_at.map(|at| at.elapsed())));
            }
            _ if original.moves.finished => {
                return refuse(format!("the keyspace {name} has moved to another cluster"));
            }
            _ if fence.is_some() => return self.refuse_unconfirmed(),
            _ if original.is_fenced => {
                return refuse(format!("a standby has taken the keyspace {name} over; move it from there"));
            }
            Target::Absent | Target::Blank => {
                *fenced_at = None;
                let own = shards::describe(self.from, name).await?.unwrap_or_default().shards;
                Box::pin(shards::check_names(self.to, &original.definition, &own))
                    .await
                    .context("the target")?;
                self.create_copy(&original).await?;
            }
            Target::MovedAway(id) => {
                // Old shards that stayed would become those of the new parent, which may be another tenant.
                let mut has_live_shard = false;
                for shard in shards::describe(self.to, name).await?.unwrap_or_default().shards {
                    let state = find(self.to, &shard).await?.and_then(|found| found.state.move_state);
                    has_live_shard |= !state.is_some_and(|moves| moves.finished);
                }
                let retire = async |channel| {
                    let mut request =
                        Request::new(RetireRequest { name: name.to_owned(), id, grace_ms: None });
                    // A shard may have stayed at the target, and serve clients there.
                    if has_live_shard {
                        request.metadata_mut().insert(WITHOUT_SHARDS, MetadataValue::from_static("true"));
                    }
                    KeyspacesClient::new(channel).retire(request).await
                };
                self.to.call(Retry::Idempotent, retire).await.context("the target")?;
                self.to.note(&format!(
                    "deleted the data that {name} had left at the target; `keyspace list --deleted` shows it"
                ));
            }
            Target::Other(id) => {
                return refuse(format!(
                    "the target has another keyspace {name} (id {}); delete it there first",
                    Hex(id)
                ));
            }
        }
        Ok(None)
    }

    async fn create_copy(&self, original: &Original<'_>) -> anyhow::Result<KeyspaceCopy> {
        let id = MoveId::after(original.moves.cancelled)?;
        KeyspaceCopy::create(self.to, original.definition.clone(), original.source_of(id), id.0)
            .await
            .context("the target")
    }

    /// Brings the copy up to date, fences the original, and opens the copy.
    async fn finish(
        &self,
        original: &Original<'_>,
        copy: KeyspaceCopy,
        options: MoveOptions,
        fenced_at: &mut Option<Instant>,
    ) -> anyhow::Result<Option<MoveReport>> {
        let (id, failures) = (MoveId(copy.attempt()), &self.from.failures);
        let mut transfer = Transfer::new(self.from, original, copy);
        if original.fence() != Some(id) {
            transfer.load_and_verify().await?;
            if options.copy_only {
                return Ok(self.report(MoveStage::Copied, transfer.revision(), None));
            }
            transfer.catch_up().await?;
            fenced_at.get_or_insert_with(Instant::now);
            let fenced = self.hand_over(original, id, HandOverAction::Fence, 0);
            if failures.around_async(DriverStep::HandOver, fenced).await?.fence != id.0 {
                bail!("another command has cancelled the move, or fenced the keyspace");
            }
        } else if options.copy_only {
            return refuse(format!(
                "the hand-over of {} has begun; run this without --copy-only, or with --cancel",
                self.name
            ));
        }
        let mut copy = transfer.complete(id).await?;
        let revision = copy.revision();
        failures.around_async(DriverStep::RestoreGroup, copy.open(0)).await.context("the target")?;
        let pause = fenced_at.map(|at| at.elapsed());
        self.hand_over(original, id, HandOverAction::Finish, 0).await?;
        Ok(self.report(MoveStage::Moved, revision, pause))
    }

    async fn hand_over(
        &self,
        original: &Original<'_>,
        id: MoveId,
        action: HandOverAction,
        raise_by: u64,
    ) -> anyhow::Result<MoveState> {
        let step = HandOverRequest { id: id.0, action: action.into(), raise_by };
        let send = async |store: Store| {
            let mut client = RestoreClient::new(store.channel.clone());
            store.call(client.hand_over(addressed_by_id(step, self.name, original.id)?)).await
        };
        self.from.with_failover(send).await
    }

    /// Ends the move that `copy` belongs to. The copy is deleted last, because it is the proof that it was never opened.
    async fn discard(&self, original: &Original<'_>, copy: KeyspaceCopy) -> anyhow::Result<()> {
        let (id, failures) = (MoveId(copy.attempt()), &self.from.failures);
        let request = DeleteKeyspaceRequest { name: self.name.to_owned(), id: copy.id() };
        failures.around_async(DriverStep::GiveUpRestore, copy.give_up()).await.context("the target")?;
        self.hand_over(original, id, HandOverAction::Cancel, 0).await?;
        let delete =
            self.to.admin(Retry::Idempotent, async |client| client.delete_keyspace(request.clone()).await);
        failures.around_async(DriverStep::DeleteUnfinished, delete).await.map(drop).context("the target")
    }

    fn refuse_unconfirmed<T>(&self) -> anyhow::Result<T> {
        refuse(format!(
            "a move has fenced the keyspace {}, and this target does not have its copy; name that move's target, or, if it is lost, \
             take the keyspace back with --cancel --force",
            self.name
        ))
    }

    /// Takes the next step of a cancellation.
    async fn cancel(&self, force: bool) -> anyhow::Result<Option<MoveReport>> {
        let (name, original) = (self.name, Original::read(self.from, self.name, &self.lineages).await?);
        let target = match original.target(self.to).await.map_err(Error::from) {
            Err(Error::Unavailable(why)) if force => {
                self.to.note(&format!("warning: {why}; if that cluster returns, delete {name} there"));
                Target::Absent
            }
            target => target?,
        };
        match (target, original.fence()) {
            (Target::Following(copy) | Target::Abandoned(copy), _) => self.discard(&original, copy).await?,
            (Target::Serving(_), fence) => {
                // A move back replaces only the data of a finished move.
                self.hand_over(&original, fence.context("the fence is gone")?, HandOverAction::Finish, 0)
                    .await?;
                return refuse(format!(
                    "the target serves the keyspace {name} already; move it back from there"
                ));
            }
            (_, Some(_)) if !force => return self.refuse_unconfirmed(),
            (_, Some(id)) => {
                let loss = format!(
                    "the keyspace {name} is taken back without any writes that the other cluster has acknowledged"
                );
                self.from.note(&format!("warning: {loss}"));
                self.from.confirm(&loss)?;
                let raise_by = RevisionBump::to_take_back(id.age_ms());
                self.hand_over(&original, id, HandOverAction::Cancel, raise_by).await?;
            }
            // Another command may be filling it. A copy can be given up safely, and a blank keyspace cannot.
            (Target::Blank, None) => drop(self.create_copy(&original).await?),
            (_, None) => return Ok(self.report(MoveStage::Cancelled, original.revision, None)),
        }
        Ok(None)
    }
}
