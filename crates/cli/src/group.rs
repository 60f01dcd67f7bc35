//! The common parts of keyspaces and logs: a name, an id, and the stores that hold them.

use pontoon_proto::v1::{Keyspace, Log};
use serde::Serialize;

use super::Global;
use super::health::Names;
use super::output::{Hex, or_dash, table, with_shards};
use crate::keyspace::settings::Settings;

/// Parses an id that is always hexadecimal.
pub(super) fn hex_id(text: &str) -> Result<u64, String> {
    let digits = text.chars().all(|c| c.is_ascii_hexdigit());
    if !digits || text.is_empty() || text.len() > 16 {
        return Err("an id has 1 to 16 hex digits".into());
    }
    u64::from_str_radix(text, 16).map_err(|_| "an id has 1 to 16 hex digits".into())
}

/// A group id from the command line. An id without letters may be hexadecimal or decimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TypedId {
    hex: Option<u64>,
    decimal: Option<u64>,
}

/// Parses an id as any command prints it.
pub(super) fn typed_id(text: &str) -> Result<TypedId, String> {
    let digits = text.strip_prefix("0x").unwrap_or(text);
    let all = |is: fn(&char) -> bool| !digits.is_empty() && digits.chars().all(|c| is(&c));
    let hex = all(char::is_ascii_hexdigit).then(|| u64::from_str_radix(digits, 16).ok()).flatten();
    // An id of exactly 16 characters is always hexadecimal, because `describe` prints ids in that form.
    let is_whole = text.len() == 16;
    let decimal = (all(char::is_ascii_digit) && !is_whole).then(|| text.parse().ok()).flatten();
    match (hex, decimal) {
        (None, None) => Err("an id has 1 to 16 hex digits, or is a decimal number".into()),
        (hex, decimal) => Ok(TypedId { hex, decimal }),
    }
}

impl TypedId {
    /// Returns the id, unless the typed text is valid as both a hexadecimal and a decimal number, with
    /// different values.
    pub(super) fn certain(self) -> Option<u64> {
        match (self.hex, self.decimal) {
            (Some(hex), Some(decimal)) if hex != decimal => None,
            (hex, decimal) => hex.or(decimal),
        }
    }

    /// Resolves an id that may be hexadecimal or decimal. Returns the reading that equals `present`, the
    /// group's current id, or else the hexadecimal reading, because `describe` prints that form.
    pub(super) fn given(self, present: Option<u64>) -> u64 {
        let readings = || [self.hex, self.decimal].into_iter().flatten();
        readings().find(|id| Some(*id) == present).or_else(|| readings().next()).unwrap_or_default()
    }
}

/// A keyspace or a log.
#[derive(Serialize)]
pub(super) struct GroupDescription {
    name: String,
    id: Hex,
    replicas_wanted: u32,
    replicas: Vec<Hex>,
    leader: Option<Hex>,
    term: u64,
    /// Whether the keyspace is closed (private).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    closed: bool,
    /// The number of the group's voting replicas on stores that are up.
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas_live: Option<u32>,
    #[serde(flatten)]
    settings: Settings,
    /// The names of the keyspace's shards.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    shards: Vec<String>,
}

impl From<Keyspace> for GroupDescription {
    fn from(keyspace: Keyspace) -> Self {
        Self {
            name: keyspace.name,
            id: Hex(keyspace.id),
            replicas_wanted: keyspace.replicas_wanted,
            replicas: keyspace.replicas.into_iter().map(Hex).collect(),
            leader: keyspace.leader.map(Hex),
            term: keyspace.term,
            closed: keyspace.closed,
            replicas_live: keyspace.replicas_live,
            settings: keyspace.settings.unwrap_or_default().into(),
            shards: keyspace.shards,
        }
    }
}

impl From<Log> for GroupDescription {
    fn from(Log { name, id, replicas_wanted, replicas, leader, term, settings }: Log) -> Self {
        Keyspace { name, id, replicas_wanted, replicas, leader, term, settings, ..Keyspace::default() }.into()
    }
}

impl GroupDescription {
    /// Prints the confirmation that the group was created.
    pub(super) fn print_ready(&self, kind: &str, global: &Global) -> anyhow::Result<()> {
        global.output.print(self, |new| {
            format!("{kind} {} with id {} {}{}", new.name, new.id, new.readiness(), with_shards(&new.shards))
        })
    }

    /// Describes where a new group runs, and any of its replicas that wait for a store that is down.
    fn readiness(&self) -> String {
        let placed = self.replicas.len();
        match self.replicas_live.map(|live| live as usize).filter(|live| *live < placed) {
            None if placed == 1 => "on 1 store is ready".to_owned(),
            None => format!("on {placed} stores is ready"),
            Some(live) => format!(
                "is ready on {live} of its {placed} stores. It is under-replicated until the stores that are down return; see \
                 `pontoon status`"
            ),
        }
    }

    fn row(&self, names: &Names) -> [String; 5] {
        [
            self.name.clone(),
            self.id.to_string(),
            format!(
                "{}/{}",
                self.replicas_live.map_or(self.replicas.len(), |live| live as usize),
                self.replicas_wanted
            ),
            or_dash(self.leader.map(|id| names.name(id))),
            self.term.to_string(),
        ]
    }

    /// The table of logs.
    pub(super) fn list<'a>(all: impl IntoIterator<Item = &'a Self>, names: &Names) -> String {
        table(&["name", "id", "replicas>", "leader", "term>"], all.into_iter().map(|log| log.row(names)))
    }

    /// The table of keyspaces, which also shows whether each is closed.
    pub(super) fn keyspace_list<'a>(all: impl IntoIterator<Item = &'a Self>, names: &Names) -> String {
        let row = |keyspace: &Self| {
            let access = if keyspace.closed { "closed" } else { "open" };
            keyspace.row(names).into_iter().chain([access.to_owned()])
        };
        table(&["name", "id", "replicas>", "leader", "term>", "access"], all.into_iter().map(row))
    }

    /// The table of one group, with the additional rows in `more`.
    pub(super) fn describe(
        &self,
        names: &Names,
        more: impl IntoIterator<Item = (&'static str, String)>,
    ) -> String {
        let replicas: Vec<_> = self.replicas.iter().map(|id| names.name(*id)).collect();
        let live = self.replicas_live.filter(|live| (*live as usize) < replicas.len());
        let live = live.map(|live| format!(", live {live}")).unwrap_or_default();
        let rows = [
            ("name", self.name.clone()),
            ("id", self.id.to_string()),
            ("replicas", format!("{} (wanted {}{live})", replicas.join(" "), self.replicas_wanted)),
            ("leader", or_dash(self.leader.map(|id| names.name(id)))),
            ("term", self.term.to_string()),
        ];
        let closed = self.closed.then(|| ("closed", "to all but its owners and operators".to_owned()));
        let shards = (!self.shards.is_empty()).then(|| ("shards", self.shards.join(" ")));
        let rows = rows.into_iter().chain(closed).chain(self.settings.rows()).chain(shards).chain(more);
        table(&["field", "value"], rows.map(|(field, value)| [field.to_owned(), value]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_confirmation_counts_only_stores_that_are_up() {
        let readiness = |replicas_live| {
            GroupDescription::from(Keyspace { replicas: vec![1, 2, 3], replicas_live, ..Keyspace::default() })
                .readiness()
        };
        assert_eq!([readiness(None), readiness(Some(3))], ["on 3 stores is ready"; 2]);
        assert!(readiness(Some(2)).starts_with("is ready on 2 of its 3 stores"));
    }

    #[test]
    fn an_id_may_be_typed_as_any_command_prints_it() {
        let of = |text| typed_id(text).expect("an id");
        assert_eq!(
            (of("0000000000000012").certain(), of("0xff").certain(), of("7").certain()),
            (Some(18), Some(255), Some(7))
        );
        let twelve = of("12");
        assert_eq!(twelve.certain(), None);
        assert_eq!(
            [twelve.given(Some(12)), twelve.given(Some(18)), twelve.given(Some(5)), twelve.given(None)],
            [12, 18, 18, 18]
        );
        assert_eq!(of("18446744073709551615").certain(), Some(u64::MAX));
        for bad in ["", "0x", "x", "-1", "12345678901234567890123"] {
            assert!(typed_id(bad).is_err(), "{bad}");
        }
    }
}
