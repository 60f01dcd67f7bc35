//! A simulated cluster administrator, whose actions are chosen by the seed. It repeats each command until it
//! succeeds, as a script would, because faults run at the same time.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use pontoon_proto::etcdserverpb::{RangeRequest, TxnRequest};

use super::cli::items;
use super::context::{Context, shuffled};
use super::credentials::{admin, rotate};
use super::erasure::erase;
use super::logs::Ledger;
use super::recorder::{Check, lock, retry};
use super::restore::{from_one_off_backup, from_random_point};
use super::stores::{STORES, name};
use super::tenant::{Limits, PREFIX, Tenant};
use crate::random::SplitMix64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Action {
    /// Create a keyspace, use it and delete it.
    Create,
    /// Change a tenant's limits and its fair-queueing class.
    Limit,
    /// Move a replica of a tenant to another store.
    Move,
    /// Delete a live tenant and undelete it.
    Undelete,
    /// Take a one-off backup and restore a tenant from it.
    Backup,
    /// Restore a tenant from the continuous backup.
    Restore,
    /// Rotate a tenant's certificate, password or token.
    Rotate,
    /// Append to a replicated log, trim it and read it.
    Log,
    /// Create a keyspace, and erase it from the stores and the backup. Needs the current cluster version.
    Erase,
}

/// Performs actions one after another until the run is over. `rate` is each tenant's rate of key requests.
pub(super) async fn operate(
    context: &Context,
    actions: &[Action],
    rate: u32,
    seed: u64,
) -> anyhow::Result<()> {
    let (mut random, mut ledger) = (SplitMix64::new(seed, 1), Ledger::default());
    for (count, action) in (1..).zip(shuffled(actions, SplitMix64::new(seed, 2))) {
        context.pause(random.millis(1_000, 3_000)).await;
        if context.is_over() {
            break;
        }
        if action == Action::Erase && !context.is_finalized.load(Ordering::Relaxed) {
            continue;
        }
        let tenant = context.random_tenant(&mut random);
        let text = match action {
            Action::Create => "create a keyspace".to_owned(),
            Action::Log => "use a log".to_owned(),
            Action::Erase => "erase a tenant".to_owned(),
            _ => format!("{action:?} {}", tenant.name).to_lowercase(),
        };
        let work = async {
            match action {
                Action::Create => create(context, tenant).await,
                Action::Limit => limit(context, tenant, random_limits(rate, &mut random)).await,
                Action::Move => move_replica(context, tenant, random.below(STORES)).await,
                Action::Undelete => undelete(context, tenant).await,
                Action::Backup => from_one_off_backup(context, tenant).await,
                Action::Restore => from_random_point(context, tenant, &mut random).await,
                Action::Rotate => rotate(context, tenant, count).await,
                Action::Log => ledger.exercise(context).await,
                Action::Erase => erase(context, count).await,
            }
        };
        context.recorder.span(false, text, work).await?;
        context.recorder.count(Check::Operations);
    }
    Ok(())
}

/// Returns random limits for a tenant that sends `rate` requests per second. The lowest request limit is
/// close to the tenant's demand, so that the stores refuse some requests.
pub(super) fn random_limits(rate: u32, random: &mut SplitMix64) -> Limits {
    Limits {
        requests: (u64::from(rate) + 10) * [2, 10, 50][random.below(3)],
        storage_mib: [512, 1024, 2048][random.below(3)],
        class: ["gold", "standard", "background"][random.below(3)],
    }
}

/// Creates, uses and deletes a scratch keyspace. Each one reuses the name of the previous scratch keyspace,
/// and must still start empty and private.
async fn create(context: &Context, tenant: &Tenant) -> anyhow::Result<()> {
    const NAME: &str = "scratch";
    let cli = &context.cli;
    cli.change(
        ("Create", NAME),
        &format!("keyspace create {NAME} {} --storage 16MiB", context.closed_flag),
        async || cli.exists(NAME).await,
    )
    .await?;
    let mut session = tenant.session_as(&admin(context).shared(), NAME);
    let found = retry(async || Ok(session.get(PREFIX).await?)).await?;
    if !found.kvs.is_empty() {
        context.recorder.violate(Check::Isolation, "a new keyspace has the key of a deleted one");
    }
    let put = TxnRequest { success: vec![tenant.put(PREFIX, 0, 0)], ..TxnRequest::default() };
    retry(async || Ok(session.txn(put.clone()).await?)).await?;
    if cli.run_until_success(&format!("keyspace describe {NAME}")).await?["closed"] != true {
        context.recorder.violate(Check::Isolation, "a new keyspace is public");
    }
    // Keep reading while the keyspace is deleted, to test that the stores tolerate reads of replicas that are
    // being destroyed.
    let read = async {
        loop {
            let _ = session
                .range(RangeRequest { key: PREFIX.into(), serializable: true, ..Default::default() })
                .await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        result = cli.delete(NAME, "0s") => result,
        never = read => never,
    }
}

async fn limit(context: &Context, tenant: &Tenant, limits: Limits) -> anyhow::Result<()> {
    let (cli, name) = (&context.cli, &tenant.name);
    lock(&tenant.limits).push(limits);
    retry(async || {
        cli.try_change("UpdateKeyspace", name, &format!("keyspace set {name} {}", limits.flags())).await
    })
    .await?;
    retry(async || {
        let description = cli.run(&format!("keyspace describe {name}")).await?;
        ensure!(limits.describes(&description), "{limits:?} were set, and the keyspace is {description}");
        Ok(())
    })
    .await
}

/// Moves one of a tenant's replicas to the first store, from index `first` on, that has no replica of it.
/// Each attempt chooses the store again, because automatic placement and store replacements move replicas
/// too.
async fn move_replica(context: &Context, tenant: &Tenant, first: usize) -> anyhow::Result<()> {
    let (cli, keyspace) = (&context.cli, &tenant.name);
    retry(async || {
        let (description, list) =
            (cli.run(&format!("keyspace describe {keyspace}")).await?, cli.run("store list").await?);
        let is_free = |name: &String| {
            let store = items(&list["stores"])
                .iter()
                .find(|store| store["name"] == *name && store["state"] == "member");
            store.is_some_and(|store| !items(&description["replicas"]).contains(&store["store"]))
        };
        let target =
            (0..STORES).map(|n| name((first + n) % STORES)).find(is_free).context("no store is free")?;
        cli.try_change("Move", keyspace, &format!("keyspace move {keyspace} --to {target}")).await.map(drop)
    })
    .await
}

/// Deletes a tenant's keyspace and undeletes it, while its clients keep running. Its history must continue as
/// if it had only been unavailable.
async fn undelete(context: &Context, tenant: &Tenant) -> anyhow::Result<()> {
    let (cli, name) = (&context.cli, &tenant.name);
    tenant.is_deleted.store(true, Ordering::Relaxed);
    cli.delete(name, "1h").await?;
    context.pause(Duration::from_secs(1)).await;
    cli.change(("Undelete", name), &format!("keyspace undelete {name}"), async || cli.exists(name).await)
        .await?;
    tenant.is_deleted.store(false, Ordering::Relaxed);
    Ok(())
}
