//! Prints the running stores, and commands to try next.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pontoon_common::HostPort;
use serde::Serialize;

use super::plan::{DEFAULT_BASE_PORT, Plan};
use crate::outlet;
use crate::output::{OutputFormat, or_dash, table};
use crate::setup::init;

#[derive(Serialize)]
struct Summary<'a> {
    data_dir: &'a Path,
    temporary: bool,
    stores: Vec<StoreSummary<'a>>,
    keyspaces: &'a [String],
    /// With `--secure`, the configuration file that logs in as the admin.
    admin_config: Option<PathBuf>,
}

#[derive(Serialize)]
struct StoreSummary<'a> {
    name: &'a str,
    client: &'a HostPort,
    peer: &'a HostPort,
    metrics: &'a HostPort,
    pid: Option<u32>,
    data_dir: &'a Path,
    log: &'a Path,
}

/// Prints the summary to standard output.
pub(super) fn print(
    plan: &Plan,
    pids: &[Option<u32>],
    temporary: bool,
    keyspaces: &[String],
    took: Duration,
    output: OutputFormat,
) -> anyhow::Result<()> {
    let stores = plan.stores.iter().zip(pids).map(|(store, pid)| StoreSummary {
        name: &store.name,
        client: &store.client,
        peer: &store.peer,
        metrics: &store.metrics,
        pid: *pid,
        data_dir: &store.data_dir,
        log: &store.log,
    });
    let admin_config = plan.admin_dir().map(|dir| dir.join(init::CONFIG));
    let summary =
        Summary { data_dir: &plan.home, temporary, stores: stores.collect(), keyspaces, admin_config };
    // A non-blocking write: the cluster must keep running even if standard output is closed or stalled.
    outlet::stdout().line(&output.text(&summary, |summary| text(plan, summary, took))?);
    Ok(())
}

fn text(plan: &Plan, summary: &Summary<'_>, took: Duration) -> String {
    let stores = table(
        &["store", "clients", "peers", "metrics", "pid>"],
        summary.stores.iter().map(|store| {
            [
                store.name.to_owned(),
                store.client.to_string(),
                store.peer.to_string(),
                store.metrics.to_string(),
                or_dash(store.pid),
            ]
        }),
    );
    let pontoon = program(&plan.program);
    let first = &summary.stores[0];
    let last = &summary.stores[summary.stores.len() - 1];
    // No suggested command needs the store that the user is invited to kill.
    let victim = summary.stores.get(1).filter(|_| summary.stores.len() > 2);
    let kept = summary.stores.iter().filter(|store| victim.is_none_or(|victim| victim.name != store.name));
    let kept = kept.map(|store| store.client.to_string()).collect::<Vec<_>>().join(",");
    // The suggested commands need no `--endpoints` if the first store listens on the default port.
    let endpoints = if first.client.port() == DEFAULT_BASE_PORT {
        String::new()
    } else {
        format!(" --endpoints {}", first.client)
    };
    let keep = if summary.temporary { " (removed at the end)" } else { "" };
    let keyspace = summary.keyspaces.first().map_or("tenant-a", String::as_str);
    let port = first.client.port();

    let mut text = String::new();
    // Writing to a string cannot fail.
    let mut line = |arguments: std::fmt::Arguments<'_>| {
        let _ = writeln!(text, "{arguments}");
    };
    line(format_args!(
        "{} stores serve after {:.1} s; data and logs in {}{keep}\n\n{stores}\n\nTry next, in another terminal:",
        summary.stores.len(),
        took.as_secs_f64(),
        summary.data_dir.display()
    ));
    match &summary.admin_config {
        Some(config) => line(format_args!(
            "  export PONTOON_CONFIG={}\n  {pontoon} console    # opens the web console",
            config.display()
        )),
        None => line(format_args!("  open http://{}/ in a browser", first.metrics)),
    }
    line(format_args!("  {pontoon} put greeting hello{endpoints}"));
    line(format_args!("  {pontoon} get greeting --endpoints {}", last.client));
    line(format_args!("  {pontoon} status{endpoints}"));
    line(format_args!("  {pontoon} bench put --endpoints {kept}"));
    if let Some(StoreSummary { name, pid: Some(pid), .. }) = victim {
        line(format_args!("  kill -9 {pid}    # {name} dies, the others keep serving"));
    }
    line(format_args!("\netcd's tools and clients work too:"));
    let tls = |dir: PathBuf| {
        format!(" --cacert={0}/ca.pem --cert={0}/admin.pem --key={0}/admin.key", dir.display())
    };
    let tls = plan.admin_dir().map(tls).unwrap_or_default();
    line(format_args!("  ETCDCTL_API=3 etcdctl --endpoints={kept}{tls} endpoint status -w table"));
    // With TLS, a host name cannot select the keyspace, because no certificate can cover `*.localhost`: a
    // wildcard needs two labels after it.
    let by_host = summary.admin_config.is_none();
    let hint = if by_host { "; a host name can begin with its name" } else { "" };
    line(format_args!("\nA keyspace has its own keys and revisions{hint}:"));
    if summary.keyspaces.is_empty() {
        line(format_args!("  {pontoon} keyspace create {keyspace}{endpoints}"));
    }
    let named = if by_host {
        format!("--endpoints {keyspace}.localhost:{port}")
    } else {
        format!("--keyspace {keyspace}")
    };
    line(format_args!("  {pontoon} put greeting 'only here' {named}"));
    line(format_args!("  {pontoon} get greeting --keyspace {keyspace}{endpoints}"));
    line(format_args!("\nCtrl-C stops all."));
    text.truncate(text.trim_end().len());
    text
}

/// The command that runs this binary: its name if it is on `PATH`, or a relative path if it is below the working directory.
fn program(path: &Path) -> String {
    let name = path.file_name().unwrap_or(path.as_os_str());
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let first = std::env::split_paths(&dirs).map(|dir| dir.join(name)).find(|file| file.is_file());
    if first.is_some_and(|first| first.canonicalize().is_ok_and(|first| first == path)) {
        return name.display().to_string();
    }
    let below = std::env::current_dir().ok().and_then(|dir| path.strip_prefix(dir).ok());
    match below {
        Some(relative) => format!("./{}", relative.display()),
        None => path.display().to_string(),
    }
}
