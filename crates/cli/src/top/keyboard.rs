//! Unbuffered keyboard input.

use std::io::IsTerminal as _;

pub(super) use ::console::Key;
use ::console::Term;
use rustix::process::{Signal, kill_current_process_group};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::sync::oneshot;

/// Disables echo and line buffering on the terminal until dropped. Ctrl-C still sends SIGINT, and Ctrl-Z SIGTSTP.
pub(super) struct Keyboard {
    /// The terminal's settings; `None` if standard input is not a terminal. `console` restores them only when a read returns.
    before: Option<Termios>,
    reading: Option<oneshot::Receiver<Key>>,
}

impl Keyboard {
    pub(super) fn listen() -> std::io::Result<Self> {
        let stdin = std::io::stdin();
        let before = stdin.is_terminal().then(|| tcgetattr(&stdin)).transpose()?;
        if let Some(mut quiet) = before.clone() {
            quiet.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            tcsetattr(&stdin, OptionalActions::Now, &quiet)?;
        }
        Ok(Self { before, reading: None })
    }

    /// Returns the next key. Never completes without a terminal, or after the input has ended.
    ///
    /// # Cancel safety
    /// No key is lost.
    pub(super) async fn next(&mut self) -> Key {
        while self.before.is_some() {
            // Read only on demand: a read that began after the last key would put the terminal in raw mode again.
            let read = self.reading.get_or_insert_with(read_key).await;
            self.reading = None;
            match read {
                // In raw mode, the terminal does not turn Ctrl-Z into a signal.
                Ok(Key::Char('\x1a')) => drop(kill_current_process_group(Signal::TSTP)),
                Ok(Key::Char(c)) if c.is_control() => {}
                Ok(key) => return key,
                Err(_) => break,
            }
        }
        std::future::pending().await
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            // Restoring the terminal's settings fails only if the terminal is gone.
            let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, before);
        }
    }
}

/// Reads one key on a thread of its own, because the read cannot be cancelled and must not delay the runtime's shutdown.
fn read_key() -> oneshot::Receiver<Key> {
    let (press, key) = oneshot::channel();
    std::thread::spawn(move || Term::stdout().read_key().map(|key| press.send(key)));
    key
}
