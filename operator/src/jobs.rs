//! The child processes that fill keyspaces, at most one for each resource.
//!
//! Nothing about a job is persistent. Each command can be killed and run again, so a restarted controller starts it again.

use std::collections::{HashMap, VecDeque};
use std::path::Path;
use std::process::Stdio;
use std::sync::Mutex;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::failure::{Failure, Result};

/// The limits on concurrent jobs, in total and per namespace. An import runs until its tenant requests the
/// cut-over, so one namespace must not be able to take all job slots.
const JOBS_MAX: usize = 16;
const JOBS_PER_NAMESPACE_MAX: usize = 4;
/// The maximum number of lines from a failed job's standard error that are included in its error message.
const ERROR_LINES_MAX: usize = 3;

/// A `pontoon` command. It runs in a temporary directory of its own.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Invocation {
    pub args: Vec<String>,
    pub env: Vec<(&'static str, String)>,
    /// The name and contents of each file to create in the command's temporary directory.
    pub files: Vec<(&'static str, Vec<u8>)>,
}

pub enum State {
    Absent,
    Running,
    /// The command's standard output, or its error.
    Ended(std::result::Result<String, String>),
}

struct Job {
    namespace: String,
    invocation: Invocation,
    enter: Option<oneshot::Sender<()>>,
    task: JoinHandle<std::result::Result<String, String>>,
}

/// The jobs, by the UID of their resource.
#[derive(Default)]
pub struct Jobs(Mutex<HashMap<String, Job>>);

async fn supervise(mut child: Child, enter: oneshot::Receiver<()>) -> std::result::Result<String, String> {
    let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let (Some(mut stdin), Some(mut stdout), Some(stderr)) = pipes else {
        unreachable!("all three are piped")
    };
    let press_enter = async {
        if enter.await.is_ok() {
            // Ignore a write error: it means that the child has exited, and its exit status reports why.
            let _ = stdin.write_all(b"\n").await;
        }
        std::future::pending().await
    };
    let last_errors = async {
        let (mut lines, mut last) = (BufReader::new(stderr).split(b'\n'), VecDeque::new());
        while let Ok(Some(line)) = lines.next_segment().await {
            last.push_back(String::from_utf8_lossy(&line).into_owned());
            last.drain(..last.len().saturating_sub(ERROR_LINES_MAX));
        }
        Vec::from(last).join("\n")
    };
    let mut output = String::new();
    let (status, _, errors) = tokio::select! {
        ended = async { tokio::join!(child.wait(), stdout.read_to_string(&mut output), last_errors) } => ended,
        never = press_enter => never,
    };
    match status.map_err(|error| error.to_string())? {
        status if status.success() => Ok(output),
        status => Err(format!("{errors} ({status})")),
    }
}

impl Jobs {
    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<String, Job>> {
        self.0.lock().expect("not poisoned")
    }

    /// Starts a job. Returns `false` if too many are running.
    pub fn start(&self, uid: &str, namespace: &str, program: &Path, invocation: Invocation) -> Result<bool> {
        let mut jobs = self.lock();
        let running = || jobs.values().filter(|job| !job.task.is_finished());
        if running().count() >= JOBS_MAX
            || running().filter(|job| job.namespace == namespace).count() >= JOBS_PER_NAMESPACE_MAX
        {
            return Ok(false);
        }
        let dir = tempfile::tempdir()?;
        for (name, contents) in &invocation.files {
            std::fs::write(dir.path().join(name), contents)?;
        }
        let child = Command::new(program)
            .args(&invocation.args)
            .envs(invocation.env.iter().cloned())
            .env("TMPDIR", dir.path())
            .current_dir(dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| Failure::internal(format!("cannot run {}: {error}", program.display())))?;
        let (enter, entered) = oneshot::channel();
        let task = tokio::spawn(async move {
            let _dir = dir;
            supervise(child, entered).await
        });
        jobs.insert(
            uid.to_owned(),
            Job { namespace: namespace.to_owned(), invocation, enter: Some(enter), task },
        );
        Ok(true)
    }

    /// Returns the state of a resource's job. A finished job is returned as `Ended` once, and is `Absent` after that.
    pub async fn poll(&self, uid: &str) -> State {
        let ended = {
            let mut jobs = self.lock();
            if jobs.get(uid).is_some_and(|job| !job.task.is_finished()) {
                return State::Running;
            }
            jobs.remove(uid)
        };
        match ended {
            Some(job) => State::Ended(job.task.await.unwrap_or_else(|error| Err(error.to_string()))),
            None => State::Absent,
        }
    }

    pub fn runs(&self, uid: &str, invocation: &Invocation) -> bool {
        self.lock().get(uid).is_some_and(|job| job.invocation == *invocation)
    }

    /// Writes a line to the job's standard input, once. That starts an import's cut-over.
    pub fn press_enter(&self, uid: &str) {
        if let Some(enter) = self.lock().get_mut(uid).and_then(|job| job.enter.take()) {
            let _ = enter.send(());
        }
    }

    /// Kills the job, if there is one.
    pub async fn stop(&self, uid: &str) {
        let job = self.lock().remove(uid);
        if let Some(job) = job {
            job.task.abort();
            let _ = job.task.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(jobs: &Jobs, uid: &str, namespace: &str, script: &str) -> bool {
        let files = vec![("file", b"contents".to_vec())];
        let invocation =
            Invocation { args: vec!["-c".into(), script.into()], files, ..Invocation::default() };
        jobs.start(uid, namespace, Path::new("/bin/sh"), invocation).unwrap()
    }

    async fn result(jobs: &Jobs, uid: &str) -> std::result::Result<String, String> {
        loop {
            match jobs.poll(uid).await {
                State::Ended(result) => return result,
                State::Running => tokio::time::sleep(std::time::Duration::from_millis(5)).await,
                State::Absent => panic!("the job is lost"),
            }
        }
    }

    #[tokio::test]
    async fn a_job_gets_its_files_and_input_and_reports_its_last_errors() {
        let jobs = Jobs::default();
        assert!(
            start(&jobs, "a", "n", "read line && cat file") && start(&jobs, "b", "n", "seq 9 >&2; exit 3")
        );
        jobs.press_enter("a");
        assert_eq!(result(&jobs, "a").await.unwrap(), "contents");
        assert_eq!(result(&jobs, "b").await.unwrap_err(), "7\n8\n9 (exit status: 3)");
    }

    #[tokio::test]
    async fn one_namespace_cannot_take_all_job_slots() {
        let jobs = Jobs::default();
        let started = ["1", "2", "3", "4", "5"].map(|uid| start(&jobs, uid, "busy", "read line"));
        assert_eq!(started, [true, true, true, true, false]);
        assert!(start(&jobs, "6", "other", "read line"));
        jobs.stop("1").await;
        assert!(start(&jobs, "5", "busy", "read line"));
    }
}
