//! A worker's second thread, for state machines that take long. An entry cannot be applied in parts: a transaction of 128 puts would
//! keep all other groups of the worker waiting. So the worker lends such a machine out for one call, and goes on with the others.

use std::ops::Range;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use pontoon_raft_core::types::LogIndex;

use super::{Applier, Applying, Work, call};

/// A third of what a thread of the usual priority gets beside it. With less it would hold the locks that machines share for too long.
#[cfg(target_os = "linux")]
const NICE: i32 = 5;

/// A call of a state machine that takes longer is slow.
const SLOW: Duration = Duration::from_micros(300);
/// A machine is heavy with so many slow calls more than quick ones: a single one may have lost the processor.
const HEAVY: u8 = 3;
const WEIGHT_MAX: u8 = 6;

/// How long the last calls of a state machine took.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Weight(u8);

impl Weight {
    pub(super) fn note(&mut self, took: Duration) {
        self.0 = if took > SLOW { (self.0 + 1).min(WEIGHT_MAX) } else { self.0.saturating_sub(1) };
    }

    pub(super) fn is_heavy(self) -> bool {
        self.0 >= HEAVY
    }
}

/// A machine that is to apply the beginning of a range, and the way back to its worker.
pub(super) struct Lent {
    pub(super) applier: Box<Applier>,
    pub(super) range: Range<LogIndex>,
    pub(super) home: Sender<Work>,
}

/// Starts the thread, which ends with the sender.
pub(super) fn start(
    name: String,
    applying: Applying,
) -> std::io::Result<(Sender<Lent>, std::thread::JoinHandle<()>)> {
    let (queue, lent) = channel();
    let thread = std::thread::Builder::new().name(name).spawn(move || {
        // Elsewhere it would be the priority of the whole process. Without the right to say so it works as everybody else.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::nice(NICE);
        for Lent { mut applier, range, home } in lent {
            let rest = call(|| applying.apply(&mut applier, range));
            // Fails only if the worker panicked.
            let _ = home.send(Work::Back(applier, rest));
        }
    })?;
    Ok((queue, thread))
}
