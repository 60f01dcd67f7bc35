//! The fault that damages the files of two running stores at once. Each keyspace has three replicas, so a good copy remains.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use tokio::time::Instant;

use super::cli::items;
use super::context::Context;
use super::recorder::{Check, retry};
use super::stores::{name, names_problem};
use crate::random::SplitMix64;

/// The setting that makes the stores find the damage that no client reads.
pub(super) const SCRUB_FLAG: &str = "--scrub-interval=10s";

/// The bits that the first round flips in each file; each further round doubles them. Most bytes of a busy store's files are garbage.
const FLIPS_PER_FILE: usize = 8;

/// The problems by which `status` reports damage.
pub(super) const PROBLEMS: [&str; 2] = ["data-damaged", "damage-repaired"];

/// How often the fault flips bits in a store that finds no damage.
const ROUNDS_MAX: usize = 8;

/// Damages both stores, and waits for their scrubs. The first store is damaged again until it reports damage, because all
/// bits can hit garbage, or pages that the store replaces before it reads them.
pub(super) async fn inject(
    context: &Context,
    victims: [usize; 2],
    random: &mut SplitMix64,
) -> anyhow::Result<()> {
    for round in 0..ROUNDS_MAX {
        let victims = if round == 0 { &victims[..] } else { &victims[..1] };
        for victim in victims {
            let kv = context.stores.engine_to_damage(*victim);
            tokio::task::block_in_place(|| flip_bits(&kv, FLIPS_PER_FILE << round, random))?;
        }
        expect_scrubs(context, victims, Instant::now()).await?;
        let status = retry(async || context.cli.run("status --problems").await).await?;
        if names_problem(&status, &PROBLEMS, Some(victims[0])) {
            break;
        }
    }
    Ok(())
}

/// Flips bits in all segment files of the engine in `kv`. Blocks.
fn flip_bits(kv: &Path, flips: usize, random: &mut SplitMix64) -> io::Result<()> {
    for entry in std::fs::read_dir(kv.join("segments"))? {
        // The store may have deleted the file meanwhile.
        let Ok(file) = File::options().read(true).write(true).open(entry?.path()) else { continue };
        let len = usize::try_from(file.metadata()?.len()).unwrap_or_default();
        for _ in 0..flips.min(len) {
            let (at, mut byte) = (random.below(len) as u64, [0]);
            file.read_exact_at(&mut byte, at)?;
            file.write_all_at(&[byte[0] ^ (1 + random.below(255)) as u8], at)?;
        }
        file.sync_data()?;
    }
    Ok(())
}

/// Waits until each of `stores` has completed a scrub that began after `damaged`.
async fn expect_scrubs(context: &Context, stores: &[usize], damaged: Instant) -> anyhow::Result<()> {
    let scrubbed = retry(async || {
        let elapsed_ms = damaged.elapsed().as_millis();
        let status = context.cli.run("status").await?;
        for store in stores.iter().map(|store| name(*store)) {
            let scrub = items(&status["stores"]).iter().find(|it| it["name"] == store).map(|it| &it["scrub"]);
            let began_ms_ago =
                scrub.and_then(|it| Some(it["ended_ms_ago"].as_u64()? + it["took_ms"].as_u64()?));
            ensure!(
                began_ms_ago.is_some_and(|ago| u128::from(ago) < elapsed_ms),
                "{store} has not scrubbed its data"
            );
        }
        Ok(())
    });
    scrubbed.await.context(Check::Status)
}
