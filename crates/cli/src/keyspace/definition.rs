//! `pontoon keyspace create`, `set`, `limit`, `close` and `open`, and the two calls behind them. A store before 0.2.0 gets the older
//! calls instead.

use std::path::PathBuf;

use clap::Args;
use pontoon_cluster::{UsageError, keyspace_name};
use pontoon_node::meta::{KeyspaceChange, initial_settings, stored_definition};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::limits_client::LimitsClient;
use pontoon_proto::v1::operators_client::OperatorsClient;
use pontoon_proto::v1::placement_client::PlacementClient;
use pontoon_proto::v1::{
    CloseKeyspaceRequest, CreateClosedKeyspaceRequest, CreateKeyspaceRequest, DescribeKeyspaceRequest,
    Keyspace, KeyspaceLimits, NewKeyspace, SetKeyspaceRequest, SetLimitsRequest, UpdateKeyspaceRequest,
};
use serde::Serialize;
use tonic::{Code, Response, Status};

use super::setting_flags::{CREATE, SET, SettingFlags, Values};
use super::{bulk, limits};
use crate::Global;
use crate::connect::{Retry, StoreChannel, ask_any};
use crate::placed::Placed;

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
}

/// Runs `keyspace create`.
pub(crate) async fn run_create(args: CreateArgs, global: &Global) -> anyhow::Result<()> {
    let CreateArgs { name, from, settings: SettingFlags(values) } = args;
    if let (None, Some(from)) = (&name, from) {
        return bulk::create(&from, &values, global).await;
    }
    let definition = values.definition(&name.unwrap_or_default()).map_err(UsageError::new)?;
    Placed::from(create(definition, global).await?).print_ready("keyspace", global)
}

/// Runs `keyspace set`, without printing the result.
pub(crate) async fn run_set(args: SetArgs, global: &Global) -> anyhow::Result<()> {
    let SetArgs { name, settings: SettingFlags(values), remove_alias } = args;
    if values.is_empty() && remove_alias.is_empty() {
        return Err(UsageError::new(format!(
            "nothing to set for {name:?}; give a flag such as --replicas 5, or see `pontoon keyspace set --help`"
        ))
        .into());
    }
    update(UpdateKeyspaceRequest { remove_aliases: remove_alias, ..values.update(&name) }, global)
        .await
        .map(drop)
}

/// Runs `keyspace limit`.
pub(crate) async fn run_limit(name: String, values: &Values, global: &Global) -> anyhow::Result<()> {
    if values.is_empty() {
        return Err(UsageError::new(format!(
            "no limit to change for {name:?}; give one, such as --requests 500/s; `pontoon keyspace limit --help` lists \
             the flags, and `pontoon keyspace describe {name}` shows the current limits"
        ))
        .into());
    }
    let after = update(values.update(&name), global).await?;
    limits::print(name, after, global)
}

/// Runs `keyspace close` or `keyspace open`.
pub(crate) async fn run_close(name: String, closed: bool, global: &Global) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Access {
        name: String,
        closed: bool,
    }
    let definition = Some(NewKeyspace { name: name.clone(), closed, ..NewKeyspace::default() });
    update(
        UpdateKeyspaceRequest { definition, fields: vec!["closed".to_owned()], ..Default::default() },
        global,
    )
    .await?;
    global.output.print(&Access { name, closed }, |access| {
        let to = if access.closed {
            "closed to all but operators, its owners and bound certificates"
        } else {
            "open to all clients"
        };
        format!("keyspace {} is {to}", access.name)
    })
}

/// Returns whether a store has refused a call because it does not know it. Such a store demands the admin role for it first.
fn is_unknown_call(status: &Status) -> bool {
    status.code() == Code::Unimplemented
        || (status.code() == Code::PermissionDenied && status.message().contains("needs an admin"))
}

/// Creates a keyspace, and waits until it accepts writes.
pub(crate) async fn create(definition: NewKeyspace, global: &Global) -> anyhow::Result<Keyspace> {
    ask_any(global, Retry::IfNotConnected, async |channel| {
        match KeyspacesClient::new(channel.clone()).create_keyspace(definition.clone()).await {
            Err(status) if is_unknown_call(&status) => {
                create_on_older_store(channel, definition.clone()).await.map(Response::new)
            }
            created => Ok(created?.map(|created| created.keyspace.unwrap_or_default())),
        }
    })
    .await
}

/// Changes a keyspace's definition. If the update changes limits, returns all limits after it.
async fn update(request: UpdateKeyspaceRequest, global: &Global) -> anyhow::Result<KeyspaceLimits> {
    ask_any(global, Retry::Always, async |channel| {
        match KeyspacesClient::new(channel.clone()).update_keyspace(request.clone()).await {
            Err(status) if is_unknown_call(&status) => {
                // No command replaces all aliases, so the current ones do not matter.
                let change = KeyspaceChange::new(&request, &[]).map_err(Status::invalid_argument)?;
                let name = request.definition.as_ref().map_or("", |definition| &definition.name);
                update_on_older_store(channel, name, change).await.map(Response::new)
            }
            updated => Ok(updated?.map(|updated| updated.limits.unwrap_or_default())),
        }
    })
    .await
}

async fn create_on_older_store(channel: StoreChannel, definition: NewKeyspace) -> Result<Keyspace, Status> {
    let NewKeyspace { name, replicas, limits, closed, settings, certificates: _ } =
        stored_definition(definition);
    let mut admin = AdminClient::new(channel.clone());
    let created = if closed {
        let request = CreateClosedKeyspaceRequest { name: name.clone(), replicas };
        OperatorsClient::new(channel.clone()).create_closed_keyspace(request).await?.into_inner().keyspace
    } else {
        admin
            .create_keyspace(CreateKeyspaceRequest { name: name.clone(), replicas })
            .await?
            .into_inner()
            .keyspace
    };
    let rest = KeyspaceChange { settings: settings.map(initial_settings), limits, closed: None };
    if rest == KeyspaceChange::default() {
        return Ok(created.unwrap_or_default());
    }
    if let Err(status) = update_on_older_store(channel, &name, rest).await {
        let why = if status.code() == Code::Unimplemented {
            "the store is too old for them"
        } else {
            status.message()
        };
        return Err(Status::failed_precondition(format!(
            "{name:?} is created, but not all its settings are applied: {why}; apply them with `pontoon keyspace set`"
        )));
    }
    Ok(admin
        .describe_keyspace(DescribeKeyspaceRequest { name })
        .await?
        .into_inner()
        .keyspace
        .unwrap_or_default())
}

#[expect(deprecated, reason = "stores before 0.2.0 have only these calls")]
async fn update_on_older_store(
    channel: StoreChannel,
    name: &str,
    change: KeyspaceChange,
) -> Result<KeyspaceLimits, Status> {
    let KeyspaceChange { settings, limits, closed } = change;
    let mut operators = OperatorsClient::new(channel.clone());
    let access = |open| CloseKeyspaceRequest { name: name.to_owned(), open };
    // Close first and open last, so that an interrupted update never exposes the keyspace.
    if closed == Some(true) {
        operators.close_keyspace(access(false)).await?;
    }
    let mut after = KeyspaceLimits::default();
    if let Some(change) = limits {
        let request = SetLimitsRequest { name: name.to_owned(), change: Some(change) };
        after = LimitsClient::new(channel.clone())
            .set_limits(request)
            .await?
            .into_inner()
            .limits
            .unwrap_or_default();
        // A store from before `record_authors` ignores the field.
        if change.record_authors() && !after.record_authors() {
            return Err(Status::failed_precondition(
                "the store is of an earlier version that cannot record authors; upgrade all stores",
            ));
        }
    }
    if let Some(settings) = settings {
        PlacementClient::new(channel)
            .set_keyspace(SetKeyspaceRequest { name: name.to_owned(), ..settings })
            .await?;
    }
    if closed == Some(false) {
        operators.close_keyspace(access(true)).await?;
    }
    Ok(after)
}
