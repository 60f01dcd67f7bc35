//! The kinds of long-running operations on which code decides. Their names are strings in output and on the wire.

/// The kind of an operation in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkKind {
    /// A store sends a keyspace's state to a client.
    Save,
    /// A store uploads the continuous backup.
    Archive,
    /// A standby follows a continuous backup.
    Standby,
}

/// The details of a [`WorkKind::Archive`] that uploads nothing, because the store lacks the backup's current key.
#[derive(Clone, Copy, Debug)]
pub struct KeyRefused;

impl WorkKind {
    /// Returns the name under which an operation of this kind is registered.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Save => "save",
            Self::Archive => "archive",
            Self::Standby => "standby",
        }
    }

    /// Returns whether an operation with this name is of this kind.
    #[must_use]
    pub fn matches(self, name: &str) -> bool {
        name == self.name()
    }
}
