//! `pontoon debug bundle`: collects what is needed to analyse a problem from all stores, into one tar archive.
//!
//! The stores report only names, counts, settings and their log output, so the archive has no keys, values or credentials.

use std::fmt::Write as _;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Context as _;
use clap::Subcommand;
use pontoon_common::diagnosis::{Evidence, Verdict};
use pontoon_proto::v1::{HealthRequest, HealthResponse, StatusRequest, StoreDebug, StoreHealth};
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask};
use crate::health::Names;
use crate::output::{Hex, or_dash, table};
use crate::paint::Paint;
use crate::status::overview;

/// The subcommands of `debug`.
#[derive(Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Collect the status, settings, metrics, recent logs and Raft state of all stores, without keys, values or secrets
    Bundle {
        /// The tar archive to create [default: pontoon-debug-TIME.tar]
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

#[derive(Serialize)]
struct Bundle {
    file: PathBuf,
    stores: Vec<String>,
    /// The stores that did not respond, or sent only their health.
    incomplete: Vec<String>,
}

/// Runs a subcommand.
pub(crate) async fn run(DebugCommand::Bundle { file }: DebugCommand, global: &Global) -> anyhow::Result<()> {
    let request = HealthRequest { debug: true, ..HealthRequest::default() };
    let mut health = ask(global, Retry::Always, async |client| client.health(request.clone()).await).await?;
    let status =
        ask(global, Retry::Always, async |client| client.status(StatusRequest::default()).await).await?;
    let (now, names) = (SystemTime::now(), Names::of(&health.stores));
    let mut archive = Tar {
        builder: tar::Builder::new(Vec::new()),
        modified_s: now.duration_since(SystemTime::UNIX_EPOCH)?.as_secs(),
    };
    let verdict = Verdict::of(&health);
    let found = verdict.all();
    let paint = Paint { colours: false, columns: 120 };
    let summary = overview::verdict(&verdict, false, paint);
    archive.add("", "status.txt", &overview::page(&health, &summary, &Evidence::of(&health), paint))?;
    archive.add("", "problems.json", &serde_json::to_string_pretty(&found)?)?;
    archive.add("", "groups-and-links.txt", &format!("{status:#?}"))?;
    let mut incomplete: Vec<_> = health.silent.iter().map(|silent| names.name(Hex(silent.store))).collect();
    let mut stores = Vec::new();
    for mut report in std::mem::take(&mut health.reports) {
        match report.debug.take() {
            Some(debug) => add_debug(&mut archive, &report, &debug, &names)?,
            None => incomplete.push(report.name.clone()),
        }
        archive.add(&directory(&report), "health.txt", &format!("{report:#?}"))?;
        stores.push(report.name);
    }
    archive.add("", "cluster.txt", &format!("{:#?}", HealthResponse { group: None, ..health }))?;
    let time = humantime::format_rfc3339_seconds(now).to_string().replace(['-', ':'], "");
    let file = file.unwrap_or_else(|| format!("pontoon-debug-{time}.tar").into());
    write_new(&file, &archive.builder.into_inner()?)
        .with_context(|| format!("cannot create the new file {}", file.display()))?;
    global.output.print(&Bundle { file, stores, incomplete }, |bundle| {
        let mut text =
            format!("wrote {} with the reports of {}", bundle.file.display(), bundle.stores.join(", "));
        if !bundle.incomplete.is_empty() {
            let _ = write!(
                text,
                "\nit has no logs and metrics of {}: collect their logs yourself",
                bundle.incomplete.join(", ")
            );
        }
        text
    })
}

fn directory(report: &StoreHealth) -> String {
    format!("stores/{}", report.name.replace(['/', '\0'], "_"))
}

fn add_debug(
    archive: &mut Tar,
    report: &StoreHealth,
    debug: &StoreDebug,
    names: &Names,
) -> std::io::Result<()> {
    let settings: Vec<_> =
        report.settings.iter().map(|setting| format!("--{}={}", setting.name, setting.value)).collect();
    let replicas = debug.replicas.iter().map(|replica| {
        let leader = or_dash(replica.leader.map(|leader| names.name(Hex(leader))));
        let [term, commit, applied] = [replica.term, replica.commit, replica.applied].map(|n| n.to_string());
        [replica.group.clone(), Hex(replica.group_id).to_string(), leader, term, commit, applied]
    });
    let directory = directory(report);
    archive.add(&directory, "settings.txt", &settings.join("\n"))?;
    archive.add(
        &directory,
        "raft.txt",
        &table(&["group", "id", "leader", "term>", "commit>", "applied>"], replicas),
    )?;
    archive.add(&directory, "metrics.txt", debug.metrics.trim_end())?;
    archive.add(&directory, "log.txt", debug.log.trim_end())
}

/// Creates a file that only its owner can read, and removes it again if the write fails.
fn write_new(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(bytes).and_then(|()| file.sync_all()).inspect_err(|_| drop(std::fs::remove_file(path)))
}

/// An archive of text files below `pontoon-debug/`, in POSIX's ustar format.
struct Tar {
    builder: tar::Builder<Vec<u8>>,
    modified_s: u64,
}

impl Tar {
    /// Appends a file with `text` and a final line feed.
    fn add(&mut self, directory: &str, name: &str, text: &str) -> std::io::Result<()> {
        let (mut header, text) = (tar::Header::new_ustar(), format!("{text}\n"));
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(self.modified_s);
        header.set_size(text.len() as u64);
        self.builder.append_data(
            &mut header,
            Path::new("pontoon-debug").join(directory).join(name),
            text.as_bytes(),
        )
    }
}
