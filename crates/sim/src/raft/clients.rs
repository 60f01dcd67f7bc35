//! Simulated clients. They write commands with unique ids, retry those that were definitely not executed, and read.
//! Their requests and responses form a history, which must be linearizable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pontoon_raft_core::{EntryId, GroupId, StoreId};

use super::invariants::{Violation, violated};
use super::machine::{Command, Machine, Outcome};
use crate::linearizability::{
    Action, Compare, Completion, KvInput, KvModel, KvOperation, KvOutput, Limits, Operation, Verdict, check,
};

/// The linearizability checker's work limits per register. A typical history needs a few thousand steps.
const LIMITS: Limits = Limits { steps_max: 20_000_000, configurations_max: 1_000_000 };

/// A pending read.
#[derive(Debug)]
struct Read {
    store: StoreId,
    call: u64,
    key: u8,
}

/// The clients of one group.
#[derive(Debug, Default)]
pub(super) struct Clients {
    /// Every write, with or without a response, and every completed read.
    history: Vec<KvOperation>,
    /// Each pending write's index in `history`, and its command.
    writes: BTreeMap<EntryId, (usize, Command)>,
    /// The latest value that was proposed for each register.
    latest: BTreeMap<u8, u64>,
    reads: BTreeMap<u64, Read>,
    /// Commands that were definitely not executed, and will be retried under the same id.
    retries: Vec<EntryId>,
    /// A logical clock that all simulated clients share, for the call and return times in the history.
    time: u64,
}

impl Clients {
    fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    fn client(&self) -> u32 {
        u32::try_from(self.history.len()).unwrap_or(u32::MAX)
    }

    /// Records the invocation of a write.
    fn begin(&mut self, id: EntryId, command: Command) {
        let (key, action, value) = match command {
            Command::Put { key, value } => (key, Action::Put(value), value),
            Command::Swap { key, expected, value } => {
                (key, Action::Cas(Compare::Value(expected), value), value)
            }
        };
        self.latest.insert(key, value);
        let (call, client) = (self.tick(), self.client());
        self.writes.insert(id, (self.history.len(), command));
        self.history.push(Operation::unknown(client, call, KvInput { key: name(key), action }));
    }

    /// The next command to propose: a pending retry if there is one, or else a new write.
    pub(super) fn next_write(&mut self, key: u8, swap: bool) -> (EntryId, Option<Command>) {
        let id = self.retries.pop().unwrap_or_else(|| {
            let value = self.history.len() as u64 + 1;
            let command = match self.latest.get(&key) {
                Some(expected) if swap => Command::Swap { key, expected: *expected, value },
                _ => Command::Put { key, value },
            };
            let id = EntryId(u128::from(value));
            self.begin(id, command);
            id
        });
        (id, self.writes.get(&id).map(|(_, command)| *command))
    }

    /// Records the invocation of a read at `store`.
    pub(super) fn begin_read(&mut self, context: u64, store: StoreId, key: u8) {
        let call = self.tick();
        self.reads.insert(context, Read { store, call, key });
    }

    /// Completes a write that was applied on the store where its client waits.
    pub(super) fn written(&mut self, id: EntryId, outcome: Outcome) {
        let at = self.tick();
        let Some((place, _)) = self.writes.remove(&id) else { return };
        let Outcome { before, wrote, revision } = outcome;
        let output = if wrote {
            KvOutput::Written { revision }
        } else {
            KvOutput::NotSwapped { seen: before.map(|value| (value, 0)), revision }
        };
        self.history[place].completion = Some(Completion { at, output });
    }

    /// Queues a retry of a command whose earlier proposal can never be executed.
    pub(super) fn retry(&mut self, id: EntryId) {
        self.retries.push(id);
    }

    /// Completes a read from the current state of `machine`.
    pub(super) fn read(&mut self, context: u64, machine: &Machine) {
        let Some(Read { call, key, .. }) = self.reads.remove(&context) else { return };
        let (at, client) = (self.tick(), self.client());
        let seen = machine.registers.get(&key).map(|value| (*value, 0));
        let input = KvInput { key: name(key), action: Action::Get };
        let output = KvOutput::Got { seen, revision: machine.revision };
        self.history.push(Operation::answered(client, call, input, at, output));
    }

    /// Drops a failed read. Clients do not retry reads.
    pub(super) fn read_failed(&mut self, context: u64) {
        self.reads.remove(&context);
    }

    /// Drops the pending reads of a crashed store. Its pending writes may still take effect.
    pub(super) fn died(&mut self, store: StoreId) {
        self.reads.retain(|_, read| read.store != store);
    }

    /// Checks that the history is linearizable. `machine` must contain every executed command.
    pub(super) fn check(&self, group: GroupId, machine: &Machine) -> Result<(), Violation> {
        let executed: BTreeSet<EntryId> = machine.executed.iter().copied().collect();
        // Drop the writes without a response that were never executed, because they had no effect.
        let void: BTreeSet<usize> = self
            .writes
            .iter()
            .filter(|(id, _)| !executed.contains(id))
            .map(|(_, (place, _))| *place)
            .collect();
        let history: Vec<_> = (self.history.iter().enumerate())
            .filter(|(place, _)| !void.contains(place))
            .map(|(_, operation)| operation.clone())
            .collect();
        let report = check(&KvModel::CHECK_REVISIONS, &history, &LIMITS);
        match report.verdict {
            Verdict::Linearizable => Ok(()),
            Verdict::NotLinearizable(_) => violated("linearizability", format!("group {group}: {report}")),
            Verdict::Undecided(_) => violated("decidable history", format!("group {group}: {report}")),
        }
    }
}

fn name(key: u8) -> Arc<str> {
    format!("r{key}").into()
}
