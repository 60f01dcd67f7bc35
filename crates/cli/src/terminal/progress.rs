//! Progress output on standard error: a bar on a terminal, and otherwise a periodic line for CI and service logs.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use crate::output::note;
use crate::screen;

/// The minimum interval between progress lines when the output is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// A progress indicator. Dropping it erases the bar.
#[derive(Debug)]
pub struct Progress {
    bar: ProgressBar,
    last_line: Instant,
}

impl Default for Progress {
    fn default() -> Self {
        Self::new()
    }
}

impl Progress {
    /// Creates an indicator without drawing it.
    pub fn new() -> Self {
        let style = ProgressStyle::with_template("[{bar:24}] {wide_msg}").expect("a valid template");
        let bar = ProgressBar::new(1).with_style(style.progress_chars("#-"));
        Self { bar: bar.with_finish(ProgressFinish::AndClear), last_line: Instant::now() }
    }

    /// Reports that `done` of `total` units are complete. `text` is the text to show.
    pub fn at(&mut self, done: u64, total: u64, text: &str) {
        if !self.bar.is_hidden() {
            self.bar.update(|state| {
                state.set_len(total.max(1));
                state.set_pos(done);
            });
            self.bar.set_message(screen::sanitize(text));
        } else if self.last_line.elapsed() >= LINE_INTERVAL {
            self.last_line = Instant::now();
            note(text);
        }
    }
}
