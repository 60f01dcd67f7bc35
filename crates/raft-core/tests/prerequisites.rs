//! Prerequisites across compactions, restarts, truncations and snapshots from a leader.

use pontoon_raft_core::*;

fn replica(store: u64) -> ReplicaId {
    StoreId(store).into()
}

/// The only voter of a group.
struct Host {
    group: Group<MemLog>,
    log: MemLog,
    stored: InitialState,
}

impl Host {
    fn new() -> Self {
        Self::start(InitialState::of_voters([replica(1)]), MemLog::default())
    }

    fn start(stored: InitialState, log: MemLog) -> Self {
        let config = Config { id: replica(1), ..Config::default() };
        let mut host =
            Self { group: Group::new(config, stored.clone(), log.clone(), 0).unwrap(), log, stored };
        host.drive();
        host
    }

    fn drive(&mut self) {
        while self.group.has_ready() {
            let ready = self.group.ready();
            if let Some(persist) = ready.persist {
                self.log.write(&persist);
                self.stored.hard_state = persist.hard_state.unwrap_or(self.stored.hard_state);
                self.group.persisted(0, persist.ticket);
            }
            if let Some(committed) = ready.committed {
                self.group.applied(committed.end.prev());
            }
        }
    }

    fn propose(&mut self, id: u128, prerequisite: Option<u128>) -> Result<(), ProposeError> {
        let proposal =
            Proposal { prerequisite: prerequisite.map(EntryId), ..Proposal::new(EntryId(id), "x") };
        self.group.propose(0, [proposal]).map(|_| self.drive())
    }

    fn compact(&mut self, index: LogIndex) {
        self.stored.snapshot = self.group.snapshot_meta(index).unwrap();
        self.log.compact(index.next());
        self.group.compacted(index.next());
    }

    fn restart(self) -> Self {
        let (applied, last_index) = (self.stored.snapshot.index, self.group.last_index());
        Self::start(InitialState { applied, last_index, ..self.stored }, self.log)
    }

    /// Steps a message from a leader of a later term on store 2, and takes the leadership back.
    fn interrupt(&mut self, body: Body) {
        let term = self.group.term().next();
        self.group.step(0, Message { from: replica(2), to: replica(1), term, doubt: None, body }).unwrap();
        self.drive();
        self.group.campaign(0);
        self.drive();
    }
}

fn refused(current: u128) -> Result<(), ProposeError> {
    Err(ProposeError::BadPrerequisite { current: EntryId(current) })
}

#[test]
fn the_last_command_survives_compactions_and_restarts() {
    let mut host = Host::new();
    host.propose(7, Some(0)).unwrap();
    // The second snapshot ends with a no-op.
    for _ in 0..2 {
        host.compact(host.group.last_index());
        host = host.restart();
        assert_eq!(host.propose(8, Some(0)), refused(7));
    }
    assert_eq!(host.propose(8, Some(7)), Ok(()));
    host.compact(host.group.last_index().prev());
    let mut host = host.restart();
    assert_eq!((host.propose(9, Some(7)), host.propose(9, Some(8))), (refused(8), Ok(())));
}

#[test]
fn a_snapshot_without_commands_still_counts_as_an_empty_log() {
    let mut host = Host::new();
    host.compact(host.group.last_index());
    assert_eq!(host.restart().propose(7, Some(0)), Ok(()));
}

#[test]
fn a_truncation_returns_to_a_compacted_command() {
    let mut host = Host::new();
    host.propose(7, None).unwrap();
    let (index, term) = (host.group.last_index(), host.group.term());
    host.group.propose(0, [Proposal::new(EntryId(8), "uncommitted")]).unwrap();
    host.compact(index);
    let noop = Entry { index: index.next(), term: term.next(), id: EntryId::NONE, payload: Payload::Noop };
    host.interrupt(Body::AppendEntries(AppendEntries {
        prev_log_index: index,
        prev_log_term: term,
        leader_commit: index,
        entries: Entries::Inline(vec![noop]),
    }));
    assert_eq!((host.propose(9, Some(8)), host.propose(9, Some(7))), (refused(7), Ok(())));
}

#[test]
fn a_received_snapshot_brings_its_last_command() {
    let mut source = Host::new();
    [5, 6, 7].into_iter().for_each(|id| source.propose(id, None).unwrap());
    let mut host = Host::new();
    host.interrupt(Body::InstallSnapshot(source.group.snapshot_meta(source.group.last_index()).unwrap()));
    assert_eq!((host.propose(8, Some(0)), host.propose(8, Some(7))), (refused(7), Ok(())));
}

#[test]
fn a_command_whose_id_is_missing_satisfies_no_earlier_prerequisite() {
    let mut anonymous = Host::new();
    anonymous.propose(0, None).unwrap();
    let mut unrecorded = Host::new();
    unrecorded.propose(7, None).unwrap();
    unrecorded.compact(unrecorded.group.last_index());
    unrecorded.stored.snapshot.last_command = None;
    for mut host in [anonymous, unrecorded.restart()] {
        let substitute = host.group.last_command().id.0;
        assert_eq!(host.propose(8, Some(0)), refused(substitute));
        assert_eq!(host.propose(0, Some(substitute)), Ok(()));
        assert!(host.propose(8, Some(substitute)).is_err());
    }
}
