//! Bulk commands: `keyspace create`, `delete`, `undelete` and `describe` with `--from`. An interrupted command can be run again.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use pontoon_proto::metadata::{ALLOW_FEWER_STORES, STRICT_SETTINGS};
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{
    CreateManyRequest, DescribeManyRequest, DescribeManyResponse, KeyspaceOutcome, NewKeyspace,
};
use prost::Message as _;
use serde::Serialize;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::Global;
use crate::connect::{Retry, StoreChannel, ask_any};
use crate::group::GroupDescription;
use crate::health::Names;
use crate::keyspace::limits::Limits;
use crate::keyspace::list_file;
use crate::keyspace::setting_flags::Values;
use crate::output::{Hex, note};
use crate::progress::Progress;

mod deletion;

pub(crate) use deletion::{delete, undelete};

/// The number of keyspace names in each request. Progress is reported after each response.
const BATCH: usize = 500;
/// The timeout of one response. It is long because a store may be opening thousands of replicas.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of consecutive retries, and the delay before each.
const RETRIES_MAX: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of failures that are printed on standard error.
const FAILURES_SHOWN_MAX: usize = 10;

/// Streams requests until each has a response. Resumes on a new stream after a transient failure.
pub(crate) async fn send_all<A: Clone + Send + 'static, B>(
    global: &Global,
    requests: &[A],
    call: impl AsyncFn(
        StoreChannel,
        tokio_stream::Iter<std::vec::IntoIter<A>>,
    ) -> Result<Response<Streaming<B>>, Status>,
    mut answered: impl FnMut(B),
) -> anyhow::Result<()> {
    let (mut done, mut tries) = (0, 0);
    while done < requests.len() {
        let rest = &requests[done..];
        let mut answers = ask_any(global, Retry::Always, async |channel| {
            call(channel, tokio_stream::iter(rest.to_vec())).await
        })
        .await?;
        let broken = loop {
            match tokio::time::timeout(RESPONSE_TIMEOUT, answers.message()).await {
                Ok(Ok(Some(answer))) => {
                    answered(answer);
                    (done, tries) = (done + 1, 0);
                }
                Ok(Ok(None)) if done == requests.len() => return Ok(()),
                Ok(Ok(None)) => break Status::unavailable("the store has ended the stream"),
                Ok(Err(status)) => break status,
                Err(_elapsed) => {
                    break Status::unavailable(format!("no response within {RESPONSE_TIMEOUT:?}"));
                }
            }
        };
        let is_transient = matches!(
            broken.code(),
            Code::Unavailable
                | Code::DeadlineExceeded
                | Code::ResourceExhausted
                | Code::Unknown
                | Code::Cancelled
        );
        tries += 1;
        if !is_transient || tries > RETRIES_MAX {
            bail!("{}; run the command again to resume", broken.message());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// The outcome of a bulk change.
#[derive(Default, Serialize)]
struct Summary {
    changed: usize,
    unchanged: usize,
    failed: Vec<Failed>,
    keyspaces: Vec<Row>,
}

#[derive(Serialize)]
struct Failed {
    name: String,
    error: String,
}

#[derive(Serialize)]
struct Row {
    name: String,
    id: Hex,
}

impl Summary {
    fn add(&mut self, outcomes: Vec<KeyspaceOutcome>) {
        for KeyspaceOutcome { name, id, unchanged, error } in outcomes {
            if !error.is_empty() {
                self.failed.push(Failed { name, error });
                continue;
            }
            *(if unchanged { &mut self.unchanged } else { &mut self.changed }) += 1;
            if id != 0 {
                self.keyspaces.push(Row { name, id: Hex(id) });
            }
        }
    }

    fn count(&self) -> usize {
        self.changed + self.unchanged + self.failed.len()
    }

    /// Prints the summary, and fails if any keyspace failed. `changed` and `unchanged` are the words to print
    /// after the counts of changed and unchanged keyspaces.
    fn finish(self, global: &Global, [changed, unchanged]: [&str; 2]) -> anyhow::Result<()> {
        let noun = if self.changed == 1 { "keyspace" } else { "keyspaces" };
        global.output.print(&self, |summary| match summary.unchanged {
            0 => format!("{} {noun} {changed}", summary.changed),
            count => format!("{} {noun} {changed}, {count} {unchanged}", summary.changed),
        })?;
        for Failed { name, error } in self.failed.iter().take(FAILURES_SHOWN_MAX) {
            note(&format!("{name}: {error}"));
        }
        if !self.failed.is_empty() {
            bail!(
                "{} of {} keyspaces failed; `--output json` lists them all",
                self.failed.len(),
                self.count()
            );
        }
        Ok(())
    }
}

/// Collects the outcomes of a bulk change and shows its progress.
struct Tally {
    summary: Summary,
    progress: Progress,
    total: usize,
}

impl Tally {
    fn new(total: usize) -> Self {
        Self { summary: Summary::default(), progress: Progress::new(), total }
    }

    fn add(&mut self, outcomes: Vec<KeyspaceOutcome>) {
        self.summary.add(outcomes);
        self.show(self.summary.count());
    }

    /// Shows that `count` keyspaces are done.
    fn show(&mut self, count: usize) {
        let total = self.total;
        self.progress.at(count as u64, total as u64, &format!("{count} of {total} keyspaces"));
    }

    fn finish(self, global: &Global, words: [&str; 2]) -> anyhow::Result<()> {
        drop(self.progress);
        self.summary.finish(global, words)
    }
}

/// Creates the keyspaces of a list. `flags` has the settings for entries that do not have their own.
pub(crate) async fn create(from: &Path, flags: &Values, global: &Global) -> anyhow::Result<()> {
    let entries = list_file::read(from)?;
    // The output of another cluster may have more replicas than this one has stores, and zones that it lacks.
    let is_output = entries.iter().all(|entry| entry.is_output);
    let definitions = list_file::definitions(from, &entries, flags)?;
    let requests: Vec<_> =
        definitions.chunks(BATCH).map(|batch| CreateManyRequest { keyspaces: batch.to_vec() }).collect();
    let call = async |channel, requests| {
        let mut request = Request::new(requests);
        let mode = if is_output { ALLOW_FEWER_STORES } else { STRICT_SETTINGS };
        request.metadata_mut().insert(mode, MetadataValue::from_static("1"));
        KeyspacesClient::new(channel).create_many(request).await
    };
    let mut tally = Tally::new(entries.len());
    let mut outcomes = Vec::new();
    send_all(global, &requests, call, |response| {
        outcomes.extend(response.outcomes);
        tally.show(outcomes.len());
    })
    .await?;
    verify_settings(&definitions, &mut outcomes, global).await?;
    // Another cluster's output shows what was open there, which is no request to open it here.
    let is_new = |outcome: &KeyspaceOutcome| outcome.error.is_empty() && !outcome.unchanged;
    let opens = |entry: &list_file::Entry| {
        if entry.is_output { flags.opens() } else { flags.and(&entry.values).opens() }
    };
    let open = entries.iter().zip(&definitions).zip(&outcomes);
    let open =
        open.filter(|((entry, definition), outcome)| opens(entry) && !definition.closed && is_new(outcome));
    let open: Vec<_> = open.map(|(_, outcome)| outcome.name.clone()).collect();
    let created = describe_all(&open, global).await?.keyspaces.into_iter().filter_map(|one| one.keyspace);
    for keyspace in created.filter(|keyspace| keyspace.closed) {
        super::access::set_closed(&keyspace.name, false, global).await?;
    }
    tally.add(outcomes);
    tally.finish(global, ["created", "existed already"])
}

/// Turns the outcome of each keyspace that lacks a listed setting into a failure. A store does not compare the settings of an
/// existing keyspace, and may omit an alias that is taken.
async fn verify_settings(
    definitions: &[NewKeyspace],
    outcomes: &mut [KeyspaceOutcome],
    global: &Global,
) -> anyhow::Result<()> {
    let done = definitions.iter().zip(outcomes).filter(|(_, outcome)| outcome.error.is_empty());
    let done: Vec<_> =
        done.filter_map(|(definition, outcome)| Some((definition.settings.as_ref()?, outcome))).collect();
    let names: Vec<_> = done.iter().map(|(_, outcome)| outcome.name.clone()).collect();
    let found = describe_all(&names, global).await?.keyspaces.into_iter().filter_map(|one| one.keyspace);
    let found: BTreeMap<_, _> =
        found.map(|keyspace| (keyspace.name, keyspace.settings.unwrap_or_default())).collect();
    for (wanted, outcome) in done {
        let Some(actual) = found.get(&outcome.name) else { continue };
        let mut both = actual.clone();
        // The settings are in place if merging them into the actual ones changes nothing.
        both.auto_compaction = wanted.auto_compaction.or(actual.auto_compaction);
        both.merge(wanted.encode_to_vec().as_slice())?;
        both.aliases.sort_unstable();
        both.aliases.dedup();
        if both != *actual {
            let state = if outcome.unchanged {
                "exists already, and has other settings"
            } else {
                "is created, but lacks the aliases that are taken"
            };
            outcome.error = format!("{:?} {state} (`pontoon keyspace set` changes them)", outcome.name);
        }
    }
    Ok(())
}

async fn describe_all(names: &[String], global: &Global) -> anyhow::Result<DescribeManyResponse> {
    let mut all = DescribeManyResponse::default();
    for names in names.chunks(BATCH) {
        let mut pages = ask_any(global, Retry::Always, async |channel| {
            KeyspacesClient::new(channel)
                .max_decoding_message_size(usize::MAX)
                .describe_many(DescribeManyRequest { names: names.to_vec() })
                .await
        })
        .await?;
        while let Some(page) = pages.message().await.context("the store ended the stream")? {
            all.missing.extend(page.missing);
            all.keyspaces.extend(page.keyspaces);
        }
    }
    Ok(all)
}

#[derive(Serialize)]
struct Described {
    keyspaces: Vec<DescribedRow>,
    missing: Vec<String>,
}

#[derive(Serialize)]
struct DescribedRow {
    #[serde(flatten)]
    keyspace: GroupDescription,
    limits: Limits,
}

/// Describes the keyspaces of a list.
pub(crate) async fn describe(from: &Path, global: &Global) -> anyhow::Result<()> {
    let names: Vec<_> = list_file::read(from)?.into_iter().map(|keyspace| keyspace.name).collect();
    let DescribeManyResponse { keyspaces, missing } = describe_all(&names, global).await?;
    let keyspaces = keyspaces.into_iter().map(|one| DescribedRow {
        keyspace: one.keyspace.unwrap_or_default().into(),
        limits: one.limits.unwrap_or_default().into(),
    });
    let described = Described { keyspaces: keyspaces.collect(), missing };
    let stores = Names::ask(global).await;
    global.output.print(&described, |all| {
        let missing = all.missing.iter().map(|name| format!("\nthere is no keyspace {name:?}"));
        GroupDescription::keyspace_list(all.keyspaces.iter().map(|row| &row.keyspace), &stores)
            + &missing.collect::<String>()
    })?;
    match described.missing.len() {
        0 => Ok(()),
        missing => bail!("{missing} of {} keyspaces do not exist", names.len()),
    }
}
