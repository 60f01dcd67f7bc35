//! `pontoon keyspace create` and `set`, and the two calls behind them.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use pontoon_common::{UsageError, keyspace_name};
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{Keyspace, KeyspaceDescription, NewKeyspace, UpdateKeyspaceRequest};

use super::access::set_closed;
use super::bulk;
use super::setting_flags::{CREATE, SET, SettingFlags};
use crate::Global;
use crate::connect::{Retry, ask_any};
use crate::group::GroupDescription;
use crate::units;

/// The arguments of `keyspace create`.
#[derive(Args, Debug)]
pub(crate) struct CreateArgs {
    /// The keyspace's name: 1 to 63 lower-case letters, digits or inner hyphens
    #[arg(value_parser = keyspace_name, required_unless_present = "from")]
    name: Option<String>,
    /// Create the keyspaces listed in this file (names, CSV or JSON); `-` is standard input
    #[arg(long, value_name = "FILE", conflicts_with = "name")]
    from: Option<PathBuf>,
    #[command(flatten)]
    settings: SettingFlags<CREATE>,
}

/// The arguments of `keyspace set`.
#[derive(Args, Debug)]
pub(crate) struct SetArgs {
    /// The keyspace's name
    pub(crate) name: String,
    #[command(flatten)]
    settings: SettingFlags<SET>,
    /// Remove an alias; repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    remove_alias: Vec<String>,
    /// Return once the change is recorded, before all stores have it and replicas have moved
    #[arg(long)]
    detach: bool,
    /// How long to wait until the change holds; it continues afterwards
    #[arg(long, value_name = "D", default_value = "10m", value_parser = units::positive_duration)]
    wait: Duration,
}

/// Runs `keyspace create`.
pub(crate) async fn run_create(args: CreateArgs, global: &Global) -> anyhow::Result<()> {
    let CreateArgs { name, from, settings: SettingFlags(values) } = args;
    if let (None, Some(from)) = (&name, from) {
        return bulk::create(&from, &values, global).await;
    }
    let definition = values.definition(&name.unwrap_or_default()).map_err(UsageError::new)?;
    let mut keyspace = create(definition, global).await?;
    if keyspace.closed && values.opens() {
        set_closed(&keyspace.name, false, global).await?;
        keyspace.closed = false;
    }
    GroupDescription::from(keyspace).print_ready("keyspace", global)
}

/// Runs `keyspace set`, without printing the result. Returns whether the name is that of a log.
pub(crate) async fn run_set(args: SetArgs, global: &Global) -> anyhow::Result<bool> {
    let SetArgs { name, settings: SettingFlags(values), remove_alias, detach, wait } = args;
    if values.is_empty() && remove_alias.is_empty() {
        return Err(UsageError::new(format!(
            "nothing to set for {name:?}; give a flag such as --replicas 5, or see `pontoon keyspace set --help`"
        ))
        .into());
    }
    update(
        UpdateKeyspaceRequest { remove_aliases: remove_alias, detach, ..values.update(&name) },
        &Global { pending_wait: Some(wait), ..global.clone() },
    )
    .await
    .map(|updated| updated.keyspace.is_some_and(|it| it.is_log))
}

/// Creates a keyspace, and waits until it accepts writes.
pub(crate) async fn create(definition: NewKeyspace, global: &Global) -> anyhow::Result<Keyspace> {
    let created = ask_any(global, Retry::IfNotConnected, async |channel| {
        KeyspacesClient::new(channel).create_keyspace(definition.clone()).await
    });
    Ok(created.await?.keyspace.unwrap_or_default())
}

/// Changes the definition of a keyspace or a log, and returns it once the change holds.
pub(crate) async fn update(
    request: UpdateKeyspaceRequest,
    global: &Global,
) -> anyhow::Result<KeyspaceDescription> {
    let updated = ask_any(global, Retry::Always, async |channel| {
        KeyspacesClient::new(channel).update_keyspace(request.clone()).await
    });
    updated.await
}
