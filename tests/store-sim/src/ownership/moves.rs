//! Runs operators who move a keyspace back and forth, cancel its moves, and kill their commands.

use anyhow::Context as _;
use futures_util::future::join_all;
use pontoon_archive::{MoveOptions, MoveStage, cancel_move, move_keyspace};
use tokio::time::{sleep, timeout};

use super::session::session;
use super::writes::Writes;
use super::{Clusters, KEYSPACE, retry};

#[derive(Clone, Copy, Debug)]
enum Command {
    Move,
    CopyOnly,
    Cancel { force: bool },
}

/// Runs a command with cluster `from` as the source, and the other one as the target.
async fn run(clusters: &Clusters, from: usize, command: Command) -> anyhow::Result<MoveStage> {
    let (world, source, target) =
        (clusters.world(), session(&clusters.all[from]), session(&clusters.all[1 - from]));
    world.event("command started", format_args!("{command:?} from cluster {from}"));
    let mut options = MoveOptions::default();
    options.copy_only = matches!(command, Command::CopyOnly);
    let report = match command {
        // Force has an effect only if the target does not know of the move, so this operator also names the wrong cluster.
        Command::Cancel { force: true } if clusters.forces_secretly => {
            cancel_move(&source, &source, KEYSPACE, true).await
        }
        Command::Cancel { force } => cancel_move(&source, &target, KEYSPACE, force).await,
        _ => Box::pin(move_keyspace(&source, &target, KEYSPACE, options)).await,
    };
    match &report {
        Ok(report) if report.stage == MoveStage::Moved => {
            world.event("keyspace moved", format_args!("{report:?}"));
        }
        Ok(report) => world.event("command ended", format_args!("{report:?}")),
        Err(error) => world.event("command failed", format_args!("{error}")),
    }
    Ok(report?.stage)
}

/// Runs random commands until the future is dropped. A run that ends with the loss of the second cluster moves only to that one.
pub(super) async fn operate(clusters: &Clusters, is_forced: bool) {
    let world = clusters.world();
    let operate = async |_| {
        loop {
            sleep(world.millis(0, 1_000)).await;
            let cancel = Command::Cancel { force: clusters.forces_secretly };
            let command =
                world.pick([Command::Move, Command::Move, Command::Move, Command::CopyOnly, cancel]);
            let from = usize::from(!is_forced && world.chance(500));
            let lifetime = world.millis(0, world.pick([400, 1_500, 10_000]).unwrap_or_default());
            match timeout(lifetime, run(clusters, from, command.unwrap_or(cancel))).await {
                Err(_) => world.event("command killed", format_args!("after {lifetime:?}")),
                // A forced cancellation does harm only once the target serves the keyspace.
                Ok(Ok(MoveStage::Moved)) if clusters.forces_secretly => {
                    drop(run(clusters, from, cancel).await);
                }
                Ok(_) => {}
            }
        }
    };
    join_all((0..world.random(|rng| rng.between(1, 3))).map(operate)).await;
}

/// Finishes or begins a move, and returns the keyspace's final owner.
pub(super) async fn finish(clusters: &Clusters, writes: &Writes, is_forced: bool) -> anyhow::Result<usize> {
    if is_forced {
        clusters.destroy(1);
        writes.expect_loss();
        retry("a forced cancellation", async || run(clusters, 0, Command::Cancel { force: true }).await)
            .await?;
        return Ok(0);
    }
    retry("a move", async || match run(clusters, 0, Command::Move).await {
        Ok(_) => Ok(1),
        Err(forth) => run(clusters, 1, Command::Move).await.map(|_| 0).context(forth),
    })
    .await
}
