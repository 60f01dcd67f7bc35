use pontoon_proto::v1::SetKeyspaceRequest;

use super::*;
use crate::meta_command::{Change, ConfigureGroup, CreateGroup, RetireGroup, UndeleteGroup};
use crate::{GroupKind, MetaCommand, Registry, Retirement, StoreRecord};

fn registry() -> Registry {
    Registry::bootstrap([StoreRecord { store: 1, ..StoreRecord::default() }])
}

fn change(registry: &mut Registry, change: Change) -> u64 {
    let reply = registry.apply(&MetaCommand { change: Some(change) }.to_bytes());
    assert_eq!(reply.error, "");
    assert_eq!(Registry::decode(&registry.encode_to_vec()).as_ref(), Ok(&*registry));
    reply.group
}

fn create(registry: &mut Registry, name: &str) -> u64 {
    let create = CreateGroup { name: name.to_owned(), kind: GroupKind::Kv as i32, replicas: 0, wished: 0 };
    change(registry, Change::CreateGroup(create))
}

fn record(registry: &mut Registry, group: u64, name: &str, revision: i64, passed_floor: u64) {
    let position =
        NamePosition { group, names: vec![name.to_owned()], revision, passed_floor, ..Default::default() };
    assert!(registry.apply(&RecordPositions { positions: vec![position] }.to_bytes()).is_done());
}

fn delete(registry: &mut Registry, name: &str, revision: i64, passed_floor: u64) {
    let group = registry.group_named(name).expect("it exists").group;
    record(registry, group, name, revision, passed_floor);
    change(
        registry,
        Change::RetireGroup(RetireGroup { name: name.to_owned(), group, retirement: Retirement::default() }),
    );
}

fn undelete(registry: &mut Registry, group: u64, name: &str) {
    change(registry, Change::UndeleteGroup(UndeleteGroup { group, name: name.to_owned() }));
}

fn floor(registry: &Registry, group: u64) -> Option<i64> {
    registry.name_floor(group).map(|floor| floor.revision)
}

#[test]
fn only_another_keyspace_gets_the_floor_of_a_name() {
    let mut registry = registry();
    let first = create(&mut registry, "a");
    delete(&mut registry, "a", 52, 0);
    undelete(&mut registry, first, "a");
    assert_eq!(floor(&registry, first), None);
    delete(&mut registry, "a", 60, 0);
    let (second, other) = (create(&mut registry, "a"), create(&mut registry, "ab"));
    assert_eq!((floor(&registry, second), floor(&registry, other)), (Some(60), None));
    // A client may make the second keyspace pass its floor between the record and the deletion.
    delete(&mut registry, "a", 1, 0);
    undelete(&mut registry, first, "a");
    assert_eq!(floor(&registry, first), Some(60 + MARGIN_REVISIONS));
}

#[test]
fn a_host_name_passes_between_aliases_and_first_labels() {
    let mut registry = registry();
    let (_, other) = (create(&mut registry, "a"), create(&mut registry, "b"));
    let configure = |registry: &mut Registry, add: &[&str], remove: &[&str]| {
        let [add_aliases, remove_aliases] =
            [add, remove].map(|all| all.iter().map(|it| (*it).to_owned()).collect());
        let set = SetKeyspaceRequest { add_aliases, remove_aliases, ..Default::default() };
        change(
            registry,
            Change::ConfigureGroup(ConfigureGroup { group: other, change: set, restores: false }),
        );
        registry.name_floor(other)
    };
    delete(&mut registry, "a", 52, 0);
    let taken = configure(&mut registry, &["a.example"], &[]).expect("a floor");
    assert_eq!(taken.revision, 52);
    assert_eq!(configure(&mut registry, &["a.example"], &[]), Some(taken), "it has the alias already");
    record(&mut registry, other, "a.example", 2 * MARGIN_REVISIONS, taken.serial);
    configure(&mut registry, &[], &["a.example"]);
    assert_eq!(configure(&mut registry, &["a.example"], &[]), Some(taken), "the alias was its own");
    configure(&mut registry, &[], &["a.example"]);
    let again = create(&mut registry, "a");
    assert_eq!(floor(&registry, again), Some(2 * MARGIN_REVISIONS));
}

#[test]
fn the_oldest_names_are_merged_into_one_floor() {
    let mut registry = registry();
    record(&mut registry, 99, "oldest", 700, 0);
    for n in 0..RELEASED_MAX {
        record(&mut registry, 99, &format!("k{n}"), 5, 0);
    }
    assert_eq!(registry.groups.name_floors.released.len(), RELEASED_MAX / 4 * 3);
    let floors = ["oldest", &format!("k{}", RELEASED_MAX - 1)].map(|name| {
        let group = create(&mut registry, name);
        registry.name_floor(group).map(|floor| (floor.revision, floor.is_guess))
    });
    assert_eq!(floors, [Some((700, true)), Some((5, false))]);
}
