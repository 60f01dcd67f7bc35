//! A registry command that consists of several others, and takes effect entirely or not at all.

use bytes::Bytes;
use prost::Message as _;

use super::commands::meta_command::Change;
use super::commands::{MetaCommand, MetaReply};
use super::records::Registry;

/// Commands that belong together, such as those that change a keyspace and its shards. As one log entry, they need the cluster version 0.4. Their order is safe
/// for an earlier version, where the caller proposes them one at a time and may be interrupted.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Batch {
    /// The tags continue those of [`MetaCommand`], which shares the log.
    #[prost(message, repeated, tag = "110")]
    commands: Vec<MetaCommand>,
    /// The index of the command whose reply is the batch's reply.
    #[prost(uint32, tag = "111")]
    main: u32,
}

impl Batch {
    /// Creates a batch of one command.
    #[must_use]
    pub fn of(main: Change) -> Self {
        Self::new(Vec::new(), main, Vec::new())
    }

    /// Creates a batch whose reply is that of `main`.
    #[must_use]
    pub fn new(before: Vec<Change>, main: Change, after: Vec<Change>) -> Self {
        let index = u32::try_from(before.len()).unwrap_or(u32::MAX);
        let changes = before.into_iter().chain([main]).chain(after);
        Self { commands: changes.map(|change| MetaCommand { change: Some(change) }).collect(), main: index }
    }

    /// Returns the changes in order, each with whether it is the main one.
    pub fn changes(&self) -> impl Iterator<Item = (&Change, bool)> {
        let numbered = self.commands.iter().zip(0..);
        numbered.filter_map(|(command, index)| Some((command.change.as_ref()?, index == self.main)))
    }

    /// Returns whether the batch continues after this reply to one of its changes. It skips a shard that a concurrent request
    /// has deleted.
    #[must_use]
    fn continues_after(reply: &MetaReply, is_main: bool) -> bool {
        reply.is_done() || (reply.missing && !is_main)
    }

    /// Encodes the batch for the log.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}

impl Registry {
    /// Returns `None` if the bytes are not a [`Batch`] of known commands.
    pub(super) fn apply_batch(&mut self, command: &[u8]) -> Option<MetaReply> {
        let batch = Batch::decode(command).ok().filter(|batch| !batch.commands.is_empty())?;
        let (mut changed, mut result) = (self.clone(), MetaReply::default());
        for (command, index) in batch.commands.iter().zip(0..) {
            let (reply, is_main) = (changed.try_apply(&command.to_bytes())?, index == batch.main);
            if !Batch::continues_after(&reply, is_main) {
                return Some(reply);
            }
            if is_main {
                result = reply;
            }
        }
        *self = changed;
        Some(result)
    }
}
