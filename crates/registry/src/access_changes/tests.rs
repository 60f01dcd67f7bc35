use pontoon_proto::v1::SetKeyspaceRequest;

use super::*;
use crate::meta_command::{
    AddToken, Change, CloseGroup, ConfigureGroup, CreateGroup, DeleteGroup, PutOperator, RemoveOperator,
    RetireGroup, RevokeToken,
};
use crate::{
    CertificateRecord, ControlCommand, GroupKind, MetaCommand, PutCertificates, Retirement, StoreRecord,
};

fn change(registry: &mut Registry, change: Change) -> u64 {
    let reply = registry.apply(&MetaCommand { change: Some(change) }.to_bytes());
    assert!(reply.is_done(), "{}", reply.error);
    reply.group
}

fn report(registry: &mut Registry, command: &AccessCommand) {
    assert!(registry.apply(&command.to_bytes()).is_done());
    assert_eq!(Registry::decode(&registry.encode_to_vec()).as_ref(), Ok(&*registry));
}

fn confirm(registry: &mut Registry, stores: &[u64]) {
    for store in stores {
        report(registry, &AccessCommand::confirm(*store, registry.access().revision()));
    }
}

fn create(registry: &mut Registry, name: &str) -> u64 {
    let create = CreateGroup { name: name.into(), kind: GroupKind::Kv as i32, replicas: 3, wished: 3 };
    change(registry, Change::CreateGroup(create))
}

fn retire(registry: &mut Registry, name: &str, group: u64) {
    let retirement = Retirement { at_ms: 1, until_ms: 2 };
    change(registry, Change::RetireGroup(RetireGroup { name: name.into(), group, retirement }));
}

fn add_operator(registry: &mut Registry, id: u64, role: OperatorRole, owns: Vec<u64>) {
    let name = format!("o{id}");
    let token = AddToken { operator: name.clone(), id, sha256: vec![id as u8; 32], ends_ms: 0, at_ms: 0 };
    let operator = Some(OperatorRecord { name, role: role as i32, owns, certificates: Vec::new() });
    change(registry, Change::PutOperator(PutOperator { operator, token: Some(token), ..Default::default() }));
}

fn pending(registry: &Registry) -> Vec<u64> {
    registry.access().pending().map(|change| change.group).collect()
}

fn untracked() -> Registry {
    let store = |store| StoreRecord { store, features: u64::MAX, ..StoreRecord::default() };
    let mut registry = Registry::bootstrap((1..=3).map(store));
    assert!(registry.apply(&ControlCommand::finalize().to_bytes()).is_done());
    registry
}

fn tracked() -> Registry {
    let mut registry = untracked();
    confirm(&mut registry, &[1, 2, 3]);
    registry
}

#[test]
fn a_cluster_whose_stores_confirm_nothing_records_nothing() {
    let mut registry = untracked();
    let a = create(&mut registry, "a");
    retire(&mut registry, "a", a);
    add_operator(&mut registry, 1, OperatorRole::Admin, Vec::new());
    assert_eq!(*registry.access(), Default::default());
}

#[test]
fn a_deletion_is_pending_until_all_its_stores_confirm_or_its_log_has_the_barrier() {
    let mut registry = tracked();
    let [a, b] = ["a", "b"].map(|name| create(&mut registry, name));
    retire(&mut registry, "a", a);
    retire(&mut registry, "b", b);
    let revision = registry.access().revision();
    retire(&mut registry, "b", b);
    assert_eq!(registry.access().revision(), revision, "a repetition must not start the change again");
    confirm(&mut registry, &[1, 2]);
    assert_eq!((pending(&registry), registry.access().pending_under("b")), (vec![a, b], vec![b]));
    report(&mut registry, &AccessCommand::ordered([(a, revision - 1), (b, revision - 1)].into()));
    assert_eq!(pending(&registry), [b], "the barrier of b is too old");
    confirm(&mut registry, &[3]);
    assert_eq!((pending(&registry), registry.access().pending_under("b")), (vec![], vec![]));
    let next = create(&mut registry, "b");
    assert_eq!(registry.access().required_by(next), revision, "a call for the former b is refused");
}

#[test]
fn a_permanent_deletion_is_in_force_once_the_open_replicas_are_no_majority() {
    let mut registry = tracked();
    let a = create(&mut registry, "a");
    retire(&mut registry, "a", a);
    confirm(&mut registry, &[1, 2]);
    change(&mut registry, Change::DeleteGroup(DeleteGroup { name: "a".into(), group: a }));
    confirm(&mut registry, &[1]);
    assert_eq!(registry.access().unfinished_deletion("a"), Some(a), "store 2 has not closed its replica");
    confirm(&mut registry, &[2]);
    assert_eq!((registry.access().unfinished_deletion("a"), registry.access().required_by(a)), (None, 0));
}

#[test]
fn each_change_is_pending_for_the_groups_that_it_takes_away() {
    let mut registry = tracked();
    let [a, b] = ["a", "b"].map(|name| create(&mut registry, name));
    let all = [a, b, crate::DEFAULT_GROUP.0].into_iter().collect::<BTreeSet<_>>();
    let mut affected = |step: &dyn Fn(&mut Registry)| {
        step(&mut registry);
        let groups = pending(&registry);
        assert!(groups.iter().all(|it| registry.access().required_by(*it) == registry.access().revision()));
        confirm(&mut registry, &[1, 2, 3]);
        groups.into_iter().collect::<BTreeSet<_>>()
    };
    assert_eq!(affected(&|it| add_operator(it, 1, OperatorRole::Admin, Vec::new())), all, "the first admin");
    assert_eq!(affected(&|it| add_operator(it, 2, OperatorRole::Operator, Vec::new())), [].into());
    assert_eq!(affected(&|it| add_operator(it, 3, OperatorRole::Owner, vec![a])), [].into());
    let revoke = |id| Change::RevokeToken(RevokeToken { id, locks_out: false, at_ms: 0 });
    assert_eq!(affected(&|it| _ = change(it, revoke(3))), [a].into());
    assert_eq!(affected(&|it| _ = change(it, revoke(3))), [].into());
    let remove = || Change::RemoveOperator(RemoveOperator { name: "o2".into(), locks_out: false, at_ms: 0 });
    assert_eq!(affected(&|it| _ = change(it, remove())), all);

    let close = |open| Change::CloseGroup(CloseGroup { group: b, open });
    assert_eq!(affected(&|it| _ = change(it, close(false))), [b].into());
    assert_eq!(affected(&|it| _ = change(it, close(true))), [].into());
    let configure = |change| Change::ConfigureGroup(ConfigureGroup { group: a, change, restores: false });
    let (alias, none) = (|| vec!["x.example".to_owned()], SetKeyspaceRequest::default);
    assert_eq!(
        affected(&|it| _ = change(it, configure(SetKeyspaceRequest { add_aliases: alias(), ..none() }))),
        [].into()
    );
    assert_eq!(
        affected(&|it| _ = change(it, configure(SetKeyspaceRequest { remove_aliases: alias(), ..none() }))),
        [a].into()
    );

    let revoke = |key: u8, bound_to: &[&str]| {
        let (key_sha256, bound_to) = (vec![key; 32].into(), bound_to.iter().map(|&it| it.into()).collect());
        let certificate =
            KeyspaceCertificate { key_sha256, bound_to, revoked: true, ends_ms: 9, ..Default::default() };
        let records = vec![CertificateRecord { certificate, ..Default::default() }];
        Change::PutCertificates(PutCertificates { group: a, records, ..Default::default() })
    };
    assert_eq!(affected(&|it| _ = change(it, revoke(1, &["a"]))), [a].into());
    assert_eq!(affected(&|it| _ = change(it, revoke(1, &["a"]))), [].into());
    assert_eq!(affected(&|it| _ = change(it, revoke(2, &["a", "b"]))), [a, b].into());
    assert_eq!(affected(&|it| _ = change(it, revoke(3, &[]))), all, "its names are unknown");
}

#[test]
fn an_unreported_deletion_is_forgotten_when_its_name_is_used_again() {
    let mut registry = tracked();
    report(&mut registry, &AccessCommand::set_reported(Unreported { name: "a".into(), group: 77 }, false));
    assert_eq!(registry.access().unfinished_deletion("a"), Some(77));
    create(&mut registry, "a");
    assert_eq!(registry.access().unfinished_deletion("a"), None);
}
