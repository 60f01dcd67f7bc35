//! A minimal replicated state machine: a few registers, and the ordered list of executed commands.

use std::collections::BTreeMap;

use pontoon_raft_core::{Entry, EntryId, LogIndex, Payload};

/// A command. Each value is written only once, so a read identifies the write that it observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Writes a register.
    Put {
        /// The register to write.
        key: u8,
        /// The value to write to the register.
        value: u64,
    },
    /// Writes a register if it holds `expected`.
    Swap {
        /// The register to compare and swap.
        key: u8,
        /// The value that the register must hold for the swap to succeed.
        expected: u64,
        /// The value to write to the register if it holds `expected`.
        value: u64,
    },
}

/// The result of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The value of the command's register before the command.
    pub before: Option<u64>,
    /// Whether the command wrote its register; `false` for a swap whose comparison failed.
    pub wrote: bool,
    /// The state machine's revision (its number of writes) after the command.
    pub revision: u64,
}

impl Command {
    /// Encodes the command, followed by `padding` zero bytes.
    pub fn encode(self, padding: usize) -> Vec<u8> {
        let (kind, key, expected, value) = match self {
            Self::Put { key, value } => (0, key, 0, value),
            Self::Swap { key, expected, value } => (1, key, expected, value),
        };
        let mut bytes = vec![kind, key];
        bytes.extend_from_slice(&expected.to_le_bytes());
        bytes.extend_from_slice(&value.to_le_bytes());
        bytes.resize(bytes.len() + padding, 0);
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let number = |at: usize| Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
        let (kind, key, expected, value) = (*bytes.first()?, *bytes.get(1)?, number(2)?, number(10)?);
        Some(if kind == 0 { Self::Put { key, value } } else { Self::Swap { key, expected, value } })
    }
}

/// The state machine. It neither deduplicates nor discards commands, so every duplicate and every gap is detectable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Machine {
    /// The index of the last applied entry.
    pub applied: LogIndex,
    /// The commands, in the order of execution.
    pub executed: Vec<EntryId>,
    /// The value of each register, by key.
    pub registers: BTreeMap<u8, u64>,
    /// The number of writes, like etcd's revision.
    pub revision: u64,
}

impl Machine {
    /// Applies an entry. Returns its id and outcome if it is a command.
    pub fn apply(&mut self, entry: &Entry) -> Option<(EntryId, Outcome)> {
        self.applied = entry.index;
        let Payload::Command(data) = &entry.payload else { return None };
        self.executed.push(entry.id);
        let nothing = Outcome { before: None, wrote: false, revision: self.revision };
        let Some(command) = Command::decode(data) else { return Some((entry.id, nothing)) };
        let (key, value) = match command {
            Command::Put { key, value } | Command::Swap { key, value, .. } => (key, value),
        };
        let before = self.registers.get(&key).copied();
        let wrote = match command {
            Command::Put { .. } => true,
            Command::Swap { expected, .. } => before == Some(expected),
        };
        if wrote {
            self.registers.insert(key, value);
            self.revision += 1;
        }
        Some((entry.id, Outcome { before, wrote, revision: self.revision }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_round_trip() {
        let swap = Command::Swap { key: 1, expected: 7, value: 8 };
        for command in [Command::Put { key: 3, value: u64::MAX }, swap] {
            assert_eq!(Command::decode(&command.encode(5)), Some(command));
        }
        assert_eq!(Command::decode(&[0; 8]), None);
    }
}
