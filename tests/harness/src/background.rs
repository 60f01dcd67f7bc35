//! A `pontoon` process that is not a store of a [`Cluster`](crate::Cluster).

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};

use crate::launcher::{Process, free_ports};
use crate::program::program;
use crate::wait::PATIENCE;

/// A `pontoon` command in the background. Dropping it kills the process.
#[derive(Debug)]
pub struct Background(Process);

impl Background {
    /// Starts a command that logs only errors.
    pub fn start(args: &[&str]) -> Self {
        let mut command = Command::new(program());
        command.args(args);
        Self::spawn(command)
    }

    /// Like [`Self::start`], for a prepared command.
    pub fn spawn(mut command: Command) -> Self {
        command.args(["--log", "error"]).stdin(Stdio::null()).stdout(Stdio::piped());
        Self(Process::spawn(&mut command).expect("the binary runs"))
    }

    /// Takes the standard output.
    pub fn take_stdout(&mut self) -> ChildStdout {
        self.0.take_stdout().expect("piped")
    }

    /// Waits for the `ready` line of a store.
    pub fn wait_ready(&mut self) {
        let (stdout, (send, received)) = (self.take_stdout(), std::sync::mpsc::channel());
        std::thread::spawn(move || send.send(BufReader::new(stdout).lines().next()));
        let line = received.recv_timeout(PATIENCE).expect("a line in time");
        assert!(matches!(&line, Some(Ok(line)) if line.starts_with("ready ")), "{line:?}");
    }

    /// Starts a store with a configuration file, and waits until it is ready.
    pub fn serve(config: &Path) -> Self {
        let mut store = Self::start(&["serve", "--config", config.to_str().expect("a printable path")]);
        store.wait_ready();
        store
    }
}

/// The first of three free ports in a row.
pub fn three_ports() -> u16 {
    let rows = std::iter::repeat_with(|| free_ports(3));
    rows.take(1000).find(|ports| ports[2] == ports[0] + 2).expect("three free ports in a row")[0]
}
