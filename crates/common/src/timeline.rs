//! The events of the timeline, as the stores keep them and the commands print them.

use pontoon_proto::v1::TimelineEvent;
use serde::{Deserialize, Serialize};

/// The start of the keys of all events in the audit log's keyspace.
pub const TIMELINE_PREFIX: &str = "timeline";

/// The kind of an [`Event`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    /// A store has stopped responding.
    StoreDown,
    /// It responds again.
    StoreUp,
    /// A store has started again.
    StoreStarted,
    /// A store's process has not run for a while.
    StorePaused,
    /// `pontoon status` has begun to report a problem.
    ProblemBegan,
    /// It no longer does.
    ProblemEnded,
    /// A store has won many elections in a row.
    Elections,
    /// Replicas have moved.
    Move,
    /// A keyspace has lost many keys.
    Deletion,
    /// An operator has changed something.
    Change,
    /// A store has dropped events.
    Dropped,
    /// A kind of a later release.
    #[default]
    #[serde(other)]
    Unknown,
}

impl EventKind {
    /// The name in JSON, in the admin API and in tables.
    #[must_use]
    pub fn name(self) -> String {
        serde_json::to_value(self).ok().and_then(|name| Some(name.as_str()?.to_owned())).unwrap_or_default()
    }
}

/// An event of the cluster's timeline. [`TimelineEvent`] describes the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "the fields are those of the admin API's message")]
pub struct Event {
    pub at_ms: u64,
    pub kind: EventKind,
    pub text: String,
    pub recorded_by: String,
    pub stores: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub keyspace: String,
    #[serde(skip_serializing_if = "is_zero")]
    pub keyspace_id: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub problem: String,
    #[serde(skip_serializing_if = "is_zero")]
    pub revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    pub keys: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub operator: String,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

impl Event {
    /// Describes something that is happening now.
    pub fn new(kind: EventKind, text: impl Into<String>) -> Self {
        Self { at_ms: crate::now_ms(), kind, text: text.into(), ..Self::default() }
    }
}

impl From<Event> for TimelineEvent {
    fn from(event: Event) -> Self {
        let Event {
            at_ms,
            kind,
            text,
            recorded_by,
            stores,
            keyspace,
            keyspace_id,
            problem,
            revision,
            keys,
            operator,
        } = event;
        let kind = kind.name();
        Self {
            at_ms,
            kind,
            text,
            recorded_by,
            stores,
            keyspace,
            keyspace_id,
            problem,
            revision,
            keys,
            operator,
        }
    }
}

impl From<TimelineEvent> for Event {
    fn from(event: TimelineEvent) -> Self {
        let TimelineEvent {
            at_ms,
            kind,
            text,
            recorded_by,
            stores,
            keyspace,
            keyspace_id,
            problem,
            revision,
            keys,
            operator,
        } = event;
        let kind = serde_json::from_value(kind.into()).unwrap_or_default();
        Self {
            at_ms,
            kind,
            text,
            recorded_by,
            stores,
            keyspace,
            keyspace_id,
            problem,
            revision,
            keys,
            operator,
        }
    }
}
