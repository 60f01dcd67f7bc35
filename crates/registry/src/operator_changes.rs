//! The commands on operators (the users of the admin API) and on closed groups, which only authorized clients
//! can see. Each command carries its own timestamp, so all stores apply it identically.

use super::AUDIT_NAME;
use super::commands::{MetaReply, meta_command};
use super::operators::{OperatorRecord, OperatorRole, Operators, TokenRecord, check_operator_name};
use super::records::Registry;

/// The most operators in a cluster. They are bounded because every registry change copies them.
const OPERATORS_MAX: usize = 1000;
const TOKENS_PER_OPERATOR_MAX: usize = 32;
const CERTIFICATES_PER_OPERATOR_MAX: usize = 32;
const OWNED_MAX: usize = 1000;
/// The size limit of the common name of an operator's client certificate. X.509 limits that name to 64
/// characters, which take up to 4 bytes each in UTF-8.
const CERTIFICATE_BYTES_MAX: usize = 256;
/// The length of a SHA-256 digest.
const HASH_BYTES: usize = 32;

fn check_certificate(common_name: &str) -> Result<(), MetaReply> {
    let fits = (1..=CERTIFICATE_BYTES_MAX).contains(&common_name.len());
    if fits && !common_name.chars().any(char::is_control) {
        return Ok(());
    }
    Err(MetaReply::refused(format!(
        "{common_name:?} cannot be the common name of a certificate: it has 1 to {CERTIFICATE_BYTES_MAX} bytes and no control \
         characters"
    )))
}

impl Operators {
    /// Returns whether any admin has a certificate or an unexpired token.
    fn can_admin_log_in(&self, now_ms: u64) -> bool {
        let has_token = |name: &str| self.tokens.values().any(|t| t.operator == name && t.is_good(now_ms));
        let is_admin = |operator: &&OperatorRecord| operator.role() == OperatorRole::Admin;
        self.by_name
            .values()
            .filter(is_admin)
            .any(|admin| !admin.certificates.is_empty() || has_token(&admin.name))
    }

    fn put(&mut self, put: &meta_command::PutOperator) -> Result<(), MetaReply> {
        let mut new = put.operator.clone().unwrap_or_default();
        check_operator_name(&new.name).map_err(MetaReply::refused)?;
        if new.role() == OperatorRole::Unknown {
            return Err(MetaReply::refused("an operator needs a role: viewer, operator, admin or owner"));
        }
        if (new.role() == OperatorRole::Owner) == new.owns.is_empty() {
            return Err(MetaReply::refused(
                "the role owner needs keyspaces or logs, and no other role can have them",
            ));
        }
        new.owns.sort_unstable();
        new.owns.dedup();
        new.certificates.sort_unstable();
        new.certificates.dedup();
        if new.owns.len() > OWNED_MAX || new.certificates.len() > CERTIFICATES_PER_OPERATOR_MAX {
            return Err(MetaReply::refused(format!(
                "an operator has at most {OWNED_MAX} keyspaces and logs, and {CERTIFICATES_PER_OPERATOR_MAX} certificates; make \
                 several operators"
            )));
        }
        for name in &new.certificates {
            check_certificate(name)?;
            if let Some(other) = self.of_certificate(name).filter(|other| other.name != new.name) {
                return Err(MetaReply::exists(format!(
                    "certificates of the name {name:?} belong to the operator {}; each name belongs to one",
                    other.name
                )));
            }
        }
        let name = new.name.clone();
        match self.by_name.get(&name) {
            None if put.replace => return Err(MetaReply::missing(format!("there is no operator {name}"))),
            None if self.by_name.len() >= OPERATORS_MAX => {
                return Err(MetaReply::refused(format!(
                    "a cluster has at most {OPERATORS_MAX} operators; remove one first"
                )));
            }
            None if new.certificates.is_empty() && put.token.is_none() => {
                return Err(MetaReply::refused("an operator needs a certificate or a token to log in"));
            }
            // Refuse to overwrite an existing operator. An identical record is accepted, because it is a
            // retry after a lost response.
            Some(known) if !put.replace && *known != new => {
                return Err(MetaReply::exists(format!(
                    "there is an operator {name} already; choose another name, or replace it"
                )));
            }
            None | Some(_) => {}
        }
        let is_new = !self.by_name.contains_key(&name);
        self.by_name.insert(name.clone(), new);
        match &put.token {
            Some(token) if is_new || put.replace => self.add_token(&name, token),
            Some(token) if self.tokens.values().any(|known| known.sha256 == token.sha256) => Ok(()),
            Some(_) => Err(MetaReply::exists(format!(
                "there is an operator {name} already; `operator token new {name}` creates another token"
            ))),
            None => Ok(()),
        }
    }

    fn add_token(&mut self, operator: &str, new: &meta_command::AddToken) -> Result<(), MetaReply> {
        if !self.by_name.contains_key(operator) {
            return Err(MetaReply::missing(format!("there is no operator {operator:?}")));
        }
        if new.id == 0 || new.sha256.len() != HASH_BYTES {
            return Err(MetaReply::refused("a token needs a non-zero id and a 32-byte SHA-256 hash"));
        }
        let token = TokenRecord {
            operator: operator.to_owned(),
            sha256: new.sha256.clone(),
            made_ms: new.at_ms,
            ends_ms: new.ends_ms,
        };
        if !token.is_good(new.at_ms) {
            return Err(MetaReply::refused("the token would already have expired; give it a later expiry"));
        }
        if let Some(known) = self.tokens.get(&new.id) {
            // An identical token is accepted: it is a retry after a lost response.
            let is_this = known.operator == token.operator && known.sha256 == token.sha256;
            return if is_this {
                Ok(())
            } else {
                Err(MetaReply::exists("another token has this id; generate a new one"))
            };
        }
        // Remove an operator's expired tokens only when that operator reaches the token limit. Until then
        // they stay listed.
        let of_this = |token: &TokenRecord| token.operator == operator;
        if self.tokens.values().filter(|t| of_this(t)).count() >= TOKENS_PER_OPERATOR_MAX {
            self.tokens.retain(|_, token| !of_this(token) || token.is_good(new.at_ms));
        }
        if self.tokens.values().filter(|t| of_this(t)).count() >= TOKENS_PER_OPERATOR_MAX {
            return Err(MetaReply::refused(format!(
                "{operator} has {TOKENS_PER_OPERATOR_MAX} tokens, the maximum; revoke one first"
            )));
        }
        self.tokens.insert(new.id, token);
        Ok(())
    }
}

impl Registry {
    /// Applies `change` to the operators unless it violates a rule. `locks_out` allows a change after which no admin can log in.
    pub(super) fn change_operators(
        &mut self,
        at_ms: u64,
        locks_out: bool,
        change: impl FnOnce(&mut Operators) -> Result<(), MetaReply>,
    ) -> MetaReply {
        let mut changed = self.operators.clone();
        if let Err(refused) = change(&mut changed) {
            return refused;
        }
        let keeps_way_in = changed.can_admin_log_in(at_ms) || !self.operators.can_admin_log_in(at_ms);
        if !keeps_way_in && !locks_out {
            return MetaReply::refused(
                "nobody could log in as an admin any more; add another admin first, or confirm with --open-to-all (for a token, --lock-out)",
            );
        }
        // Refuse to remove the last admin while groups are private (closed): any client could then make them
        // public.
        let closed = self.closed.iter().filter_map(|id| self.groups.get(id)).map(|group| group.name.as_str());
        // The audit log's keyspace can never be made public, so it does not block the removal of the last
        // admin.
        let closed = closed.filter(|name| *name != AUDIT_NAME);
        let closed: Vec<_> = closed.collect();
        if !changed.ask_for_login() && self.operators.ask_for_login() && !closed.is_empty() {
            return MetaReply::refused(format!(
                "without an admin any client could open the closed keyspaces; open them first: {}",
                closed.join(", ")
            ));
        }
        let before = std::mem::replace(&mut self.operators, changed);
        self.remember_removed_operators(&before);
        self.operators_changed(&before, at_ms);
        MetaReply::default()
    }

    /// Refuses to make a group private (closed) unless an admin exists: otherwise any client could make it
    /// public again.
    fn check_guarded(&self) -> Result<(), MetaReply> {
        let refused = "there is no admin, so any client could reopen the keyspace; add one first (`pontoon operator add`)";
        self.operators.ask_for_login().then_some(()).ok_or_else(|| MetaReply::refused(refused))
    }

    pub(super) fn create_closed(&mut self, create: &meta_command::CreateGroup) -> MetaReply {
        if let Err(refused) = self.check_guarded() {
            return refused;
        }
        let reply = self.create(create);
        if reply.is_done() {
            // The new group has the highest id, so the list of closed (private) groups stays sorted.
            self.closed.push(reply.group);
        }
        reply
    }

    pub(super) fn close_group(&mut self, close: meta_command::CloseGroup) -> MetaReply {
        let meta_command::CloseGroup { group, open } = close;
        if !self.groups.contains_key(&group) {
            return MetaReply::missing(format!("there is no keyspace with the id {group:016x}"));
        }
        if open && self.groups.get(&group).is_some_and(|group| group.name == AUDIT_NAME) {
            return MetaReply::refused("the audit log must stay closed: it records the operators' actions");
        }
        match self.closed.binary_search(&group) {
            Ok(at) if open => {
                self.closed.remove(at);
                self.next_access_revision();
            }
            Err(at) if !open => {
                if let Err(refused) = self.check_guarded() {
                    return refused;
                }
                self.closed.insert(at, group);
                self.access_taken(group, Vec::new());
                // Drop the ids of permanently deleted groups.
                let groups = &self.groups;
                self.closed.retain(|id| groups.contains_key(id));
            }
            _ => {}
        }
        self.remember_closing(group, !open);
        MetaReply { group, ..MetaReply::default() }
    }

    pub(super) fn put_operator(&mut self, put: &meta_command::PutOperator) -> MetaReply {
        let owns = put.operator.iter().flat_map(|operator| &operator.owns);
        if let Some(gone) = owns.into_iter().find(|id| !self.groups.contains_key(id)) {
            return MetaReply::missing(format!("there is no keyspace or log with the id {gone:016x}"));
        }
        let reply = self.change_operators(put.at_ms, put.locks_out, |operators| operators.put(put));
        // Only an admin may admit stores, so drop the join tokens of a user who is no longer an admin.
        if let Some(demoted) =
            put.operator.as_ref().filter(|it| reply.is_done() && it.role() != OperatorRole::Admin)
        {
            self.credentials.join_tokens.retain(|_, join| join.token.operator != demoted.name);
        }
        reply
    }

    pub(super) fn remove_operator(&mut self, remove: &meta_command::RemoveOperator) -> MetaReply {
        let reply = self.change_operators(remove.at_ms, remove.locks_out, |operators| {
            operators.tokens.retain(|_, token| token.operator != remove.name);
            match operators.by_name.remove(&remove.name) {
                Some(_) => Ok(()),
                None => Err(MetaReply::missing(format!("there is no operator {:?}", remove.name))),
            }
        });
        if reply.is_done() {
            self.credentials.join_tokens.retain(|_, join| join.token.operator != remove.name);
        }
        reply
    }

    pub(super) fn add_token(&mut self, new: &meta_command::AddToken) -> MetaReply {
        self.change_operators(new.at_ms, false, |operators| operators.add_token(&new.operator, new))
    }

    pub(super) fn revoke_token(&mut self, revoke: meta_command::RevokeToken) -> MetaReply {
        self.credentials.join_tokens.remove(&revoke.id);
        self.change_operators(revoke.at_ms, revoke.locks_out, |operators| {
            operators.tokens.remove(&revoke.id);
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::types::GroupId;

    use super::super::commands::MetaCommand;
    use super::super::commands::meta_command::{AddToken, Change, PutOperator, RemoveOperator, RevokeToken};
    use super::super::records::StoreRecord;
    use super::*;

    const NOW: u64 = 1_000_000;

    fn registry() -> Registry {
        Registry::bootstrap([StoreRecord { store: 1, name: "n1".into(), ..StoreRecord::default() }])
    }

    fn apply(registry: &mut Registry, change: Change) -> MetaReply {
        registry.apply(&MetaCommand { change: Some(change) }.to_bytes())
    }

    fn token(id: u64) -> AddToken {
        AddToken { operator: String::new(), id, sha256: vec![id as u8; 32], ends_ms: 0, at_ms: NOW }
    }

    fn put(name: &str, role: OperatorRole, token: Option<AddToken>) -> PutOperator {
        let operator = OperatorRecord { name: name.into(), role: role as i32, ..OperatorRecord::default() };
        PutOperator { operator: Some(operator), token, at_ms: NOW, ..PutOperator::default() }
    }

    #[test]
    fn the_first_admin_requires_logins_and_the_last_is_protected() {
        let mut registry = registry();
        let viewer = put("eve", OperatorRole::Viewer, Some(token(1)));
        assert!(apply(&mut registry, Change::PutOperator(viewer)).is_done());
        assert!(!registry.operators.ask_for_login());
        let admin = put("ann", OperatorRole::Admin, Some(token(2)));
        assert!(apply(&mut registry, Change::PutOperator(admin.clone())).is_done());
        assert!(apply(&mut registry, Change::PutOperator(admin)).is_done(), "the first answer may be lost");
        assert!(registry.operators.ask_for_login());
        let another = put("ann", OperatorRole::Admin, Some(token(3)));
        assert!(apply(&mut registry, Change::PutOperator(another)).exists);

        let remove =
            |locks_out| Change::RemoveOperator(RemoveOperator { name: "ann".into(), locks_out, at_ms: NOW });
        let revoke = |id, locks_out| Change::RevokeToken(RevokeToken { id, locks_out, at_ms: NOW });
        let replaced = PutOperator { replace: true, ..put("ann", OperatorRole::Operator, None) };
        for last in [remove(false), revoke(2, false), Change::PutOperator(replaced)] {
            let before = registry.clone();
            let refused = apply(&mut registry, last);
            assert!(refused.error.contains("nobody could log in"), "{refused:?}");
            assert_eq!(registry, before);
        }
        assert!(apply(&mut registry, revoke(1, false)).is_done(), "a viewer's");
        let more = AddToken { operator: "ann".into(), ..token(4) };
        assert!(apply(&mut registry, Change::AddToken(more)).is_done());
        assert!(apply(&mut registry, revoke(2, false)).is_done(), "there is another one");
        assert!(apply(&mut registry, remove(true)).is_done());
        assert!(!registry.operators.ask_for_login() && registry.operators.tokens.is_empty());
    }

    #[test]
    fn tokens_expire_and_a_certificate_belongs_to_one_operator() {
        let mut registry = registry();
        let ends = AddToken { ends_ms: NOW + 10, ..token(1) };
        assert!(
            apply(&mut registry, Change::PutOperator(put("eve", OperatorRole::Viewer, Some(ends)))).is_done()
        );
        let of = |registry: &Registry, id, byte, at| {
            registry.operators.of_token(id, &[byte; 32], at).map(|operator| operator.name.clone())
        };
        assert_eq!(of(&registry, 1, 1, NOW + 9).as_deref(), Some("eve"));
        for (id, byte, at) in [(1, 1, NOW + 10), (1, 2, NOW), (2, 1, NOW)] {
            assert_eq!(of(&registry, id, byte, at), None, "{id} {byte} {at}");
        }
        let over = AddToken { operator: "eve".into(), ends_ms: NOW, ..token(7) };
        assert!(!apply(&mut registry, Change::AddToken(over)).is_done());

        let with_certificate = |name: &str, certificate: &str| {
            let mut put = put(name, OperatorRole::Viewer, None);
            put.operator.as_mut().expect("there").certificates = vec![certificate.into()];
            Change::PutOperator(put)
        };
        assert!(apply(&mut registry, with_certificate("bob", "bob's laptop")).is_done());
        assert!(apply(&mut registry, with_certificate("mallory", "bob's laptop")).exists);
        assert!(!apply(&mut registry, with_certificate("mallory", "a\nb")).is_done());
        let found = registry.operators.of_certificate("bob's laptop").map(|operator| operator.name.as_str());
        assert_eq!(found, Some("bob"));
    }

    #[test]
    fn ownership_does_not_extend_to_a_later_group_of_the_same_name() {
        let mut registry = registry();
        let owner = |owns| {
            let mut put = put("tess", OperatorRole::Owner, Some(token(1)));
            put.operator.as_mut().expect("there").owns = owns;
            Change::PutOperator(put)
        };
        assert!(!apply(&mut registry, owner(vec![])).is_done());
        assert!(apply(&mut registry, owner(vec![77])).missing);
        assert!(apply(&mut registry, owner(vec![1])).is_done());
        let tess = &registry.operators.by_name["tess"];
        assert!(tess.owns(GroupId(1)) && !tess.owns(GroupId(2)));
    }

    #[test]
    fn closed_groups_require_an_admin() {
        use super::super::commands::meta_command::{CloseGroup, CreateGroup};
        let mut registry = registry();
        let create = |name: &str| {
            let kind = super::super::records::GroupKind::Kv as i32;
            Change::CreateClosedGroup(CreateGroup { name: name.into(), kind, replicas: 1, wished: 0 })
        };
        let close = |group, open| Change::CloseGroup(CloseGroup { group, open });
        for early in [create("tenant-a"), close(1, false)] {
            assert!(apply(&mut registry, early).error.contains("no admin"));
        }
        assert!(
            apply(&mut registry, Change::PutOperator(put("ann", OperatorRole::Admin, Some(token(1)))))
                .is_done()
        );
        let made = apply(&mut registry, create("tenant-a")).group;
        assert!(apply(&mut registry, close(1, false)).is_done());
        assert!(registry.is_closed(GroupId(made)) && registry.is_closed(GroupId(1)));
        let remove =
            Change::RemoveOperator(RemoveOperator { name: "ann".into(), locks_out: true, at_ms: NOW });
        let refused = apply(&mut registry, remove.clone()).error;
        assert!(refused.contains("open them first: default, tenant-a"), "{refused}");
        for group in [1, made] {
            assert!(apply(&mut registry, close(group, true)).is_done());
            assert!(!registry.is_closed(GroupId(group)));
        }
        assert!(apply(&mut registry, remove).is_done());
        assert!(apply(&mut registry, close(77, false)).missing);
    }

    #[test]
    fn names_are_fit_for_a_login() {
        for good in ["a", "ann@example.com", "ci-runner_7+x"] {
            assert!(check_operator_name(good).is_ok(), "{good}");
        }
        for bad in ["", "a b", "a:b", "-a", "a\n", "ä", &"x".repeat(65)] {
            assert!(check_operator_name(bad).is_err(), "{bad}");
        }
    }
}
