//! `pontoon log describe`.

use pontoon_proto::v1::{DescribeLogRequest, DescribeLogResponse};
use pontoon_raft_core::types::EntryId;
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask};
use crate::group::GroupDescription;
use crate::health::Names;
use crate::keyspace::limits::{self, LimitUsage, Limits};
use crate::output::or_dash;

#[derive(Serialize)]
struct Description {
    #[serde(flatten)]
    log: GroupDescription,
    first: u64,
    last: u64,
    last_id: Option<String>,
    bytes: u64,
    applied: u64,
    trimmed: u64,
    snapshot_bytes: Option<u64>,
    /// `serving`, `restoring` or `fenced`.
    state: &'static str,
    lost: Vec<Lost>,
    quota_bytes: Option<u64>,
    limits: Limits,
    r#use: Option<LimitUsage>,
}

/// The indexes after `after`, up to `through`, which lost entries may have had.
#[derive(Serialize)]
struct Lost {
    after: u64,
    through: u64,
}

pub(super) fn id_text(bytes: &[u8]) -> String {
    let id = bytes.try_into().map(u128::from_be_bytes);
    id.map_or_else(|_| "?".to_owned(), |id| EntryId(id).to_string())
}

pub(crate) async fn described(name: &str, global: &Global) -> anyhow::Result<DescribeLogResponse> {
    let request = DescribeLogRequest { name: name.to_owned() };
    ask(global, Retry::Always, async |client| client.describe_log(request.clone()).await).await
}

pub(crate) async fn describe(name: String, global: &Global) -> anyhow::Result<()> {
    let answer = described(&name, global).await?;
    // A store of release 0.4 has no limits for logs.
    let limits = limits::of(&name, global).await.unwrap_or_default();
    let description = Description {
        log: answer.log.unwrap_or_default().into(),
        first: answer.first,
        last: answer.last,
        last_id: (!answer.last_id.is_empty()).then(|| id_text(&answer.last_id)),
        bytes: answer.bytes,
        applied: answer.applied,
        trimmed: answer.trimmed,
        snapshot_bytes: answer.snapshot_bytes,
        state: match (answer.incoming, answer.fenced) {
            (true, _) => "restoring",
            (_, true) => "fenced",
            _ => "serving",
        },
        lost: answer.lost.iter().map(|lost| Lost { after: lost.after, through: lost.through }).collect(),
        quota_bytes: Some(answer.quota_bytes).filter(|quota| *quota > 0),
        limits: limits.limits.unwrap_or_default().into(),
        r#use: limits.r#use.map(LimitUsage::from),
    };
    let names = Names::ask(global).await;
    global.output.print(&description, |d| {
        let lost =
            d.lost.iter().map(|lost| ("lost indexes", format!("{} to {}", lost.after + 1, lost.through)));
        d.log.describe(
            &names,
            [
                ("state", d.state.to_owned()),
                ("first entry", d.first.to_string()),
                ("last entry", d.last.to_string()),
                ("last id", or_dash(d.last_id.clone())),
                ("trimmed through", or_dash((d.trimmed > 0).then(|| d.trimmed.to_string()))),
                ("snapshot bytes", or_dash(d.snapshot_bytes.map(|bytes| bytes.to_string()))),
                ("bytes", d.bytes.to_string()),
                ("quota bytes", or_dash(d.quota_bytes)),
                ("applied", d.applied.to_string()),
            ]
            .into_iter()
            .chain(lost)
            .chain(d.limits.rows(d.r#use.as_ref())),
        )
    })
}
