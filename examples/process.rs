//! Runs an example's stores as processes, for its tests.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

/// Returns `count` unused loopback addresses.
pub fn addresses(count: usize) -> Vec<String> {
    let sockets: Vec<_> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    sockets.iter().map(|socket| socket.local_addr().unwrap().to_string()).collect()
}

/// A store's process. Dropping it kills the process.
pub struct Process {
    pub child: Child,
    output: BufReader<ChildStdout>,
}

impl Process {
    /// Starts store `id`. Its member list has the first three of `addresses` and its own; a later store joins.
    pub fn start(program: &str, id: usize, dir: &Path, addresses: &[String]) -> Self {
        let members = (1..).zip(addresses).filter(|(other, _)| *other <= 3 || *other == id);
        let mut command = Command::new(program);
        command.arg(if id <= 3 { "found" } else { "join" }).arg(id.to_string()).arg(dir);
        command.args(members.map(|(id, address)| format!("{id}={address}")));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        Self { output: BufReader::new(child.stdout.take().unwrap()), child }
    }

    /// Sends a command and returns the response.
    pub fn ask(&mut self, command: &str) -> String {
        writeln!(self.child.stdin.as_ref().unwrap(), "{command}").unwrap();
        let mut line = String::new();
        assert!(self.output.read_line(&mut line).unwrap() > 0, "the store has exited");
        line.trim_end().to_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
