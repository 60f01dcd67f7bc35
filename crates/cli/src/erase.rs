//! `keyspace erase` and `log erase`, and the receipt that `backup erase` prints too.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use pontoon_archive::{GroupKind, format_time};
use pontoon_common::UsageError;
use pontoon_proto::v1::erasure_place::State;
use pontoon_proto::v1::erasures_client::ErasuresClient;
use pontoon_proto::v1::{EraseRequest, ErasurePlace, ErasureReceipt, GetReceiptRequest};
use serde::Serialize;

use crate::connect::{Retry, Unanswered, ask_any};
use crate::group::{TypedId, typed_id};
use crate::output::{Hex, note, table};
use crate::{Global, units};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `keyspace erase` and `log erase`.
#[derive(Args, Debug)]
pub(crate) struct EraseArgs {
    /// The name that it had when it was deleted
    name: String,
    /// Its id, as `delete` and `list --deleted` show it; there is no prompt
    #[arg(long, value_name = "ID", value_parser = typed_id)]
    id: TypedId,
    /// Wait this long for the stores, the backup and a standby; the erasure continues afterwards
    #[arg(long, value_name = "D", default_value = "15m", value_parser = units::duration)]
    wait: Duration,
}

/// The proof of an erasure.
#[derive(Serialize)]
pub(crate) struct Receipt {
    kind: GroupKind,
    name: String,
    id: Hex,
    shards: Vec<Shard>,
    /// `null` for an erasure from a backup alone.
    cluster: Option<Hex>,
    /// Whether the registry or the backup still knew that the id had this name.
    identified: bool,
    requested: String,
    checked: String,
    /// Whether nothing within reach remains.
    complete: bool,
    places: Vec<Place>,
}

#[derive(Serialize)]
struct Shard {
    name: String,
    id: Hex,
}

#[derive(Serialize)]
struct Place {
    kind: String,
    name: String,
    state: String,
    until: Option<String>,
    detail: String,
}

/// Turns a protobuf name such as `STATE_OUT_OF_REACH` into `out-of-reach`.
fn word(name: &str) -> String {
    name.split_once('_').map_or(name, |(_, rest)| rest).to_lowercase().replace('_', "-")
}

impl From<ErasurePlace> for Place {
    fn from(place: ErasurePlace) -> Self {
        let (kind, state) = (word(place.kind().as_str_name()), word(place.state().as_str_name()));
        Self { kind, name: place.name, state, until: place.until_ms.map(format_time), detail: place.detail }
    }
}

fn shards(names: BTreeMap<u64, String>) -> Vec<Shard> {
    names.into_iter().map(|(id, name)| Shard { name, id: Hex(id) }).collect()
}

impl From<ErasureReceipt> for Receipt {
    fn from(receipt: ErasureReceipt) -> Self {
        Self {
            kind: if receipt.is_log { GroupKind::Log } else { GroupKind::Keyspace },
            name: receipt.name,
            id: Hex(receipt.id),
            shards: shards(receipt.shards),
            cluster: (receipt.cluster != 0).then_some(Hex(receipt.cluster)),
            identified: receipt.is_identified,
            requested: format_time(receipt.requested_ms),
            checked: format_time(receipt.checked_ms),
            complete: receipt.complete,
            places: receipt.places.into_iter().map(Place::from).collect(),
        }
    }
}

impl Receipt {
    fn text(&self) -> String {
        let mut subject = format!("{} {} (id {})", self.kind.noun(), self.name, self.id);
        for shard in &self.shards {
            subject = format!("{subject}, shard {} (id {})", shard.name, shard.id);
        }
        let cluster = self.cluster.map(|cluster| format!(" in cluster {cluster}")).unwrap_or_default();
        let verdict =
            if self.complete { "erased from every place within reach" } else { "not completely erased" };
        let doubt = if self.identified { "" } else { "\nthe cluster no longer knows which name this id had" };
        let or_dash = |text: &str| if text.is_empty() { "-" } else { text }.to_owned();
        let row = |it: &Place| {
            let until = it.until.as_deref().unwrap_or_default();
            [it.kind.clone(), or_dash(&it.name), it.state.clone(), or_dash(until), it.detail.clone()]
        };
        format!(
            "{subject}{cluster}: {verdict}\nrequested at {}, checked at {}{doubt}\n\n{}",
            self.requested,
            self.checked,
            table(&["place", "name", "state", "until", "detail"], self.places.iter().map(row))
        )
    }

    /// Prints the receipt, and fails unless it is complete.
    pub(crate) fn print(&self, global: &Global) -> anyhow::Result<()> {
        global.output.print(self, Self::text)?;
        if !self.complete {
            bail!(
                "data of {} remains where the receipt says `pending` or `remains`; run the command again for a new receipt",
                self.name
            );
        }
        Ok(())
    }
}

/// Returns an id that cannot be read as both a decimal and a hexadecimal number.
pub(crate) fn unambiguous(id: TypedId) -> Result<u64, UsageError> {
    id.certain().ok_or_else(|| UsageError::new("--id may be decimal or hexadecimal; give all 16 hex digits"))
}

/// Erases a deleted keyspace or log, waits for the places that are working on it, and prints the receipt.
pub(crate) async fn erase(kind: GroupKind, args: EraseArgs, global: &Global) -> anyhow::Result<()> {
    let (EraseArgs { name, id, wait }, began) = (args, Instant::now());
    let request = EraseRequest { name, id: unambiguous(id)?, is_log: kind == GroupKind::Log };
    let erase = async |channel| ErasuresClient::new(channel).erase(request.clone()).await;
    let (mut receipt, mut awaited) = (ask_any(global, Retry::Always, erase).await?, Vec::new());
    loop {
        let pending = receipt.places.iter().filter(|place| place.state() == State::Pending);
        let describe = |it: &ErasurePlace| {
            format!("{} {}", word(it.kind().as_str_name()), it.name).trim_end().to_owned()
        };
        let pending: Vec<_> = pending.map(describe).collect();
        if pending.is_empty() || began.elapsed() >= wait {
            return Receipt::from(receipt).print(global);
        }
        if pending != awaited {
            note(&format!("waiting for: {}", pending.join(", ")));
            awaited = pending;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let get = async |channel| {
            ErasuresClient::new(channel).get_receipt(GetReceiptRequest { id: request.id }).await
        };
        match ask_any(global, Retry::Always, get).await {
            Ok(newer) => receipt = newer,
            // The erasure continues while a store restarts.
            Err(error) if error.is::<Unanswered>() => {}
            Err(error) => return Err(error),
        }
    }
}
