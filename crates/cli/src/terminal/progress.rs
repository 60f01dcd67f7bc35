//! Progress output on standard error: a bar on a terminal, and otherwise a periodic line.
//!
//! The indicatif crate is not used. It draws nothing when standard error is not a terminal, so this module
//! would still have to print the periodic lines for CI and service logs. It would add four crates to replace
//! the 20 lines that draw the bar.

use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use crate::output::note;
use crate::screen;

/// The width of the bar.
const BAR: u64 = 24;
/// The minimum interval between redraws of the bar on a terminal.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum interval between progress lines when the output is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// A progress indicator. Dropping it erases the bar.
#[derive(Debug)]
pub struct Progress {
    is_terminal: bool,
    last_shown: Instant,
    drawn: bool,
}

impl Default for Progress {
    fn default() -> Self {
        Self::new()
    }
}

impl Progress {
    /// Creates an indicator without drawing it.
    pub fn new() -> Self {
        Self { is_terminal: std::io::stderr().is_terminal(), last_shown: Instant::now(), drawn: false }
    }

    /// Reports that `done` of `total` units are complete. `text` is the text to show.
    pub fn at(&mut self, done: u64, total: u64, text: &str) {
        let rest = if self.is_terminal { REDRAW_INTERVAL } else { LINE_INTERVAL };
        if self.last_shown.elapsed() < rest && (self.drawn || !self.is_terminal) {
            return;
        }
        self.last_shown = Instant::now();
        if self.is_terminal {
            self.drawn = true;
            // Leave the last column empty: some terminals wrap when it is written.
            let columns = screen::size(std::io::stderr()).map_or(usize::MAX, |size| size.columns - 1);
            let line = format!("\r{}\x1b[K", screen::clip(&bar(done, total, text), columns));
            let _ = std::io::stderr().write_all(line.as_bytes());
        } else {
            note(text);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.drawn {
            let _ = std::io::stderr().write_all(b"\r\x1b[K");
        }
    }
}

fn bar(done: u64, total: u64, text: &str) -> String {
    let filled = (BAR * done.min(total)).checked_div(total).unwrap_or(0);
    let [filled, rest] = [filled, BAR - filled].map(|n| usize::try_from(n).unwrap_or(0));
    format!("[{}{}] {text}", "#".repeat(filled), "-".repeat(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_fills_up() {
        assert_eq!(bar(0, 0, "x"), format!("[{}] x", "-".repeat(24)));
        assert_eq!(bar(5, 10, "x"), format!("[{}{}] x", "#".repeat(12), "-".repeat(12)));
        assert_eq!(bar(11, 10, "x"), format!("[{}] x", "#".repeat(24)));
    }
}
