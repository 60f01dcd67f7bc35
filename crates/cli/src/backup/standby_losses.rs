//! Names the data that a forced promotion would lose, and gets the user's consent to that.

use std::collections::BTreeMap;

use pontoon_proto::v1::PromotionCheck;

use crate::consent;
use crate::output::note;

/// The keyspaces that a forced promotion omits or serves with old data.
pub(super) struct Losses<'a> {
    /// The keyspaces to promote; empty for all.
    names: &'a [String],
    /// Whether the user has consented in advance.
    is_accepted: bool,
    /// Whether the user has consented to the loss of the primary's last writes.
    is_force_accepted: bool,
    /// The reason for each keyspace, by name.
    pub(super) known: BTreeMap<String, String>,
}

impl<'a> Losses<'a> {
    pub(super) fn new(names: &'a [String], is_accepted: bool) -> Self {
        Self { names, is_accepted, is_force_accepted: false, known: BTreeMap::new() }
    }

    /// Reports the losses in `check` that are new, and returns the names of their keyspaces. `or_else` describes the consequence
    /// of a refusal.
    ///
    /// # Errors
    /// The user does not accept them.
    pub(super) fn accept(&mut self, check: &PromotionCheck, or_else: &str) -> anyhow::Result<Vec<String>> {
        let mut new = check.losses.clone();
        new.retain(|name, _| {
            (self.names.is_empty() || self.names.contains(name)) && !self.known.contains_key(name)
        });
        for (name, why) in &new {
            note(&format!("warning: keyspace {name} would be omitted, or served with old data: {why}"));
        }
        if !new.is_empty() {
            let risk = format!("the promotion would lose the data of the {} keyspaces above", new.len());
            consent::require(self.is_accepted, &risk, or_else)?;
        } else if !self.is_force_accepted {
            consent::require(
                self.is_accepted,
                "a forced promotion loses the writes that the primary has not uploaded",
                or_else,
            )?;
        }
        self.is_force_accepted = true;
        let names = new.keys().cloned().collect();
        self.known.extend(new);
        Ok(names)
    }
}
