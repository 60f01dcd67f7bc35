//! Keyspace lists in JSON: names, objects, arrays of both, and the documents that `--output json` prints.

use serde_json::{Map, Value};

use super::Located;
use super::entry::{Entry, Field};
use crate::keyspace::settings::ALIASES;

/// The fields of a document that hold its entries.
const LISTS: [&str; 2] = ["keyspaces", "deleted"];
/// The other fields of the documents that the commands print.
const SUMMARY_FIELDS: [&str; 4] = ["changed", "unchanged", "failed", "missing"];
/// The fields of a printed entry that report its state. Any other unknown field is a typo.
const STATE_FIELDS: [&str; 18] = [
    "applied",
    "at",
    "certificates",
    "compact_revision",
    "db_size_bytes",
    "deleted",
    "keys",
    "leader",
    "logical_bytes",
    "made",
    "physical_bytes",
    "reclaimable_bytes",
    "replicas_live",
    "restore",
    "revision",
    "term",
    "until",
    "use",
];

/// Parses the value at the start of `text`, and returns it with its length.
///
/// # Errors
/// The value is malformed.
pub(super) fn first_value(text: &str) -> serde_json::Result<(Value, usize)> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter();
    let value = values.next().transpose()?.unwrap_or_default();
    Ok((value, values.byte_offset()))
}

/// The entries of one top-level value, which starts at `location`.
pub(super) fn entries(value: &Value, location: &str) -> Vec<Located> {
    let is_list = |field: &str| LISTS.contains(&field) && value[field].is_array();
    let lists = [value].into_iter().chain(LISTS.map(|field| &value[field])).filter_map(Value::as_array);
    if lists.clone().next().is_none() {
        return vec![(location.to_owned(), entry(value))];
    }
    let mut fields = value.as_object().into_iter().flat_map(Map::keys);
    if let Some(field) = fields.find(|field| !is_list(field) && !SUMMARY_FIELDS.contains(&field.as_str())) {
        let why = format!(
            "the field {field:?} is outside the list of keyspaces; move it into the entries, or remove it"
        );
        return vec![(location.to_owned(), Err(why))];
    }
    lists.flatten().zip(1..).map(|(value, n)| (format!("{location}, entry {n}"), entry(value))).collect()
}

fn entry(value: &Value) -> Result<Entry, String> {
    let fields = match value {
        Value::String(name) => return Entry::named(name),
        Value::Object(fields) => fields,
        other => return Err(format!("expected a name or an object with a name, found {other}")),
    };
    let name = fields.iter().find(|(field, _)| Field::named(field) == Some(Field::Name));
    let mut entry = Entry::named(name.and_then(|(_, name)| name.as_str()).unwrap_or_default())?;
    let has = |field: &str| fields.contains_key(field);
    entry.is_output = has("id") && (has("term") || has("until"));
    set_all(&mut entry, fields)?;
    Ok(entry)
}

fn set_all(entry: &mut Entry, fields: &Map<String, Value>) -> Result<(), String> {
    for (spelling, value) in fields {
        match (Field::named(spelling), value) {
            (None, Value::Object(inner)) if spelling == "limits" || spelling == "settings" => {
                set_all(entry, inner)?;
            }
            (None, Value::Null) if spelling == "limits" || spelling == "settings" => {}
            // A shard has its own entry. In a handwritten list this field would ask for shards that are not created.
            (None, _) if spelling == "shards" && entry.is_output => {}
            (None, _) if STATE_FIELDS.contains(&spelling.as_str()) => {}
            (None, _) => return Err(format!("unknown field {spelling:?}; the fields are {}", Field::all())),
            (_, Value::Null) => {}
            // `--output json` lists the replicas' stores in `replicas`, and has 0 for the default count.
            (_, Value::Array(_)) if spelling == "replicas" => {}
            (_, count) if spelling == "replicas_wanted" && *count == 0 => {}
            (Some(Field::Name), name) if *name != entry.name => {
                return Err(format!(
                    "the entry has two names, {:?} and {name}; write one entry for each",
                    entry.name
                ));
            }
            (Some(Field::Id), Value::Number(_)) => {
                return Err(format!("the id {value} is ambiguous; write it as a string of hex digits"));
            }
            (Some(field @ Field::Setting(setting)), Value::Array(hosts)) if setting.field == ALIASES => {
                for host in hosts {
                    entry.set(field, host.as_str().ok_or("an alias is a string")?)?;
                }
            }
            (Some(field), Value::String(text)) => entry.set(field, text)?,
            (Some(field), value) => entry.set(field, &value.to_string())?,
        }
    }
    Ok(())
}
