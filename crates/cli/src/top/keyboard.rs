//! Unbuffered keyboard input.
//!
//! This turns off only echo and line buffering. crossterm offers only full raw mode, in which Ctrl-C no longer sends
//! SIGINT and Ctrl-Z no longer suspends the process.

use std::io::{IsTerminal as _, Read as _};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

/// A key that the user pressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Char(char),
    Enter,
    Escape,
    Backspace,
    Up,
    Down,
    PageUp,
    PageDown,
}

/// Disables echo and line buffering on the terminal until dropped. Ctrl-C still sends SIGINT.
pub(super) struct Keyboard {
    before: Option<Termios>,
    keys: UnboundedReceiver<Key>,
}

impl Keyboard {
    pub(super) fn listen() -> std::io::Result<Self> {
        let stdin = std::io::stdin();
        let mut before = None;
        if stdin.is_terminal() {
            let now = tcgetattr(&stdin)?;
            let mut raw = now.clone();
            raw.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            tcsetattr(&stdin, OptionalActions::Now, &raw)?;
            before = Some(now);
        }
        let (press, keys) = unbounded_channel();
        // The thread blocks in a read that cannot be cancelled, so it runs until the process exits.
        std::thread::Builder::new().name("keyboard".to_owned()).spawn(move || {
            let mut bytes = [0; 64];
            while let Ok(n @ 1..) = std::io::stdin().read(&mut bytes) {
                for key in read(&bytes[..n]) {
                    if press.send(key).is_err() {
                        return;
                    }
                }
            }
        })?;
        Ok(Self { before, keys })
    }

    /// Returns the next key. Never completes after the input has ended.
    ///
    /// # Cancel safety
    /// No key is lost.
    pub(super) async fn next(&mut self) -> Key {
        match self.keys.recv().await {
            Some(key) => key,
            None => std::future::pending().await,
        }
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

/// Parses the keys in one read from the terminal. Unknown escape sequences are skipped.
fn read(bytes: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    let text = String::from_utf8_lossy(bytes);
    let mut rest = text.as_ref();
    while let Some(c) = rest.chars().next() {
        if let Some(sequence) = rest.strip_prefix("\x1b[").or_else(|| rest.strip_prefix("\x1bO")) {
            let end = sequence.find(|c: char| ('@'..='~').contains(&c)).map_or(sequence.len(), |end| end + 1);
            match &sequence[..end] {
                "A" => keys.push(Key::Up),
                "B" => keys.push(Key::Down),
                "5~" => keys.push(Key::PageUp),
                "6~" => keys.push(Key::PageDown),
                _ => {}
            }
            rest = &sequence[end..];
            continue;
        }
        match c {
            '\x1b' => keys.push(Key::Escape),
            '\r' | '\n' => keys.push(Key::Enter),
            '\x7f' | '\x08' => keys.push(Key::Backspace),
            c if !c.is_control() => keys.push(Key::Char(c)),
            _ => {}
        }
        rest = &rest[c.len_utf8()..];
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_and_escape_sequences_are_parsed() {
        use Key::{Backspace, Char, Down, Enter, Escape, PageDown, PageUp, Up};
        assert_eq!(read(b"q\x1b[A\x1bOB\x1b[5~\x1b[6~"), [Char('q'), Up, Down, PageUp, PageDown]);
        assert_eq!(read("/ä\r\x7f\x1b".as_bytes()), [Char('/'), Char('ä'), Enter, Backspace, Escape]);
        assert_eq!(read(b"\x1b[1;5Cx\x01\x1b["), [Char('x')], "unknown input is skipped");
    }
}
