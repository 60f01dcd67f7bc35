//! Operators (the users of the admin API) and their credentials. `operator_changes.rs` has the commands that change them.

use std::collections::BTreeMap;

use pontoon_raft_core::types::GroupId;

const NAME_BYTES_MAX: usize = 64;

/// An operator's role. The numeric values do not imply an order of privilege.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum OperatorRole {
    /// A role that only a newer version knows; it grants nothing.
    Unknown = 0,
    /// This role may only inspect the cluster.
    Viewer = 1,
    /// This role may inspect and operate the cluster.
    Operator = 2,
    /// May do everything, including managing operators.
    Admin = 3,
    /// This role may inspect and use only the groups that the user owns.
    Owner = 4,
}

impl OperatorRole {
    /// Returns the role's display name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
            Self::Owner => "owner",
        }
    }
}

/// A user of the admin API.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct OperatorRecord {
    /// The operator's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The operator's role.
    #[prost(enumeration = "OperatorRole", tag = "2")]
    pub role: i32,
    /// For an owner: the ids of its groups, sorted. Ownership is by id, so it does not extend to a later group with the same
    /// name.
    #[prost(uint64, repeated, tag = "3")]
    pub owns: Vec<u64>,
    /// The common names of the operator's client certificates, sorted. No two operators share a common name.
    #[prost(string, repeated, tag = "4")]
    pub certificates: Vec<String>,
}

impl OperatorRecord {
    /// Returns whether this operator owns `group`.
    #[must_use]
    pub fn owns(&self, group: GroupId) -> bool {
        self.role() == OperatorRole::Owner && self.owns.binary_search(&group.0).is_ok()
    }
}

/// An operator's token.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TokenRecord {
    /// The name of the operator that the token belongs to.
    #[prost(string, tag = "1")]
    pub operator: String,
    /// The SHA-256 of the token's text.
    #[prost(bytes = "vec", tag = "2")]
    pub sha256: Vec<u8>,
    /// The creation time, in milliseconds since 1970.
    #[prost(uint64, tag = "3")]
    pub made_ms: u64,
    /// The expiry time, in milliseconds since 1970; 0 means never.
    #[prost(uint64, tag = "4")]
    pub ends_ms: u64,
}

impl TokenRecord {
    /// Returns whether the token is unexpired at `now_ms`.
    #[must_use]
    pub fn is_good(&self, now_ms: u64) -> bool {
        self.ends_ms == 0 || now_ms < self.ends_ms
    }
}

/// All operators.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Operators {
    /// The operators by name.
    #[prost(btree_map = "string, message", tag = "1")]
    pub by_name: BTreeMap<String, OperatorRecord>,
    /// The operators' login tokens, by token id.
    #[prost(btree_map = "fixed64, message", tag = "2")]
    pub tokens: BTreeMap<u64, TokenRecord>,
    /// The sorted digests of the access that a restore must not bring back (`removed_access.rs`). Backups and standbys copy them
    /// with the operators. Empty before the cluster version 0.5.
    #[prost(fixed64, repeated, tag = "220")]
    pub removed: Vec<u64>,
}

/// Validates an operator's name, which appears in command lines, in logs, and before the colon of a login.
///
/// # Errors
/// Returns the name and the rule that it breaks.
pub fn check_operator_name(name: &str) -> Result<(), String> {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b".-_@+".contains(&b);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed) && !name.starts_with('-') {
        return Ok(());
    }
    Err(format!(
        "the name {name:?} cannot be used: an operator's name has 1 to {NAME_BYTES_MAX} letters, digits and `.-_@+`, and \
         does not begin with `-`"
    ))
}

impl Operators {
    /// Returns whether the admin API requires a login, which it does once an admin exists.
    #[must_use]
    pub fn ask_for_login(&self) -> bool {
        self.by_name.values().any(|operator| operator.role() == OperatorRole::Admin)
    }

    /// Returns the operator that logs in with a client certificate of this common name.
    #[must_use]
    pub fn of_certificate(&self, common_name: &str) -> Option<&OperatorRecord> {
        self.by_name.values().find(|operator| operator.certificates.iter().any(|name| name == common_name))
    }

    /// Returns the token's operator, if the token is valid at `now_ms`.
    #[must_use]
    pub fn of_token(&self, id: u64, sha256: &[u8], now_ms: u64) -> Option<&OperatorRecord> {
        // The comparison need not be constant-time: its timing leaks only the hash, not the token.
        let token = self.tokens.get(&id).filter(|token| token.sha256 == sha256 && token.is_good(now_ms))?;
        self.by_name.get(&token.operator)
    }
}
