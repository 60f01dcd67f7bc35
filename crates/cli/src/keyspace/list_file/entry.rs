//! One entry of a keyspace list, and its settings by name. JSON fields and CSV columns share the names.

use pontoon_cluster::keyspace_name;
use pontoon_node::meta::kept_limits;
use pontoon_proto::v1::{KeyspaceLimits, KeyspaceSettings, NewKeyspace, ServiceClass};
use prost::Message as _;

use crate::keyspace::settings::retention;
use crate::placed::hex_id;
use crate::units;

/// One keyspace in the file of `--from`. A setting that the entry lacks takes the value of the command's
/// flag.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Entry {
    pub(crate) name: String,
    pub(crate) id: Option<u64>,
    /// Whether the entry came from `--output json`. Its replica count is then a target, which may exceed the
    /// number of stores.
    pub(crate) is_output: bool,
    replicas: Option<u32>,
    closed: Option<bool>,
    /// The limits that this entry sets. A value of 0 means no limit, even if the command's flag sets one.
    limits: KeyspaceLimits,
    settings: KeyspaceSettings,
}

/// The names of the valid settings, for error messages.
pub(super) const SETTINGS: &str = "name, id, replicas, closed, class, storage, requests, requests_burst, traffic, \
                                   traffic_burst, list, watches, leases, connections, record_authors, leader_zone, aliases and auto_compaction";

/// Returns the canonical name of a setting, given its spelling as a flag, a JSON field or a column title.
pub(super) fn setting(spelling: &str) -> Option<&'static str> {
    Some(match spelling.trim().to_ascii_lowercase().replace([' ', '-'], "_").as_str() {
        "name" | "keyspace" | "keyspace_name" => "name",
        "id" | "keyspace_id" => "id",
        "replicas" | "replicas_wanted" => "replicas",
        "closed" => "closed",
        "class" => "class",
        "storage" | "storage_bytes" => "storage",
        "requests" | "requests_per_second" => "requests",
        "requests_burst" => "requests_burst",
        "traffic" | "bytes_per_second" => "traffic",
        "traffic_burst" | "bytes_burst" => "traffic_burst",
        "list" | "list_bytes" => "list",
        "watches" => "watches",
        "leases" => "leases",
        "connections" => "connections",
        "record_authors" => "record_authors",
        "leader_zone" => "leader_zone",
        "alias" | "aliases" => "aliases",
        "auto_compaction" => "auto_compaction",
        _ => return None,
    })
}

fn switch(word: &str) -> Result<bool, String> {
    match word {
        "true" | "yes" | "y" | "on" | "1" => Ok(true),
        "false" | "no" | "n" | "off" | "0" => Ok(false),
        _ => Err("write true or false".to_owned()),
    }
}

impl Entry {
    pub(super) fn named(name: &str) -> Result<Self, String> {
        if name.is_empty() {
            return Err("the name is missing".to_owned());
        }
        let name = keyspace_name(name).map_err(|why| format!("invalid name {name:?}: {why}"))?;
        Ok(Self { name, ..Self::default() })
    }

    /// Parses `value` into one of the entry's keyspace settings. `setting` is the setting's canonical name.
    pub(super) fn set(&mut self, setting: &str, value: &str) -> Result<(), String> {
        self.parse(setting, value.trim()).map_err(|why| format!("{setting} is {value:?}: {why}"))
    }

    fn parse(&mut self, setting: &str, value: &str) -> Result<(), String> {
        // Spreadsheets and data frames save whole numbers as `3.0`.
        let number = value.strip_suffix(".0").or_else(|| value.strip_suffix(".00")).unwrap_or(value);
        let word = value.to_ascii_lowercase();
        // Accept a limit of 0, which means "no limit" as in the admin API.
        let limit = |parse: fn(&str) -> Result<u64, String>| match number {
            "0" => Ok(Some(0)),
            text => parse(text).map(Some),
        };
        let limits = &mut self.limits;
        match setting {
            "id" => self.id = Some(hex_id(number.strip_prefix("0x").unwrap_or(number))?),
            "replicas" => {
                let count =
                    number.parse().ok().filter(|count| *count <= 9).ok_or("write a number from 1 to 9")?;
                self.replicas = Some(count).filter(|count| *count > 0);
            }
            "closed" => self.closed = Some(switch(&word)?),
            "record_authors" => limits.record_authors = Some(switch(&word)?),
            "class" => limits.set_class(match word.as_str() {
                "gold" => ServiceClass::Gold,
                "standard" => ServiceClass::Standard,
                "background" => ServiceClass::Background,
                _ => return Err("write gold, standard or background".to_owned()),
            }),
            "storage" => limits.storage_bytes = limit(units::limit_size)?,
            "requests" => limits.requests_per_second = limit(units::limit_rate)?,
            "requests_burst" => limits.requests_burst = limit(units::limit_number)?,
            "traffic" => limits.bytes_per_second = limit(units::limit_size_rate)?,
            "traffic_burst" => limits.bytes_burst = limit(units::limit_size)?,
            "list" => limits.list_bytes = limit(units::limit_size)?,
            "watches" => limits.watches = limit(units::limit_number)?,
            "leases" => limits.leases = limit(units::limit_number)?,
            "connections" => limits.connections = limit(units::limit_number)?,
            "leader_zone" => value.clone_into(&mut self.settings.leader_zone),
            "aliases" => {
                let hosts = value.split([' ', ',', ';']).filter(|host| !host.is_empty());
                self.settings.aliases.extend(hosts.map(str::to_owned));
            }
            "auto_compaction" => self.settings.auto_compaction = retention(value)?.0,
            // The remaining setting is `name`, which `Entry::named` has already set.
            _ => {}
        }
        Ok(())
    }

    /// Returns the keyspace to create. Settings that this entry lacks are taken from `flags`.
    pub(crate) fn definition(&self, flags: &NewKeyspace) -> NewKeyspace {
        // Merge the limits by decoding both protobuf encodings in a row: the limits that this entry sets
        // override those of the flags.
        let both = [flags.limits.unwrap_or_default().encode_to_vec(), self.limits.encode_to_vec()].concat();
        let limits = KeyspaceLimits::decode(both.as_slice()).expect("both parts are valid encodings");
        let mut definition = flags.clone();
        definition.name.clone_from(&self.name);
        definition.replicas = self.replicas.unwrap_or(flags.replicas);
        definition.closed = self.closed.unwrap_or(flags.closed);
        definition.limits = kept_limits(&limits);
        definition.settings = Some(self.settings.clone()).filter(|it| *it != KeyspaceSettings::default());
        definition
    }
}
