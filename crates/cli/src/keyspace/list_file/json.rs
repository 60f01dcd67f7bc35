//! Keyspace lists in JSON: names, objects, arrays of both, and the documents that `--output json` prints.

use serde_json::{Map, Value};

use super::Located;
use super::entry::{Entry, SETTINGS, setting};

/// The entries of one top-level value, which starts at `location`.
pub(super) fn entries(value: &Value, location: &str) -> Vec<Located> {
    let list = [value, &value["keyspaces"], &value["deleted"]].into_iter().find_map(Value::as_array);
    let Some(list) = list else { return vec![(location.to_owned(), entry(value))] };
    list.iter().zip(1..).map(|(value, n)| (format!("{location}, entry {n}"), entry(value))).collect()
}

fn entry(value: &Value) -> Result<Entry, String> {
    let fields = match value {
        Value::String(name) => return Entry::named(name),
        Value::Object(fields) => fields,
        other => return Err(format!("expected a name or an object with a name, found {other}")),
    };
    let mut entry = Entry::named(value["name"].as_str().unwrap_or_default())?;
    let has = |field: &str| fields.contains_key(field);
    entry.is_output = has("id") && (has("term") || has("until"));
    set_all(&mut entry, fields)?;
    Ok(entry)
}

fn set_all(entry: &mut Entry, fields: &Map<String, Value>) -> Result<(), String> {
    for (field, value) in fields {
        match (setting(field), value) {
            // Ignore `replicas` if it is an array. The output of `--output json` lists the replicas' stores
            // there, and may be used as input.
            (_, Value::Null) | (Some("replicas"), Value::Array(_)) => {}
            (Some("id"), Value::Number(_)) => {
                return Err(format!("the id {value} is ambiguous; write it as a string of hex digits"));
            }
            (Some("aliases"), Value::Array(hosts)) => {
                for host in hosts {
                    entry.set("aliases", host.as_str().ok_or("an alias is a string")?)?;
                }
            }
            (Some(setting), Value::String(text)) => entry.set(setting, text)?,
            (Some(setting), value) => entry.set(setting, &value.to_string())?,
            (None, Value::Object(limits)) if field == "limits" => set_all(entry, limits)?,
            // An entry from `--output json` also has status fields, such as the revision, which are ignored.
            // In a hand-written entry, an unknown field is a typo.
            (None, _) if entry.is_output || matches!(field.as_str(), "leader" | "term" | "made") => {}
            (None, _) => return Err(format!("unknown field {field:?}; the fields are {SETTINGS}")),
        }
    }
    Ok(())
}
