//! A child process that does not outlive its test.

use std::io;
use std::process::{Child, ChildStderr, ChildStdout, Command, ExitStatus};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// The time that a killed process gets to exit. One that is blocked on a frozen FUSE disk never does.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A child process. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    child: Child,
    status: Option<ExitStatus>,
}

impl Process {
    /// Starts `command`.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        Ok(Self { child: command.spawn()?, status: None })
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Takes the standard output, if it is piped.
    pub fn take_stdout(&mut self) -> Option<ChildStdout> {
        self.child.stdout.take()
    }

    /// Takes the standard error, if it is piped.
    pub fn take_stderr(&mut self) -> Option<ChildStderr> {
        self.child.stderr.take()
    }

    /// Sends a signal. Fails if the process is known to have exited, because another one may have its id by now.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        match self.status {
            Some(status) => Err(io::Error::other(format!("the process has ended with {status}"))),
            None => Ok(kill_process(Pid::from_child(&self.child), signal)?),
        }
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.status = self.child.try_wait().expect("the process is a child of this one");
        self.status
    }

    /// Blocks until the process exits. Returns `None` if it still runs after `timeout`.
    pub fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        poll(timeout, || self.exit_status())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Fails only if the process has exited.
        let _ = self.signal(Signal::KILL);
        self.wait(KILL_TIMEOUT);
    }
}

/// Calls `check` until it returns a value, for at most `timeout`.
pub(crate) fn poll<T>(timeout: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let value = check();
        if value.is_some() || Instant::now() >= deadline {
            return value;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_process_is_killed_even_if_it_is_suspended() {
        let mut process = Process::spawn(Command::new("sleep").arg("600")).unwrap();
        let pid = Pid::from_child(&process.child);
        process.signal(Signal::STOP).unwrap();
        assert_eq!(process.wait(Duration::ZERO), None);
        drop(process);
        assert!(rustix::process::test_kill_process(pid).is_err());
    }

    #[test]
    fn a_process_that_has_exited_gets_no_signal() {
        let mut process = Process::spawn(Command::new("sh").args(["-c", "exit 3"])).unwrap();
        assert_eq!(process.wait(KILL_TIMEOUT).unwrap().code(), Some(3));
        assert!(process.signal(Signal::TERM).unwrap_err().to_string().contains("has ended"));
    }
}
