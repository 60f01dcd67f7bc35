//! A standby's copies of its primary's operators and tokens.
//!
//! The registry remembers what it has copied, and applies only the primary's changes since then. So a token that is revoked at
//! the standby stays revoked, and the standby's own operators stay as they are.

use std::sync::Arc;

use super::commands::MetaReply;
use super::operators::{OperatorRole, Operators};
use super::records::Registry;

/// Applies the difference between `copied` and `primary` to `own`. Returns the next value of `copied`.
fn merge(own: &mut Operators, copied: &Operators, primary: &Operators) -> Operators {
    for name in copied.by_name.keys().filter(|name| !primary.by_name.contains_key(*name)) {
        own.by_name.remove(name);
        own.tokens.retain(|_, token| token.operator != *name);
    }
    own.tokens.retain(|id, _| !copied.tokens.contains_key(id) || primary.tokens.contains_key(id));

    let (mut next, mut changed) =
        (Operators { removed: primary.removed.clone(), ..Operators::default() }, Vec::new());
    for (name, record) in &primary.by_name {
        match (copied.by_name.get(name), own.by_name.contains_key(name)) {
            (None, true) => continue,
            (Some(known), exists) if known == record || !exists => {}
            _ => changed.push(record.clone()),
        }
        next.by_name.insert(name.clone(), record.clone());
    }
    // Remove the old records first, because a certificate may pass from one of them to another.
    for record in &changed {
        own.by_name.remove(&record.name);
    }
    for mut record in changed {
        record.certificates.retain(|name| own.of_certificate(name).is_none());
        own.by_name.insert(record.name.clone(), record);
    }
    for (id, token) in &primary.tokens {
        // The standby's own operator of that name gets the token if it gives the same rights.
        let has_same_rights = |name: &String| {
            let roles =
                own.by_name.get(name).zip(primary.by_name.get(name)).map(|(a, b)| (a.role(), b.role()));
            roles
                .is_some_and(|(a, b)| a == b && (a != OperatorRole::Owner || next.by_name.contains_key(name)))
        };
        let is_copied = copied.tokens.contains_key(id);
        if has_same_rights(&token.operator) {
            if !is_copied {
                own.tokens.entry(*id).or_insert_with(|| token.clone());
            }
        } else if !is_copied {
            continue;
        } else if !next.by_name.contains_key(&token.operator) {
            own.tokens.remove(id);
            continue;
        }
        next.tokens.insert(*id, token.clone());
    }
    next
}

impl Registry {
    fn copied_operators(&self) -> Operators {
        self.standby().and_then(|standby| standby.mirrored.clone()).unwrap_or_default()
    }

    /// Whether [`RestoreCommand::mirror`](super::RestoreCommand::mirror) would change nothing.
    #[must_use]
    pub fn mirrors(&self, primary: &Operators) -> bool {
        let copied = self.copied_operators();
        merge(&mut self.operators.clone(), &copied, primary) == copied
    }

    pub(super) fn mirror_operators(&mut self, primary: &Operators) -> MetaReply {
        if self.standby().is_none_or(|standby| standby.is_complete) {
            return MetaReply::refused("this cluster follows no primary");
        }
        let mut copied = self.copied_operators();
        let reply = self.change_operators(0, true, |own| {
            copied = merge(own, &copied, primary);
            Ok(())
        });
        if let Some(standby) = self.groups.restores.standby.as_mut().filter(|_| reply.is_done()) {
            Arc::make_mut(standby).mirrored = Some(copied);
            let is_admin =
                |name| self.operators.by_name.get(name).is_some_and(|it| it.role() == OperatorRole::Admin);
            let tokens = self.credentials.join_tokens.iter();
            let orphans: Vec<_> = tokens
                .filter(|(_, join)| !join.token.operator.is_empty() && !is_admin(&join.token.operator))
                .map(|(id, _)| *id)
                .collect();
            self.credentials.join_tokens.retain(|id, _| !orphans.contains(id));
            self.remember_removals(primary.removed.iter().copied());
        }
        reply
    }
}

#[cfg(test)]
mod tests {
    use super::super::operators::OperatorRole::{Admin, Owner, Viewer};
    use super::super::operators::{OperatorRecord, TokenRecord};
    use super::*;

    /// Builds operators from their names, roles and token ids. Each has a certificate with its role's name.
    fn operators(all: &[(&str, OperatorRole, &[u64])]) -> Operators {
        let mut operators = Operators::default();
        for &(name, role, tokens) in all {
            let (name, certificates) = (name.to_owned(), vec![role.name().to_owned()]);
            let token = TokenRecord { operator: name.clone(), ..TokenRecord::default() };
            operators.tokens.extend(tokens.iter().map(|id| (*id, token.clone())));
            operators.by_name.insert(
                name.clone(),
                OperatorRecord { name, role: role as i32, owns: Vec::new(), certificates },
            );
        }
        operators
    }

    #[test]
    fn additions_changes_and_removals_of_the_primary_are_copied() {
        let (mut own, mut copied) = (Operators::default(), Operators::default());
        for primary in [
            operators(&[("ann", Admin, &[1, 2]), ("bob", Viewer, &[3])]),
            operators(&[("ann", Viewer, &[2, 4]), ("bob", Admin, &[3])]),
            operators(&[("bob", Admin, &[])]),
        ] {
            copied = merge(&mut own, &copied, &primary);
            assert_eq!((&own, &copied), (&primary, &primary));
        }
    }

    #[test]
    fn a_revocation_at_the_standby_stays_in_force() {
        let (mut own, primary) =
            (Operators::default(), operators(&[("ann", Admin, &[1, 2]), ("bob", Viewer, &[3])]));
        let copied = merge(&mut own, &Operators::default(), &primary);
        own = operators(&[("ann", Admin, &[2])]);
        merge(&mut own, &copied, &operators(&[("ann", Admin, &[1, 2, 4]), ("bob", Owner, &[3, 5])]));
        assert_eq!(own, operators(&[("ann", Admin, &[2, 4])]));
    }

    #[test]
    fn an_own_operator_gets_only_tokens_that_give_the_same_rights() {
        let before = operators(&[("ann", Admin, &[1]), ("bob", Owner, &[])]);
        let mut own = before.clone();
        let copied =
            merge(&mut own, &Operators::default(), &operators(&[("ann", Admin, &[2]), ("bob", Owner, &[3])]));
        assert_eq!(own, operators(&[("ann", Admin, &[1, 2]), ("bob", Owner, &[])]));
        let copied = merge(&mut own, &copied, &operators(&[("ann", Viewer, &[2, 4])]));
        assert_eq!((own, copied), (before, Operators::default()));
    }
}
