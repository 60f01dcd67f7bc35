//! Counts the sending of a snapshot as urgent work, to which the store's routine work yields.

use std::io;

use bytes::Bytes;
use pontoon_storage::background::BackgroundBudget;

use crate::state_machine::SnapshotReader;

/// A snapshot that tells the store's background budget of each chunk that is read.
pub(crate) struct ChargedReader {
    pub(crate) reader: Box<dyn SnapshotReader>,
    pub(crate) background: BackgroundBudget,
}

impl SnapshotReader for ChargedReader {
    fn read(&mut self) -> io::Result<Option<Bytes>> {
        self.background.note_repair();
        self.reader.read()
    }

    fn size_hint(&self) -> Option<u64> {
        self.reader.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pontoon_storage::background::Priority;

    use super::*;

    #[test]
    fn maintenance_on_an_idle_store_pauses_while_a_snapshot_is_sent() {
        let background = BackgroundBudget::default();
        let mut reader =
            ChargedReader { reader: Box::new(Bytes::from("state")), background: background.clone() };
        let pause = || background.charge(Priority::Maintenance, Duration::from_millis(1));
        assert_eq!((pause(), reader.size_hint()), (Duration::ZERO, Some(5)));
        assert_eq!(reader.read().expect("read"), Some(Bytes::from("state")));
        assert!(pause() > Duration::ZERO);
    }
}
