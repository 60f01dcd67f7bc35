use std::os::unix::fs::MetadataExt as _;

use pontoon_proto::peer::features;
use pontoon_proto::v1::KeyspaceCertificate;
use pontoon_raft_core::types::{EntryId, Term};
use pontoon_registry::meta_command::{Change, CreateGroup};
use pontoon_registry::{
    CertificateRecord, ClusterVersion, GroupKind, MetaCommand, PutCertificates, StoreRecord,
};
use tempfile::TempDir;

use super::*;
use crate::meta::RegistryMachine;
use crate::state_machine::{Committed, StateMachine as _};

struct Store {
    directory: TempDir,
    machine: RegistryMachine,
    tenants: u64,
}

impl Store {
    /// Creates a store with a checkpoint of `tenants` keyspaces.
    fn new(version: ClusterVersion, tenants: u64) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let record = StoreRecord { store: 1, features: features::SUPPORTED, ..StoreRecord::default() };
        let mut registry = Registry::bootstrap([record]);
        // The finalization, in the field 100.
        assert!(registry.apply(&[0xa0, 0x06, version as u8]).is_done());
        (0..tenants).flat_map(commands).for_each(|command| assert!(registry.apply(&command).is_done()));
        let (mut machine, _) = RegistryMachine::open(directory.path(), registry).expect("opens");
        machine.sync().expect("syncs");
        Self { directory, machine, tenants }
    }

    fn add_tenant(&mut self) {
        for command in commands(self.tenants) {
            let (index, command) = (self.machine.applied().next(), Some(command));
            let entry = Committed { index, term: Term(1), id: EntryId(1), command, wants_reply: false };
            self.machine.apply(&[entry]).expect("applies");
        }
        self.tenants += 1;
    }

    /// The number of certificates that the store would know after a crash.
    fn stored(&self) -> u64 {
        let (_, registry) = RegistryMachine::open(self.directory.path(), Registry::default()).expect("opens");
        registry.borrow().credentials.certificates().count() as u64
    }

    fn metadata(&self, name: &str) -> Option<std::fs::Metadata> {
        std::fs::metadata(self.directory.path().join(name)).ok()
    }
}

/// The commands that create the `n`th tenant and its certificate.
fn commands(n: u64) -> [Bytes; 2] {
    let create = CreateGroup { name: format!("t{n}"), kind: GroupKind::Kv as i32, replicas: 0, wished: 0 };
    let key_sha256 = n.to_le_bytes().repeat(4).into();
    let certificate = KeyspaceCertificate { key_sha256, ends_ms: u64::MAX, ..Default::default() };
    let records = vec![CertificateRecord { certificate, ..Default::default() }];
    let put = PutCertificates { group: n + 2, records, ..Default::default() };
    [Change::CreateGroup(create), Change::PutCertificates(put)]
        .map(|it| MetaCommand { change: Some(it) }.to_bytes())
}

#[test]
fn a_certificate_costs_its_own_size_and_is_durable_at_once() {
    let written = |tenants| {
        let mut store = Store::new(ClusterVersion::V0_5, tenants);
        let checkpoint = store.metadata("registry").expect("a checkpoint").ino();
        for _ in 0..5 {
            store.add_tenant();
            assert_eq!(store.metadata("registry").expect("a checkpoint").ino(), checkpoint);
        }
        assert_eq!(store.stored(), tenants + 5);
        store.metadata(FILES[0]).expect("changes").len()
    };
    let (few, many) = (written(100), written(2_000));
    assert!(few < 1_000 && many < few + few / 10, "{few} and {many} bytes");
}

#[test]
fn a_checkpoint_replaces_changes_of_its_own_size() {
    let mut store = Store::new(ClusterVersion::V0_5, 2);
    let mut checkpoints = 0;
    for _ in 0..40 {
        store.add_tenant();
        let changes = store.metadata(FILES[0]).map_or(0, |it| it.len());
        assert!(changes <= store.metadata("registry").expect("a checkpoint").len());
        assert_eq!(store.stored(), store.tenants);
        checkpoints += usize::from(changes == 0);
    }
    assert!((1..=5).contains(&checkpoints), "{checkpoints}");
}

#[test]
fn release_0_4_finds_every_change_in_the_checkpoint() {
    let mut store = Store::new(ClusterVersion::V0_4, 20);
    store.add_tenant();
    assert!(!exist(store.directory.path()));
    assert_eq!(store.stored(), 21);
}

#[test]
fn damage_to_one_file_loses_nothing_and_a_torn_write_only_itself() {
    let mut store = Store::new(ClusterVersion::V0_5, 5);
    store.add_tenant();
    let [first, copy] = FILES.map(|name| store.directory.path().join(name));
    let earlier = std::fs::read(&first).expect("reads").len();
    store.add_tenant();
    let good = std::fs::read(&first).expect("reads");
    let write = |path: &Path, bytes: &[u8]| std::fs::write(path, bytes).expect("writes");
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        for (damaged, intact) in [(&first, &copy), (&copy, &first)] {
            write(damaged, &bad);
            write(intact, &good);
            assert_eq!(store.stored(), 7, "byte {at}");
        }
        let mut torn = good[..at].to_vec();
        torn.resize(if at % 2 == 0 { at } else { good.len() }, 0);
        write(&first, &torn);
        write(&copy, &torn);
        assert_eq!(store.stored(), if at < earlier { 5 } else { 6 }, "{at} bytes");
    }

    let files = store.machine.checkpoint_files().expect("it has files");
    files.scrub();
    assert_eq!(files.damage().len(), 2);
    store.machine.sync().expect("syncs");
    files.scrub();
    assert_eq!((files.damage(), store.stored()), (Vec::new(), 7));
}

#[test]
fn changes_that_outlive_their_checkpoint_are_skipped() {
    let mut store = Store::new(ClusterVersion::V0_5, 10);
    store.add_tenant();
    let path = store.directory.path().join(FILES[0]);
    let earlier = std::fs::read(&path).expect("reads");
    store.add_tenant();
    store.machine.sync().expect("syncs");
    std::fs::write(&path, earlier).expect("writes");
    (store.machine, _) = RegistryMachine::open(store.directory.path(), Registry::default()).expect("opens");
    assert_eq!(store.machine.applied(), LogIndex(4));
    for stored in [13, 14] {
        store.add_tenant();
        assert_eq!(store.stored(), stored);
    }
}

/// The directory has a checkpoint of five tenants, and the changes that add two.
#[test]
fn the_golden_changes_are_read() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/registry-changes-1");
    let (machine, registry) = RegistryMachine::open(&golden, Registry::default()).expect("opens");
    let registry = registry.borrow();
    let last = registry.group_named("t6").expect("the last tenant");
    assert_eq!((machine.applied(), registry.credentials.of_group(last.group).len()), (LogIndex(4), 1));
}
