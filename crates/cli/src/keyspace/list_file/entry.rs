//! One entry of a keyspace list, and its fields by name. JSON fields and CSV columns share the names.

use pontoon_common::keyspace_name;

use crate::group::hex_id;
use crate::keyspace::setting_flags::Values;
use crate::keyspace::settings::{ALIASES, SETTINGS, Setting};

/// One keyspace in the file of `--from`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entry {
    pub(crate) name: String,
    pub(crate) id: Option<u64>,
    /// Whether the entry came from `--output json`. Its replica count is then a target, which may exceed the
    /// number of stores.
    pub(crate) is_output: bool,
    /// The entry's place in the file, such as `line 3`.
    pub(super) location: String,
    /// The settings that the entry has. The others take the values of the command's flags.
    pub(crate) values: Values,
}

/// The meaning of a CSV column or a JSON field.
#[derive(Clone, Copy, Debug)]
pub(super) enum Field {
    Name,
    Id,
    Setting(&'static Setting),
}

impl PartialEq for Field {
    fn eq(&self, other: &Self) -> bool {
        self.title() == other.title()
    }
}

impl Field {
    /// Finds a field by its spelling as a flag, a JSON field, a field of the `Keyspace` resource or a column title.
    pub(super) fn named(spelling: &str) -> Option<Self> {
        match spelling.trim().to_ascii_lowercase().replace([' ', '-'], "_").as_str() {
            "name" | "keyspace" | "keyspace_name" | "keyspacename" => return Some(Self::Name),
            "id" | "keyspace_id" | "keyspaceid" => return Some(Self::Id),
            _ => {}
        }
        let letters = |name: &str| name.trim().to_ascii_lowercase().replace([' ', '-', '_'], "");
        let spelling = letters(spelling);
        let is_meant = |setting: &&Setting| {
            let names = [setting.flag, setting.field].into_iter().chain(setting.field.rsplit('.').next());
            names.chain(setting.other_names.iter().copied()).any(|name| letters(name) == spelling)
        };
        SETTINGS.iter().find(is_meant).map(Self::Setting)
    }

    fn title(self) -> &'static str {
        match self {
            Self::Name => "name",
            Self::Id => "id",
            Self::Setting(setting) => setting.flag,
        }
    }

    /// Lists all fields, for error messages.
    pub(super) fn all() -> String {
        let settings: Vec<_> = SETTINGS.iter().map(|setting| setting.flag).collect();
        format!("name, id, {}", settings.join(", "))
    }
}

/// Removes a comment from a name's cell or line. A `#` within a word starts none, so `a#1` is never read as `a`.
pub(super) fn without_comment(text: &str) -> &str {
    let is_comment = |at: &usize| text[..*at].chars().next_back().is_none_or(char::is_whitespace);
    text[..text.match_indices('#').map(|(at, _)| at).find(is_comment).unwrap_or(text.len())].trim()
}

impl Entry {
    pub(super) fn named(name: &str) -> Result<Self, String> {
        if name.is_empty() {
            return Err("the name is missing; add it, or remove the entry".to_owned());
        }
        let name = keyspace_name(name).map_err(|why| format!("invalid name {name:?}: {why}"))?;
        Ok(Self { name, ..Self::default() })
    }

    /// Whether two entries for one keyspace have the same settings.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        self.values.update("") == other.values.update("")
    }

    /// Parses `value` into one of the entry's fields. [`Self::named`] sets the name.
    pub(super) fn set(&mut self, field: Field, value: &str) -> Result<(), String> {
        let value = value.trim();
        // Spreadsheets and data frames save whole numbers as `3.0`.
        let whole = value.strip_suffix(".0").or_else(|| value.strip_suffix(".00")).unwrap_or(value);
        let parsed = match field {
            Field::Name => Ok(()),
            Field::Id => hex_id(whole.strip_prefix("0x").unwrap_or(whole)).map(|id| self.id = Some(id)),
            Field::Setting(setting) => {
                let earlier =
                    (self.values.has(setting) && setting.field != ALIASES).then(|| self.values.update(""));
                self.values.add(setting, value).or_else(|_| self.values.add(setting, whole)).and_then(|()| {
                    match earlier.is_some_and(|earlier| earlier != self.values.update("")) {
                        true => Err("the entry has another value for it too; remove one".to_owned()),
                        false => Ok(()),
                    }
                })
            }
        };
        parsed.map_err(|why| format!("{} is {value:?}: {why}", field.title()))
    }
}
