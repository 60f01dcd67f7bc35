//! Keeps a restore from bringing back access that was removed after its restore point.
//!
//! | removal | known from |
//! |---|---|
//! | before the backup's last catalogue | that catalogue |
//! | in the cluster that wrote the backup, and is now the target | that cluster's operators |
//! | in any other target | the target's digests of removed access, which include those of the backups that it was restored from |
//!
//! `revocations.rs` does the same for the certificates of keyspaces.

use anyhow::{Context as _, bail};
use pontoon_common::UsageError;
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_proto::v1::{AddRevocationsRequest, IdentityRequest, ListRevocationsRequest};
use pontoon_registry::internal::Removal;
use pontoon_registry::{AUDIT_NAME, OperatorRecord, OperatorRole, Operators};
use tonic::Response;

use crate::format::Hex;
use crate::operators::{OperatorCopy, has_admin, read_operators};
use crate::reader::selection::Selection;
use crate::session::{Retry, Session, is_denied, require_current};

/// The access that the target cluster has removed.
pub(super) struct RemovedAccess<'a> {
    digests: Vec<u64>,
    session: &'a Session,
}

impl<'a> RemovedAccess<'a> {
    pub(super) async fn read(session: &'a Session) -> anyhow::Result<Self> {
        let list = async |channel| {
            let mut client = DisasterRecoveryClient::new(channel).max_decoding_message_size(usize::MAX);
            match client.list_revocations(ListRevocationsRequest { with_removed_access: true }).await {
                // The calls that follow fail too, with a message that names the role that they need.
                Err(status) if is_denied(&status) => Ok(Response::new(Default::default())),
                listed => require_current(listed?),
            }
        };
        Ok(Self { digests: session.call(Retry::Idempotent, list).await?.removed_access, session })
    }

    /// Closes the saved keyspace `name` if the cluster has closed a keyspace of that name.
    pub(super) fn keep_closed(&self, name: &str, is_closed: &mut bool) {
        if !*is_closed && Removal::Keyspace(name).is_in(&self.digests) {
            self.session.note(&format!(
                "{name} was saved as open, and is restored as closed, because this cluster has closed {name}"
            ));
            *is_closed = true;
        }
    }

    /// Like [`Self::keep_closed`], for all keyspaces and logs of a backup.
    pub(super) fn keep_all_closed(&self, backup: &mut Selection) {
        for (group, _) in &mut backup.groups {
            self.keep_closed(&group.name, &mut group.is_closed);
        }
    }

    /// Returns the operators of a backup, without the access that was removed since its restore point.
    ///
    /// # Errors
    /// The saved cluster required a login, and the caller could not log in to the restored one.
    pub(super) async fn operators(&self, backup: &Selection) -> anyhow::Result<OperatorCopy> {
        let Some(saved) = &backup.operators else { return Ok(OperatorCopy::default()) };
        let newest = backup.newest_operators.as_ref().unwrap_or(saved);
        let mut kept = common_access(saved, newest);
        add_callers_token(&mut kept, newest, self.session.token_id);
        let live = &self.session.with_failover(read_operators).await?.unwrap_or_default();
        if backup.is_own || self.seems_own(backup, newest, live).await? {
            kept = common_access(&kept, live);
        }
        if !backup.is_own {
            kept.by_name.retain(|name, _| !Removal::Operator(name).is_in(&self.digests));
            kept.tokens.retain(|_, token| kept.by_name.contains_key(&token.operator));
        }
        let reduced = reduced_operators(saved, &kept, live);
        if !reduced.is_empty() {
            self.session.note(&format!(
                "the access that these operators have lost since the restore point stays removed: {}",
                reduced.join(", ")
            ));
        }
        let needs_login = saved.ask_for_login() || newest.ask_for_login();
        OperatorCopy::new(kept, needs_login, live, self.session).await
    }

    /// Recognises the target's own one-off backup of an earlier release, which does not name its stores. A rebuilt cluster can
    /// have the same id, but a restore gives each token a new creation time.
    async fn seems_own(
        &self,
        backup: &Selection,
        saved: &Operators,
        live: &Operators,
    ) -> anyhow::Result<bool> {
        if !saved.tokens.iter().any(|(id, token)| live.tokens.get(id) == Some(token)) {
            return Ok(false);
        }
        let identity =
            self.session.admin(Retry::Idempotent, async |client| client.identity(IdentityRequest {}).await);
        Ok(backup.cluster == Hex(identity.await?.cluster).to_string())
    }
}

/// Returns the access that a cluster granted both at the restore point and `later`.
fn common_access(then: &Operators, later: &Operators) -> Operators {
    let mut common = Operators::default();
    for (name, then) in &then.by_name {
        let Some(later) = later.by_name.get(name) else { continue };
        let mut record = match (then.role(), later.role()) {
            (_, OperatorRole::Admin) | (OperatorRole::Viewer, OperatorRole::Operator) => then.clone(),
            (OperatorRole::Owner, OperatorRole::Owner) => {
                let owns = then.owns.iter().copied().filter(|id| later.owns.contains(id)).collect();
                OperatorRecord { owns, ..then.clone() }
            }
            _ => later.clone(),
        };
        record.certificates =
            then.certificates.iter().filter(|it| later.certificates.contains(it)).cloned().collect();
        common.by_name.insert(name.clone(), record);
    }
    common.tokens.clone_from(&then.tokens);
    common.tokens.retain(|id, token| later.tokens.get(id) == Some(token));
    common
}

/// Adds the caller's token if it is a current admin's, which may have replaced all admins of the restore point.
fn add_callers_token(kept: &mut Operators, newest: &Operators, token_id: Option<u64>) {
    let Some((id, token)) = token_id.and_then(|id| newest.tokens.get_key_value(&id)) else { return };
    if let Some(admin) = newest.by_name.get(&token.operator).filter(|it| it.role() == OperatorRole::Admin) {
        kept.by_name.insert(admin.name.clone(), admin.clone());
        kept.tokens.insert(*id, token.clone());
    }
}

/// Names the operators that the restore would have given more.
fn reduced_operators<'a>(saved: &'a Operators, kept: &Operators, live: &Operators) -> Vec<&'a str> {
    let lost_token = |name: &String| {
        saved.tokens.iter().any(|(id, token)| token.operator == *name && !kept.tokens.contains_key(id))
    };
    let reduced = saved.by_name.values().filter(|record| {
        let is_changed = kept.by_name.get(&record.name) != Some(record) || lost_token(&record.name);
        is_changed && (record.role() == OperatorRole::Owner || !live.by_name.contains_key(&record.name))
    });
    reduced.map(|record| record.name.as_str()).collect()
}

/// Gives the target the removals that the backup knows, for later restores of older backups. This comes last in a restore, because
/// a repeated run would otherwise skip the operators that were removed once and added again.
pub(super) async fn carry_removals(backup: &Selection, session: &Session) -> anyhow::Result<()> {
    let Some(newest) = backup.newest_operators.as_ref().filter(|it| !it.removed.is_empty() && !backup.is_own)
    else {
        return Ok(());
    };
    let request = AddRevocationsRequest { certificates: Vec::new(), removed_access: newest.removed.clone() };
    let add = async |channel| DisasterRecoveryClient::new(channel).add_revocations(request.clone()).await;
    session
        .call(Retry::Idempotent, add)
        .await
        .map(drop)
        .context("the saved cluster's removals of access cannot be recorded")
}

/// Makes sure that no closed (private) keyspace is restored into a cluster that cannot keep it closed. `gets_admin` says that the
/// restore adds an admin.
pub(super) async fn check_closed(
    backup: &mut Selection,
    gets_admin: bool,
    session: &Session,
) -> anyhow::Result<()> {
    if gets_admin || backup.groups.iter().all(|(group, _)| !group.is_closed) || has_admin(session).await? {
        return Ok(());
    }
    if backup.groups.len() > 1 && backup.groups.iter().any(|(group, _)| group.name == AUDIT_NAME) {
        session.note("the audit log is left out: this cluster has no admin, so it cannot be closed");
        backup.groups.retain(|(group, _)| group.name != AUDIT_NAME);
    }
    let Some((closed, _)) = backup.groups.iter().find(|(group, _)| group.is_closed) else { return Ok(()) };
    bail!(UsageError::new(format!(
        "the keyspace {} was closed, and this cluster has no admin to enforce that; add one first (`pontoon operator add NAME --role \
         admin`), or restore closed keyspaces as open with --open",
        closed.name
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_role_grants_nothing_that_the_later_one_lacks() {
        use OperatorRole::{Admin, Operator, Owner, Viewer};
        let with = |role: OperatorRole, owns: &[u64]| {
            let record = OperatorRecord {
                name: "a".into(),
                role: role.into(),
                owns: owns.to_vec(),
                certificates: Vec::new(),
            };
            Operators { by_name: [("a".to_owned(), record)].into(), ..Operators::default() }
        };
        for (then, later, expected) in [
            (with(Admin, &[]), with(Viewer, &[]), with(Viewer, &[])),
            (with(Admin, &[]), with(Owner, &[2]), with(Owner, &[2])),
            (with(Viewer, &[]), with(Operator, &[]), with(Viewer, &[])),
            (with(Owner, &[2]), with(Admin, &[]), with(Owner, &[2])),
            (with(Owner, &[2]), with(Viewer, &[]), with(Viewer, &[])),
            (with(Owner, &[2, 3]), with(Owner, &[3, 4]), with(Owner, &[3])),
            (with(Admin, &[]), Operators::default(), Operators::default()),
        ] {
            assert_eq!(common_access(&then, &later), expected, "{then:?}, then {later:?}");
        }
    }
}
