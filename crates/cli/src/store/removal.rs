//! `pontoon leave`, `kick` and `moves`: remove stores, and show the resulting replica moves.

use std::cell::RefCell;
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use pontoon_common::{Endpoint, HostPort, one_line};
use pontoon_proto::v1::{
    IdentityRequest, KickStoreRequest, LeaveRequest, ListMovesRequest, ListMovesResponse, ListStoresRequest,
    ListStoresResponse, MemberPhase, Move, StoreState, StoreSummary,
};
use pontoon_registry::REPLICAS_DEFAULT;
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask};
use crate::consent;
use crate::output::{Hex, note, table};
use crate::progress::Progress;
use crate::units;

/// The polling interval for replica moves.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A removal without progress for this long has its reason printed.
const STALL_MIN: Duration = Duration::from_secs(5);

/// Flags that control the wait for a store's removal.
#[derive(Args, Debug)]
pub(crate) struct WaitArgs {
    /// Return once the removal has started; `pontoon moves` and `store list` show its progress
    #[arg(long)]
    detach: bool,

    /// How long to wait for the removal to complete
    #[arg(long, value_name = "D", default_value = "10m", value_parser = units::positive_duration)]
    wait: Duration,
}

/// Flags of `leave`.
#[derive(Args, Debug)]
pub(crate) struct LeaveArgs {
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Flags of `kick`.
#[derive(Args, Debug)]
pub(crate) struct KickArgs {
    /// The store: its name, its peer address or the first digits of its id
    store: String,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Flags of `moves`.
#[derive(Args, Debug)]
pub(crate) struct MovesArgs {
    /// Keep printing the list until all moves have finished
    #[arg(long = "follow")]
    watch: bool,
}

#[derive(Serialize)]
struct Removed {
    store: Hex,
    name: String,
    /// The removed store's state: `left`, `kicked`, or with --detach `leaving`.
    state: &'static str,
}

/// Removes the contacted store from the cluster.
pub(crate) async fn leave(args: LeaveArgs, global: &Global) -> anyhow::Result<()> {
    if !args.yes && consent::can_ask() {
        let own =
            ask(global, Retry::Always, async |client| client.identity(IdentityRequest {}).await).await?;
        have_agreed(&stores(global).await?.stores, |store| store.store == own.store)?;
    }
    let request = LeaveRequest { detach: true };
    let answer = ask(global, Retry::IfNotConnected, async |client| client.leave(request).await).await?;
    gone(Removed { store: Hex(answer.store), name: answer.name, state: "left" }, args.wait, global).await
}

async fn stores(global: &Global) -> anyhow::Result<ListStoresResponse> {
    ask(global, Retry::Always, async |client| client.list_stores(ListStoresRequest {}).await).await
}

/// Describes the effect of removing the matching store, and asks for confirmation. If no store matches, the removal call reports
/// the error.
fn have_agreed(stores: &[StoreSummary], matches: impl Fn(&StoreSummary) -> bool) -> anyhow::Result<()> {
    match stores.iter().find(|store| matches(store)) {
        Some(store) => consent::have_agreed(&removal_prompt(store, stores), "nothing is changed"),
        None => Ok(()),
    }
}

/// The text of the confirmation prompt for a store's removal.
fn removal_prompt(store: &StoreSummary, stores: &[StoreSummary]) -> String {
    let stay = stores.iter().filter(|s| s.store != store.store && s.state() == StoreState::Member).count();
    let runs = if store.alive { "runs" } else { "does not answer" };
    let replicas = match store.replicas {
        0 => "It has no replicas.".to_owned(),
        n if stay >= REPLICAS_DEFAULT as usize => format!("Its {n} replicas move to the {stay} others."),
        // Fewer stores remain than a keyspace has replicas by default. Each already holds a replica of such a
        // keyspace, so the removed store's replica has nowhere to move.
        n => format!(
            "It has {n} replicas, and {stay} other stores are left: keyspaces with a replica on every store will lose one."
        ),
    };
    format!(
        "The store {} ({}) at {}, which {runs}, will be removed permanently: its data directory cannot \
         rejoin.\n{replicas}\nContinue?",
        store.name,
        Hex(store.store),
        store.address
    )
}

/// Removes a store.
pub(crate) async fn kick(args: KickArgs, global: &Global) -> anyhow::Result<()> {
    if !args.yes && consent::can_ask() {
        let id = args.store.to_ascii_lowercase();
        let matches = |s: &StoreSummary| {
            s.name == args.store || s.address == args.store || Hex(s.store).to_string().starts_with(&id)
        };
        have_agreed(&stores(global).await?.stores, matches)?;
    }
    let request = KickStoreRequest { store: args.store, detach: true };
    let answer =
        ask(global, Retry::IfNotConnected, async |client| client.kick_store(request.clone()).await).await?;
    let kicked = Removed { store: Hex(answer.store), name: answer.name, state: "kicked" };
    gone(kicked, args.wait, global).await
}

/// Waits for a store's removal unless `--detach` is set, and prints the result.
async fn gone(mut gone: Removed, wait: WaitArgs, global: &Global) -> anyhow::Result<()> {
    if wait.detach {
        gone.state = "leaving";
    } else {
        let name = if gone.name.is_empty() { gone.store.to_string() } else { gone.name.clone() };
        wait_until_gone(&name, gone.store.0, wait.wait, global).await?;
    }
    global.output.print(&gone, |g| format!("{} ({}): {}", g.name, g.store, g.state))
}

/// Follows a removal both at `--endpoints` and at the other stores. The endpoints may lead only to the store that exits, and the
/// others' advertised addresses may be unreachable from this machine.
async fn wait_until_gone(name: &str, store: u64, wait: Duration, global: &Global) -> anyhow::Result<()> {
    let (progress, pending) = (RefCell::new(RemovalProgress::default()), RefCell::new(None));
    let follow = async |asked: &Global| {
        // The call waits, so that a store can report the end of its own removal before it exits.
        let wait_ms = u64::try_from(POLL_INTERVAL.min(global.timeout / 2).as_millis()).unwrap_or(0);
        let request = ListMovesRequest { store, wait_ms };
        loop {
            let next = tokio::time::sleep(Duration::from_millis(wait_ms));
            match ask(asked, Retry::Always, async |client| client.list_moves(request).await).await {
                Ok(answer) if !answer.known => return,
                Ok(answer) => {
                    progress.borrow_mut().show(name, &answer);
                    let fallback = || format!("store {name} still has {} replicas", answer.replicas);
                    *pending.borrow_mut() =
                        Some(if answer.pending.is_empty() { fallback() } else { answer.pending });
                }
                // Elections and restarts cause transient errors.
                Err(error) => _ = pending.borrow_mut().get_or_insert_with(|| one_line(&error)),
            }
            next.await;
        }
    };
    let follow_others = async {
        let others = stores(global).await.map(|all| all.stores).unwrap_or_default();
        let others =
            others.iter().filter(|it| it.store != store).filter_map(|it| it.client.parse::<HostPort>().ok());
        follow(&Global { endpoints: others.map(Endpoint::from).collect(), ..global.clone() }).await;
        // The next command goes to the endpoints, so let them apply the removal too.
        tokio::time::sleep(4 * POLL_INTERVAL).await;
    };
    tokio::select! {
        () = follow(global) => Ok(()),
        () = follow_others => Ok(()),
        () = tokio::time::sleep(wait) => bail!(
            "{name} is not removed after {wait:?}: {}; the removal continues, so keep the store and its data until \
             `pontoon store remove {}` succeeds",
            pending.take().unwrap_or_else(|| "no store answers".to_owned()),
            Hex(store)
        ),
    }
}

/// The progress of a store's removal: a bar on a terminal, and otherwise one line per change.
#[derive(Default)]
struct RemovalProgress {
    bar: Progress,
    /// The highest number of replicas seen remaining on the store, which is the progress bar's total.
    total: u64,
    remaining: Option<u64>,
    /// The time of the last progress, until a stall has been reported.
    progressed_at: Option<Instant>,
}

impl RemovalProgress {
    fn show(&mut self, name: &str, answer: &ListMovesResponse) {
        // A departing store gets no replicas, so a higher count comes from a store that lags.
        let remaining = self.remaining.map_or(answer.replicas, |known| known.min(answer.replicas));
        self.total = self.total.max(remaining);
        let has_changed = self.remaining.replace(remaining) != Some(remaining);
        if has_changed {
            self.progressed_at = Some(Instant::now());
        } else if !answer.pending.is_empty()
            && self.progressed_at.take_if(|at| at.elapsed() >= STALL_MIN).is_some()
        {
            // Erase the bar.
            self.bar = Progress::default();
            note(&answer.pending);
        }
        let (done, total) = (self.total - remaining, self.total);
        if std::io::stderr().is_terminal() {
            self.bar.at(done, total, &format!("{done}/{total} replicas moved from {name}"));
        } else if has_changed {
            note(&format!("{name}: {remaining} of {total} replicas left"));
        }
    }
}

#[derive(PartialEq, Eq, Serialize)]
struct MoveRow {
    group: String,
    group_id: u64,
    store: Hex,
    name: String,
    phase: &'static str,
    /// The reason for the move; empty if it is not recorded.
    priority: String,
}

impl From<Move> for MoveRow {
    fn from(m: Move) -> Self {
        let phase = match m.phase() {
            MemberPhase::Remove => "remove",
            _ => "catch-up",
        };
        Self {
            group: m.group,
            group_id: m.group_id,
            store: Hex(m.store),
            name: m.name,
            phase,
            priority: m.priority,
        }
    }
}

#[derive(Serialize)]
struct Moves {
    moves: Vec<MoveRow>,
}

/// Lists the replica moves in progress.
pub(crate) async fn moves(args: MovesArgs, global: &Global) -> anyhow::Result<()> {
    let mut shown: Option<Vec<MoveRow>> = None;
    loop {
        let request = ListMovesRequest::default();
        let answer = ask(global, Retry::Always, async |client| client.list_moves(request).await).await?;
        let rows: Vec<_> = answer.moves.into_iter().map(MoveRow::from).collect();
        let is_idle = rows.is_empty();
        if shown.as_ref() != Some(&rows) {
            let moves = Moves { moves: rows };
            global.output.print(&moves, moves_table)?;
            shown = Some(moves.moves);
        }
        if is_idle || !args.watch {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn moves_table(moves: &Moves) -> String {
    if moves.moves.is_empty() {
        return "no replicas are moving".to_owned();
    }
    let rows = moves.moves.iter().map(|m| {
        vec![
            m.group.clone(),
            Hex(m.group_id).to_string(),
            m.name.clone(),
            m.store.to_string(),
            m.phase.to_owned(),
            m.priority.clone(),
        ]
    });
    table(&["group", "id", "store", "store id", "phase", "priority"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prompt_describes_the_effect_on_replicas() {
        let store = |id: u64| StoreSummary {
            store: id,
            name: format!("n{id}"),
            address: format!("10.0.0.{id}:2380"),
            state: StoreState::Member.into(),
            replicas: 7,
            alive: id != 2,
            ..StoreSummary::default()
        };
        let stores: Vec<_> = (1..=4).map(store).collect();
        let prompt = removal_prompt(&stores[1], &stores);
        assert!(prompt.contains("n2 (0000000000000002) at 10.0.0.2:2380, which does not answer"), "{prompt}");
        assert!(prompt.contains("Its 7 replicas move to the 3 others."), "{prompt}");
        let prompt = removal_prompt(&stores[0], &stores[..3]);
        assert!(prompt.contains("2 other stores are left"), "{prompt}");
    }
}
