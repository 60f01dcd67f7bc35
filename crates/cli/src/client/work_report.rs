//! Reports a command's progress to a store, for display in the web console.

use std::thread::{self, JoinHandle};
use std::time::Duration;

use pontoon_common::random_id;
use pontoon_proto::v1::console_client::ConsoleClient;
use pontoon_proto::v1::{ReportRequest, Work};
use tokio::runtime::Builder;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::Global;
use crate::connect::{Retry, ask_any};

/// The interval between reports, which also serve as heartbeats: a store considers a command dead after 15 seconds without one.
/// A command that ends within one interval is never reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout of a report. The command waits for its final report before it exits.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Reports progress from a background thread. Errors are ignored, because the command does not depend on the reports.
pub(crate) struct WorkReporter {
    work: Option<watch::Sender<Work>>,
    reporter: Option<JoinHandle<()>>,
}

impl WorkReporter {
    /// Starts reporting. `kind` is the kind of task, as listed in `console.proto`. An empty `keyspace` means
    /// all keyspaces. `place` is the directory or URL that the command uses, without secrets.
    pub(crate) fn begin(global: &Global, kind: &str, keyspace: &str, place: &str) -> Self {
        let work = Work {
            kind: kind.to_owned(),
            keyspace: keyspace.to_owned(),
            place: place.to_owned(),
            ..Work::default()
        };
        let (work, updates) = watch::channel(work);
        let (global, id) = (global.clone(), random_id().unwrap_or_default());
        let reporter = move || {
            if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
                runtime.block_on(report_loop(&global, id, updates));
            }
        };
        let reporter = thread::Builder::new().name("progress-report".to_owned()).spawn(reporter).ok();
        Self { work: Some(work), reporter }
    }

    /// Records that `done` of `total` units are complete. A `total` of 0 means unknown.
    pub(crate) fn at(&self, done: u64, total: u64, unit: &str) {
        if let Some(work) = &self.work {
            work.send_modify(|work| {
                (work.done, work.total) = (done, total);
                unit.clone_into(&mut work.unit);
            });
        }
    }
}

impl Drop for WorkReporter {
    fn drop(&mut self) {
        self.work = None;
        let _ = self.reporter.take().map(JoinHandle::join);
    }
}

async fn report_loop(global: &Global, id: u64, mut updates: watch::Receiver<Work>) {
    let mut is_known = false;
    let ended = async |updates: &mut watch::Receiver<Work>| while updates.changed().await.is_ok() {};
    while timeout(REPORT_INTERVAL, ended(&mut updates)).await.is_err() {
        let work = updates.borrow().clone();
        // Remember whether any report was accepted, because only then must the command's end be reported. A
        // store may deny the call to this caller.
        is_known |= report(global, id, Some(work)).await;
    }
    if is_known {
        report(global, id, None).await;
    }
}

async fn report(global: &Global, id: u64, work: Option<Work>) -> bool {
    let request = ReportRequest { id, work };
    let call = ask_any(global, Retry::Always, async |channel| {
        ConsoleClient::new(channel).report(request.clone()).await
    });
    matches!(timeout(REPORT_TIMEOUT, call).await, Ok(Ok(_)))
}
