//! Typed values of a keyspace's settings, and the flags that collect them.

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use pontoon_proto::v1::{KeyspaceLimits, NewKeyspace, UpdateKeyspaceRequest};
use pontoon_registry::{KeyspaceChange, check_definition, kept_limits};

use super::settings::{ALIASES, RECORD_AUTHORS, SETTINGS, SWITCH, Setting};

/// Valid values of settings. A later value of a setting replaces an earlier one, except that aliases add up.
#[derive(Clone, Debug, Default)]
pub(crate) struct Values(Vec<(&'static Setting, String)>);

fn checked(setting: &Setting, text: &str) -> Result<String, String> {
    (setting.parse)(text.trim(), &mut NewKeyspace::default()).map(|()| text.trim().to_owned())
}

impl Values {
    /// Adds a value.
    ///
    /// # Errors
    /// The value is invalid. The message states the rule.
    pub(crate) fn add(&mut self, setting: &'static Setting, text: &str) -> Result<(), String> {
        self.0.push((setting, checked(setting, text)?));
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn has(&self, setting: &Setting) -> bool {
        self.0.iter().any(|(own, _)| own.field == setting.field)
    }

    /// Returns whether the values ask for an open keyspace, with `closed=false`.
    pub(crate) fn opens(&self) -> bool {
        self.0.iter().any(|(setting, _)| setting.field == "closed") && !self.parsed("").closed
    }

    /// Returns these values, followed by `later`.
    pub(crate) fn and(&self, later: &Self) -> Self {
        Self([&self.0[..], &later.0].concat())
    }

    fn parsed(&self, name: &str) -> NewKeyspace {
        let mut definition = NewKeyspace { name: name.to_owned(), ..NewKeyspace::default() };
        for (setting, text) in &self.0 {
            (setting.parse)(text, &mut definition).expect("every value was checked when it was added");
        }
        definition
    }

    /// Returns the definition of a new keyspace.
    ///
    /// # Errors
    /// No cluster would accept the definition, or a part of it would have no effect.
    pub(crate) fn definition(&self, name: &str) -> Result<NewKeyspace, String> {
        let mut definition = self.parsed(name);
        let asked = definition.limits.unwrap_or_default();
        for (rate, burst, flag) in [
            (asked.requests_per_second(), asked.requests_burst(), "requests"),
            (asked.bytes_per_second(), asked.bytes_burst(), "traffic"),
        ] {
            if rate == 0 && burst > 0 {
                return Err(format!(
                    "{flag}-burst has no effect without a rate; set {flag} too, or remove the burst"
                ));
            }
        }
        definition.limits = kept_limits(&asked);
        definition.settings.take_if(|settings| *settings == Default::default());
        check_definition(&definition).map(|()| definition)
    }

    /// Returns the request that gives an existing keyspace these values. It keeps the keyspace's other aliases.
    pub(crate) fn update(&self, name: &str) -> UpdateKeyspaceRequest {
        let mut definition = self.parsed(name);
        let add_aliases = definition.settings.as_mut().map(|settings| std::mem::take(&mut settings.aliases));
        let changed = SETTINGS.iter().filter(|setting| self.has(setting) && setting.field != ALIASES);
        UpdateKeyspaceRequest {
            definition: Some(definition),
            fields: changed.map(|setting| setting.field.to_owned()).collect(),
            add_aliases: add_aliases.unwrap_or_default(),
            ..UpdateKeyspaceRequest::default()
        }
    }

    /// Returns the change of the stored limits; `None` if these values have no limit.
    pub(crate) fn limits(&self) -> Option<KeyspaceLimits> {
        KeyspaceChange::new(&self.update(""), &[]).expect("a test checks the fields of all settings").limits
    }
}

/// The flags of a keyspace's settings. `ON` is the kind of command that has them.
#[derive(Clone, Debug, Default)]
pub(crate) struct SettingFlags<const ON: u8>(pub(crate) Values);

/// `create` has all flags.
pub(crate) const CREATE: u8 = 0;
/// `set` has all flags, but never changes the access because of the environment or the configuration file.
pub(crate) const SET: u8 = 1;
/// `restore`, `clone` and `import` have the limits and `--record-authors`.
pub(crate) const RESTORE: u8 = 2;
/// `log create` and `log set` have the settings of a log.
pub(crate) const LOG: u8 = 3;

const LOG_FLAGS: [&str; 8] =
    ["replicas", "leader-zone", "storage", "requests", "requests-burst", "traffic", "traffic-burst", "class"];

fn is_limit(setting: &Setting) -> bool {
    setting.field.starts_with("limits.")
}

impl<const ON: u8> SettingFlags<ON> {
    fn settings() -> impl Iterator<Item = &'static Setting> {
        SETTINGS.iter().filter(|setting| match ON {
            CREATE | SET => true,
            LOG => LOG_FLAGS.contains(&setting.flag),
            _ => is_limit(setting) || setting.field == RECORD_AUTHORS,
        })
    }

    fn flag(setting: &'static Setting) -> Arg {
        let flag = Arg::new(setting.flag)
            .long(setting.flag)
            .value_name(setting.value_name)
            .help(match (ON, setting.flag) {
                (LOG, "replicas") => "The number of replicas, from 1 to 9; a new log gets 3, or one on each store if there are fewer",
                (LOG, "storage") => "Storage quota for the entries and the snapshot, such as `500MiB`",
                _ => setting.help,
            })
            .value_parser(move |text: &str| checked(setting, text))
            .action(if setting.field == ALIASES { ArgAction::Append } else { ArgAction::Set });
        match setting.value_name {
            SWITCH => flag.num_args(0..=1).require_equals(true).default_missing_value("true"),
            _ if is_limit(setting) && ON == LOG => flag.help_heading("Limits (`none` removes a limit)"),
            _ if is_limit(setting) => flag.help_heading("Keyspace limits (`none` removes a limit)"),
            _ => flag,
        }
    }
}

impl<const ON: u8> Args for SettingFlags<ON> {
    fn augment_args(command: Command) -> Command {
        command.args(Self::settings().map(Self::flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const ON: u8> FromArgMatches for SettingFlags<ON> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_typed =
            |setting: &Setting| matches.value_source(setting.flag) == Some(ValueSource::CommandLine);
        let settings =
            Self::settings().filter(|setting| ON != SET || setting.field != "closed" || is_typed(setting));
        let values = settings.flat_map(|setting| {
            matches
                .get_many::<String>(setting.flag)
                .into_iter()
                .flatten()
                .map(move |text| (setting, text.clone()))
        });
        Ok(Self(Values(values.collect())))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0 = self.0.and(&Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn parse<const ON: u8>(command: Command, flags: &[&str]) -> Values {
        let matches = command.no_binary_name(true).try_get_matches_from(flags).expect("valid flags");
        SettingFlags::<ON>::from_arg_matches(&matches).expect("valid flags").0
    }

    fn command<const ON: u8>() -> Command {
        SettingFlags::<ON>::augment_args(Command::new("test"))
    }

    /// A field that is added to the definition's messages fails this test until it has a flag and a registry command.
    #[test]
    fn every_field_of_the_definition_has_a_setting_that_a_store_can_change() {
        let fields_of = |prefix: &str, message: &dyn std::fmt::Debug| -> Vec<String> {
            let text = format!("{message:#?}");
            text.lines()
                .filter_map(|line| Some(format!("{prefix}{}", line.trim().split_once(':')?.0)))
                .collect()
        };
        let settings = pontoon_proto::v1::KeyspaceSettings::default();
        let fields = [
            fields_of("", &NewKeyspace::default()),
            fields_of("settings.", &settings),
            fields_of("limits.", &KeyspaceLimits::default()),
        ];
        let mut fields: BTreeSet<_> = fields.concat().into_iter().collect();
        for other in ["name", "settings", "limits", "certificates", "limits.record_authors"] {
            assert!(fields.remove(other), "{other}");
        }
        assert_eq!(SETTINGS.iter().map(|setting| setting.field.to_owned()).collect::<BTreeSet<_>>(), fields);
        for field in fields {
            let update = UpdateKeyspaceRequest { fields: vec![field.clone()], ..Default::default() };
            let change = KeyspaceChange::new(&update, &["a.svc".to_owned()]).expect(&field);
            assert_ne!(change, KeyspaceChange::default(), "{field}");
        }
    }

    #[test]
    fn an_update_names_only_the_given_flags() {
        let flags = ["--watches=none", "--alias", "A.svc,b.svc", "--record-authors=false", "--closed"];
        let update = parse::<SET>(command::<SET>(), &flags).update("k");
        assert_eq!(update.fields, ["closed", "settings.record_authors", "limits.watches"]);
        assert_eq!(update.add_aliases, ["a.svc", "b.svc"]);
        let change = KeyspaceChange::new(&update, &[]).expect("known fields");
        let limits = KeyspaceLimits { watches: Some(0), record_authors: Some(false), ..Default::default() };
        assert_eq!((change.closed, change.limits), (Some(true), Some(limits)));
    }

    #[test]
    fn a_configured_default_never_changes_the_access_of_an_existing_keyspace() {
        let configured = |command: Command| command.mut_arg("closed", |flag| flag.default_value("false"));
        assert!(parse::<SET>(configured(command::<SET>()), &[]).is_empty());
        assert!(!parse::<CREATE>(configured(command::<CREATE>()), &[]).is_empty());
    }
}
