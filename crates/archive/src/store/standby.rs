//! A standby cluster: it keeps a copy of every keyspace in another cluster's continuous backup, and promotes them on request.
//!
//! Each copy is an unfinished restore, so it rejects clients. The store that leads the registry does all the work, and a new
//! leader continues from the copies' revisions. The registry records the requests for promotion and their progress.
//!
//! | file | job |
//! |---|---|
//! | `standby/tail.rs` | reads the objects that are new in the bucket |
//! | `standby/pace.rs` | reads only the heartbeat while the primary is idle |
//! | `standby/follower.rs` | the loop |
//! | `standby/state.rs` | the follower's state, and the choice of the next pieces |
//! | `standby/loading.rs` | applies pieces to the copy of one keyspace |
//! | `standby/deletions.rs` | deletes, undeletes and purges copies as the primary does |
//! | `standby/erasures.rs` | confirms the primary's erasures |
//! | `standby/operators.rs` | copies the operators |
//! | `standby/report.rs` | compares the copies with the primary, and reports their readiness and lag |
//! | `standby/claim.rs` | writes the fences to the ownership log |
//! | `standby/lifting.rs` | decides whether the primary serves again after a fence was lifted |
//! | `standby/promotion.rs` | decides when a keyspace is promoted |
//! | `standby/logs.rs` | loads the logs, once all keyspaces are promoted |
//! | `standby/late_copies.rs` | opens the copies that are undeleted or named after the promotion |
//! | `standby/successor.rs` | notices that a restored cluster has replaced the primary |

use futures_util::future::LocalBoxFuture;
use pontoon_bucket::Bucket;
use pontoon_cluster::{StoreHandle, change_restores};
use pontoon_common::{one_line, random_id};
use pontoon_measure::works::Work;
use pontoon_node::Node;
use pontoon_proto::v1::PromotionCheck;
use pontoon_registry::{AUDIT_NAME, META_GROUP, Registry, RestoreCommand, Standby};
use serde::Serialize;

use crate::error::{Error, unusable};
use crate::format::catalogue::Catalogue;
use crate::format::fence::{Fence, Ownership, Raise};
use crate::reader::location::BackupLocation;
use crate::reader::selection::{Query, check_key, choose_history, pick_history};
use crate::restore::keyspace::RevisionBump;
use crate::session::Session;
use crate::store::startup::Startup;
use crate::{histories, now_ms};
use follower::POLL_INTERVAL;

mod claim;
mod deletions;
mod erasures;
mod follower;
mod late_copies;
mod lifting;
mod loading;
mod logs;
mod operators;
mod pace;
mod promotion;
mod report;
mod state;
mod successor;
mod tail;

/// The part of a store that follows another cluster's continuous backup.
#[derive(Debug)]
pub struct StandbyTask {
    store: StoreHandle,
    session: Session,
    root: Bucket,
    history: Option<String>,
}

impl StandbyTask {
    /// Creates the task. `session` must reach the store's own cluster as an admin. `bucket` is the primary's `--backup-to`,
    /// and `history` names the history in it, if there are several.
    #[must_use]
    pub fn new(store: StoreHandle, session: Session, bucket: Bucket, history: Option<String>) -> Self {
        Self { store, session, root: bucket, history }
    }

    /// Runs the task on a thread of its own until `stop` completes.
    pub async fn run(self, stop: impl Future<Output = ()> + Send + 'static) {
        let runtime = tokio::runtime::Handle::current();
        let run = move || {
            runtime.block_on(async {
                tokio::select! { () = stop => {}, () = Box::pin(self.while_leading()) => {} }
            });
        };
        if let Err(error) = tokio::task::spawn_blocking(run).await
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    }

    /// Runs the task on the caller's thread, which it blocks for file I/O.
    pub async fn while_leading(&self) {
        loop {
            if self.store.node.leads(META_GROUP) && self.store.node.read_barrier(META_GROUP).await.is_ok() {
                let deposed = async {
                    while self.store.node.leads(META_GROUP) {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                };
                pontoon_platform::select! { () = deposed => {}, () = Box::pin(self.follow()) => {} }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn follow(&self) {
        let work = self.store.works().begin("standby", 0, &self.root.place().to_string());
        let standby = self.attach(&work).await;
        let bucket = self.root.below(&standby.history);
        let cluster = state::Cluster {
            node: &self.store.node,
            registry: &self.store.registry,
            session: &self.session,
            root: &self.root,
            bucket,
            standby,
        };
        let follow = async {
            Box::pin(follower::run(&cluster, &work)).await;
            drop(work);
            claim::keep_fence(&cluster).await;
        };
        tokio::join!(follow, late_copies::open(&cluster));
    }

    /// Waits until the registry records which history the cluster follows.
    async fn attach(&self, work: &Work) -> Standby {
        let mut startup = Startup::new(work);
        work.details(PromotionCheck {
            not_ready: [(String::new(), report::UNREAD.to_owned())].into(),
            loading: vec![String::new()],
            ..PromotionCheck::default()
        });
        loop {
            let registry = self.store.registry();
            if let Some(standby) = registry.standby() {
                return standby.clone();
            }
            if let Err(error) = startup.attempt(self.choose(&registry)).await {
                startup.fail(&one_line(&error));
                tokio::time::sleep(2 * POLL_INTERVAL).await;
            }
        }
    }

    async fn choose(&self, registry: &Registry) -> anyhow::Result<()> {
        let own = own_lineages(&self.store.node, registry);
        let mut all = histories(&self.root).await?;
        all.retain(|history| !history.is_one_off() && !history.is_written_by(&own));
        if all.is_empty() {
            return Err(unusable(self.root.place(), "there is no continuous backup of another cluster yet"));
        }
        let query = Query { history: self.history.as_deref(), is_standby: true, ..Query::default() };
        let history = pick_history(&self.root, all, query).await?;
        check_key(&self.root, &history)?;
        let reply =
            change_restores(&self.store.node, &RestoreCommand::follow(&history.name, random_id()?)).await?;
        anyhow::ensure!(reply.is_done(), reply.error);
        Ok(())
    }
}

/// Returns the data-directory ids by which this cluster's own history is recognised.
fn own_lineages(node: &Node, registry: &Registry) -> Vec<u64> {
    registry.stores.values().map(|store| store.lineage).chain([node.identity().lineage]).collect()
}

/// The result of [`lift_fence`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct LiftedFence {
    /// The name of the primary's history.
    pub history: String,
    /// Whether all keyspaces were fenced.
    pub all: bool,
    /// The keyspaces that were fenced by name.
    pub keyspaces: Vec<String>,
}

/// Lets a fenced primary serve its keyspaces again. It is meant for a standby that was lost: one that runs fences them again.
///
/// The primary first raises their revisions above those that the standby may have used, and compacts, so watchers list again. The call
/// waits for that.
///
/// # Errors
/// The location cannot be read or written, or `history` does not select one history. [`Error::Unavailable`] if the primary does not
/// confirm within 30 seconds that it serves; a repeated call waits again.
pub fn lift_fence<'a>(
    from: &'a BackupLocation,
    history: Option<&'a str>,
    dry_run: bool,
) -> LocalBoxFuture<'a, Result<LiftedFence, Error>> {
    Box::pin(async move {
        let lifted = async {
            let root = from.bucket();
            let history =
                choose_history(&root, histories(&root).await?, Query { history, ..Query::default() })?;
            check_key(&root, &history)?;
            let bucket = root.below(&history.name);
            let mut ownership = Ownership::default();
            ownership.read(&bucket).await?;
            let fence = ownership.current();
            if !dry_run && fence.newest().is_some() {
                let is_lifted = ownership.append(&bucket, revoke(&bucket, &fence).await?, true).await?;
                anyhow::ensure!(
                    is_lifted,
                    "a standby has just changed the fence, so it is not lost; the fence stays"
                );
            }
            if !dry_run && ownership.exists() {
                ownership.mirror(&bucket).await?;
                lifting::until_confirmed(&bucket, &ownership).await?;
            }
            let (all, keyspaces) = (fence.all.is_some(), fence.keyspaces.into_keys().collect());
            anyhow::Ok(LiftedFence { history: history.name, all, keyspaces })
        };
        Ok(lifted.await?)
    })
}

/// Returns the record that gives the keyspaces of `fence` back to the primary without the standby's confirmation.
async fn revoke(history: &Bucket, fence: &Fence) -> anyhow::Result<Fence> {
    let catalogue = match Catalogue::times(history).await?.pop() {
        Some(at_ms) => Catalogue::read(history, at_ms).await?,
        None => None,
    };
    let catalogue = catalogue.ok_or_else(|| unusable(history.place(), "the history has no catalogue"))?;
    let mut lifted = fence.lifted(0);
    lifted.revoked = lifted.last_fence;
    for group in catalogue.groups.iter().filter(|group| group.name != AUDIT_NAME) {
        let Some(fenced_ms) = fence.of(&group.name, group.id) else { continue };
        let by = RevisionBump::to_take_back(now_ms().saturating_sub(fenced_ms));
        // The primary may not have applied the previous raise.
        let previous = lifted.raises.get(&group.id).copied().unwrap_or_default();
        lifted.raises.insert(group.id, Raise { id: now_ms().max(previous.id + 1), by: by.max(previous.by) });
    }
    Ok(lifted)
}
