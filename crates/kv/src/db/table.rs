//! The tables of the database.

/// One B+tree, shared by all keyspaces. `mvcc/records.rs` and `mvcc/slot.rs` describe the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Table {
    Meta,
    Current,
    History,
    Index,
    Lease,
    Once,
    Control,
}

impl Table {
    /// All tables, in the order of their roots in the manifest.
    pub(crate) const ALL: [Self; 7] =
        [Self::Meta, Self::Current, Self::History, Self::Index, Self::Lease, Self::Once, Self::Control];

    /// The tables whose keys begin with a slot, the prefix that identifies one group's state.
    pub(crate) const BY_SLOT: [Self; 6] =
        [Self::Current, Self::History, Self::Index, Self::Lease, Self::Once, Self::Control];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Meta => "meta",
            Self::Current => "current",
            Self::History => "history",
            Self::Index => "index",
            Self::Lease => "lease",
            Self::Once => "once",
            Self::Control => "control",
        }
    }

    /// Whether the table holds the values of clients' keys. Each keyspace appends to that table, and never
    /// overwrites a record.
    pub(super) fn holds_values(self) -> bool {
        self == Self::History
    }

    /// The size at which a leaf page of this table is split. The table of values is read in ranges and
    /// compresses better in large leaves. The other tables are updated at random, and each update rewrites a
    /// whole leaf.
    pub(crate) fn leaf_bytes_max(self) -> usize {
        if self.holds_values() { 16 << 10 } else { 2 << 10 }
    }
}
