//! Erases a tenant, and checks that its data is gone from the stores and from the backup.

use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::cli::items;
use super::context::{BACKUP_PREFIX, Context};
use super::recorder::{Check, DEADLINE, retry};
use super::stores::{STORES, name};

/// Each attempt of `keyspace erase` waits this long. The cluster continues the erasure between the attempts.
const ERASE_WAIT: Duration = Duration::from_secs(DEADLINE.as_secs() / 6);

/// Creates a keyspace with a recognizable value, waits until the backup has it, and erases the keyspace.
pub(super) async fn erase(context: &Context, number: u64) -> anyhow::Result<()> {
    let (cli, url) = (&context.cli, context.bucket.url(BACKUP_PREFIX));
    let (keyspace, secret) = (format!("erased-{number}"), format!("secret-of-the-erased-tenant-{number}"));
    cli.change(("Create", &keyspace), &format!("keyspace create {keyspace}"), async || {
        cli.exists(&keyspace).await
    })
    .await?;
    let described = cli.run_until_success(&format!("keyspace describe {keyspace}")).await?;
    let id = described["id"].as_str().context("`keyspace describe` printed no id")?;
    cli.run_until_success(&format!("put key {secret} --keyspace {keyspace}")).await?;
    let restore = format!("restore {url} --keyspace {keyspace} --as never-{number} --dry-run");
    cli.run_until_success(&restore).await.context(Check::Restores)?;

    cli.delete(&keyspace, "1h").await?;
    let erased = retry(async || {
        let receipt =
            cli.run(&format!("keyspace erase {keyspace} --id {id} --wait {}s", ERASE_WAIT.as_secs())).await?;
        let is_open = |place: &serde_json::Value| place["state"] == "pending" || place["state"] == "remains";
        ensure!(!items(&receipt["places"]).iter().any(is_open), "the receipt is {receipt}");
        Ok(())
    });
    erased.await.context(Check::Erasures)?;
    if cli.run(&restore).await.is_ok() {
        context.recorder.violate(Check::Erasures, format!("the backup still restores {keyspace}"));
    }
    for store in 0..STORES {
        if let Some(file) = context.stores.find_text(store, &secret).await? {
            context
                .recorder
                .violate(Check::Erasures, format!("{} has the value of {keyspace} in {file}", name(store)));
        }
    }
    context.recorder.count(Check::Erasures);
    Ok(())
}
