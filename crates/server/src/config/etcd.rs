//! Translates etcd's spellings of flags into those of `pontoon serve`.

pub(super) mod flags;
mod table;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};

use clap::{Args, Command};
use pontoon_cli::{Layer, Setting};
use pontoon_common::UsageError;

use self::table::{Listener, Meaning, meaning};
use super::ServeArgs;

/// Checks the etcd-compatibility flags against the other flags of `serve`, and logs the warnings from
/// translating etcd's spellings. An https URL for the metrics gives that listener the TLS settings for clients, as in etcd.
pub(super) fn check(args: &mut ServeArgs) -> Result<(), UsageError> {
    // The response budget must fit two values of the maximum size, which a put or a watch event with
    // `prev_kv` returns.
    if args.answers_bytes_max.is_some_and(|bytes| bytes < 2 * args.etcd.max_request_bytes as u64) {
        return Err(UsageError::new(
            "--answers-bytes-max is less than twice --max-request-bytes; large values could be written but not read; raise the first",
        ));
    }
    for (flag, scheme) in args.etcd.etcd_url_scheme.iter().filter_map(|entry| entry.split_once('=')) {
        let (has_tls, certificate) = match Listener::of(flag) {
            Listener::Client => (args.tls.tls_cert.is_some(), "--cert-file or --tls-cert"),
            Listener::Peer => (args.tls.tls_peer_cert.is_some(), "--peer-cert-file or --tls-peer-cert"),
            Listener::Metrics if scheme == "http" => {
                // In etcd, this is the way to ask for metrics without a certificate.
                args.access.open_metrics |= args.tls.tls_client_auth;
                (args.tls.metrics_tls || args.tls.metrics_client_ca.is_some(), "--metrics-tls")
            }
            Listener::Metrics => {
                let tls = &mut args.tls;
                tls.metrics_tls = true;
                if tls.metrics_client_ca.is_none() && tls.tls_client_auth {
                    tls.metrics_client_ca.clone_from(&tls.tls_ca);
                }
                (tls.tls_cert.is_some(), "--cert-file or --tls-cert")
            }
        };
        if has_tls != (scheme == "https") {
            return Err(UsageError::new(if has_tls {
                format!(
                    "--{flag} has an http URL, but {certificate} turns TLS on for all such addresses; use https"
                )
            } else {
                format!(
                    "--{flag} has an https URL, but there is no certificate; give {certificate}, or use http"
                )
            }));
        }
    }
    for warning in &args.etcd.etcd_warning {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Returns the position of the first argument after `serve`, if that is the command. Every global flag takes a value.
fn after_serve(args: &[OsString]) -> Option<usize> {
    let mut at = 1;
    loop {
        match args.get(at)?.to_string_lossy() {
            arg if arg.starts_with('-') => at += if arg.contains('=') { 1 } else { 2 },
            arg => return (arg == "serve").then_some(at + 1),
        }
    }
}

/// Returns etcd's flag names, which the configuration file and the `PONTOON_*` variables accept too.
pub(crate) fn aliases() -> Vec<String> {
    table::names().flat_map(|name| [name.to_owned(), format!("experimental-{name}")]).collect()
}

/// Replaces etcd's spellings by their equivalents, in the command line of `pontoon serve` and in `layers`, which are in the order of
/// their precedence. Other commands are not changed.
///
/// # Errors
/// A flag has no equivalent and cannot be ignored safely, its value is malformed, or a layer has a setting under both names.
pub(crate) fn translate(
    mut args: Vec<OsString>,
    layers: &mut [Layer],
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<OsString>, UsageError> {
    let Some(start) = after_serve(&args) else { return Ok(args) };
    let serve = ServeArgs::augment_args(Command::new("serve"));
    let native: Vec<_> = serve.get_arguments().filter_map(|own| own.get_long()).collect();
    let meaning_of = |name: &str| {
        meaning(name).filter(|meaning| !native.contains(&name) || meaning.converts_value_of(name))
    };
    // Go's flag package accepts one dash as well as two.
    let with_two_dashes = |arg: OsString| {
        let name = arg.to_str().and_then(|arg| arg.strip_prefix('-')?.split('=').next());
        if !name.is_some_and(|name| native.contains(&name) || meaning(name).is_some()) {
            return arg;
        }
        let mut long = OsString::from("-");
        long.push(arg);
        long
    };
    let mut given = args.split_off(start).into_iter().map(with_two_dashes).peekable();
    let mut translated = Translated::default();
    while let Some(arg) = given.next() {
        let (name, inline) = split_flag(&arg).unwrap_or_default();
        let Some(meaning) = meaning_of(name) else {
            args.push(arg);
            continue;
        };
        // `serve` has no positional arguments, so a word after a flag is that flag's value. etcd's boolean
        // flags are not followed by one.
        let next = || given.next_if(|next| !next.to_string_lossy().starts_with("--"));
        let value = inline.map(OsString::from).or_else(next);
        translated.add(name, meaning, value)?;
        args.extend(translated.flags.drain(..).map(|(flag, value)| joined(&flag, &value)));
    }
    if translated.needs_client_auth && !args.iter().any(|arg| arg == "--tls-client-auth") {
        args.push("--tls-client-auth".into());
    }
    let mut overridden: BTreeSet<_> =
        args.iter().filter_map(|arg| Some(split_flag(arg)?.0.to_owned())).collect();
    for layer in layers {
        let found: Vec<_> = layer
            .iter()
            .filter_map(|(name, setting)| Some((name.clone(), meaning_of(name)?, setting.clone())))
            .collect();
        layer.retain(|name, _| meaning_of(name).is_none());
        for (name, meaning, setting) in found {
            translated.add_setting(&name, meaning, &setting, layer, &overridden)?;
        }
        overridden.extend(layer.keys().cloned());
    }
    for name in table::names().chain(native.iter().copied()) {
        let suffix = name.to_uppercase().replace('-', "_");
        if env(&format!("ETCD_{suffix}")).is_some_and(|value| !value.is_empty()) {
            // Without the setting, the store would accept certificates that etcd refuses, or found a cluster of its own.
            let restricts_callers = name.contains("-crl-") || name.contains("-allowed-");
            let founds_alone =
                name == "initial-cluster" && !overridden.contains(name) && !overridden.contains("join");
            if restricts_callers || founds_alone {
                return Err(UsageError::new(format!(
                    "ETCD_{suffix} is set, and ignoring it is unsafe; only PONTOON_* variables are read, so rename it to \
                     PONTOON_{suffix}, or unset it"
                )));
            }
            translated.warnings.insert(format!(
                "ETCD_{suffix} is ignored, because only PONTOON_* variables are read; rename it to PONTOON_{suffix}"
            ));
        }
    }
    args.extend(translated.schemes.iter().map(|scheme| joined("etcd-url-scheme", scheme.as_ref())));
    args.extend(translated.warnings.iter().map(|warning| joined("etcd-warning", warning.as_ref())));
    Ok(args)
}

/// Splits `--NAME` or `--NAME=VALUE`.
fn split_flag(arg: &OsStr) -> Option<(&str, Option<&str>)> {
    let flag = arg.to_str()?.strip_prefix("--")?;
    Some(flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value))))
}

fn joined(flag: &str, value: &OsStr) -> OsString {
    let mut arg = OsString::from(format!("--{flag}="));
    arg.push(value);
    arg
}

#[derive(Default)]
struct Translated {
    /// The flags of `pontoon serve` that etcd's flags were translated into, with their values.
    flags: Vec<(String, OsString)>,
    needs_client_auth: bool,
    /// `FLAG=SCHEME` for each etcd-style URL, to be checked against the TLS settings later.
    schemes: BTreeSet<String>,
    warnings: BTreeSet<String>,
}

/// Parses the value of a boolean flag. Accepts the spellings of Go's flag package, and those of Pontoon's
/// other boolean flags.
fn is_on(name: &str, value: Option<&str>) -> Result<bool, UsageError> {
    match value.map(str::to_ascii_lowercase).as_deref() {
        None | Some("1" | "t" | "true" | "yes" | "on") => Ok(true),
        Some("0" | "f" | "false" | "no" | "off") => Ok(false),
        Some(other) => Err(UsageError::new(format!("--{name} is {other}; give true or false"))),
    }
}

impl Translated {
    fn push(&mut self, flag: &str, value: impl Into<OsString>) {
        self.flags.push((flag.to_owned(), value.into()));
    }

    /// Translates one etcd-style setting from the environment or the configuration file, and puts the result
    /// into `layer`, the settings from that source. `overridden` has the flags that a source with higher
    /// precedence has set.
    fn add_setting(
        &mut self,
        name: &str,
        meaning: Meaning,
        setting: &Setting,
        layer: &mut Layer,
        overridden: &BTreeSet<String>,
    ) -> Result<(), UsageError> {
        let (mut own, source) = (Self::default(), &setting.source);
        own.add(name, meaning, Some(setting.values.join(",").into()))
            .map_err(|error| UsageError::new(format!("{error} (it came from {source})")))?;
        let with_value = |value: String| Setting { values: vec![value], source: source.clone() };
        if own.needs_client_auth {
            layer.entry("tls-client-auth".to_owned()).or_insert_with(|| with_value("true".to_owned()));
        }
        for (flag, value) in own.flags {
            // Skip the URL schemes of an overridden setting: its URLs are not used, so they need not agree
            // with the TLS settings.
            if !overridden.contains(&flag) {
                self.schemes.append(&mut own.schemes);
            }
            if let Some(other) = layer.insert(flag, with_value(value.to_string_lossy().into_owned())) {
                return Err(UsageError::new(format!(
                    "{} and {source} are the same setting; remove one of them",
                    other.source
                )));
            }
        }
        self.warnings.append(&mut own.warnings);
        Ok(())
    }

    fn add(&mut self, name: &str, meaning: Meaning, value: Option<OsString>) -> Result<(), UsageError> {
        let text = value.as_ref().map(|value| value.to_string_lossy().into_owned());
        let text = text.as_deref();
        let missing = || UsageError::new(format!("--{name} needs a value"));
        match meaning {
            Meaning::Renamed(flag) => self.push(flag, value.ok_or_else(missing)?),
            Meaning::Urls { flag, many } => {
                let mut addresses = self.addresses(name, text.ok_or_else(missing)?)?;
                if addresses.len() > 1 && !many {
                    if name.starts_with("listen") {
                        return Err(UsageError::new(format!(
                            "--{name} has several URLs, but --{flag} is one address; give one, such as 0.0.0.0 for all interfaces"
                        )));
                    }
                    addresses.truncate(1);
                    self.warnings.insert(format!("--{name} has several URLs; only the first is advertised"));
                }
                self.push(flag, addresses.join(","));
            }
            Meaning::Unit(unit) => {
                let text = text.ok_or_else(missing)?;
                let is_bare = text.parse::<u64>().is_ok();
                self.push(name, format!("{text}{}", if is_bare { unit } else { "" }));
            }
            Meaning::Words { flag, words } => {
                let text = text.ok_or_else(missing)?;
                self.push(flag, words.iter().find(|(word, _)| *word == text).map_or(text, |(_, ours)| ours));
            }
            Meaning::ClientAuth => self.needs_client_auth |= is_on(name, text)?,
            // etcd requires client certificates whenever it is given a trusted CA file.
            Meaning::TrustedCa => {
                self.needs_client_auth = true;
                self.push("tls-ca", value.ok_or_else(missing)?);
            }
            Meaning::Ignored(hint) => _ = self.warnings.insert(format!("etcd's --{name} is ignored: {hint}")),
            // Accept an unsupported flag that only turns its feature off, as generated command lines often
            // do.
            Meaning::Refused(_) if matches!(text, Some("" | "false" | "off")) => {}
            Meaning::Refused(hint) => {
                return Err(UsageError::new(format!("etcd's --{name} is not supported; {hint}")));
            }
        }
        Ok(())
    }

    /// Removes the schemes from a list of `URL` or `NAME=URL`, and records them for [`check`].
    fn addresses(&mut self, name: &str, list: &str) -> Result<Vec<String>, UsageError> {
        let address = |entry: &str| {
            let Some((before, address)) = entry.split_once("://") else { return Ok(entry.to_owned()) };
            let (member, scheme) = before.split_at(before.rfind('=').map_or(0, |at| at + 1));
            let scheme = scheme.trim();
            if scheme != "http" && scheme != "https" {
                return Err(UsageError::new(format!(
                    "--{name} has a {scheme}:// URL; give http:// or https://"
                )));
            }
            self.schemes.insert(format!("{name}={scheme}"));
            Ok(format!("{member}{}", address.trim_end().trim_end_matches('/')))
        };
        list.split(',').map(address).collect()
    }
}
