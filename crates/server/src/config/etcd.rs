//! Flags for deployments that come from etcd, and the translation of etcd's command line into that of `pontoon serve`.

mod table;

use std::ffi::OsString;

use clap::{Args, Command};
use pontoon_cli::units;
use pontoon_cluster::UsageError;

use self::table::{Listener, Meaning, meaning};
use super::ServeArgs;

/// The upper bound of `--max-request-bytes`. A command must fit into one message between stores, which is at
/// most 16 MiB.
const REQUEST_BYTES_MAX: u64 = 15 << 20;

/// The lower bound of `--max-request-bytes`. Audit records and `keyspace rewind` use ordinary writes, which
/// must fit under the limit.
const REQUEST_BYTES_MIN: u64 = 1 << 20;
const TXN_OPS_MIN: usize = 128;

#[derive(Args, Clone, Debug)]
pub(crate) struct EtcdArgs {
    /// Largest write that this store accepts, 1MiB to 15MiB
    #[arg(long, value_name = "SIZE", default_value = "1536KiB", value_parser = request_bytes)]
    pub(crate) max_request_bytes: usize,

    /// Most operations in a transaction that this store accepts, 128 or more
    #[arg(long, value_name = "N", default_value = "128", value_parser = txn_ops)]
    pub(crate) max_txn_ops: usize,

    /// Serve each keyspace's metrics under etcd's names, to its own clients, at /metrics/keyspace on the client ports
    #[arg(long)]
    pub(crate) keyspace_metrics: bool,

    /// `FLAG=SCHEME` for each URL that [`translate`] has reduced to an address. TLS may be configured in a file, so the schemes can
    /// be checked only after parsing.
    #[arg(long, hide = true)]
    etcd_url_scheme: Vec<String>,

    /// The warnings of [`translate`], which runs before logging is set up.
    #[arg(long, hide = true)]
    etcd_warning: Vec<String>,
}

fn request_bytes(text: &str) -> Result<usize, String> {
    match units::size(text)? {
        bytes @ REQUEST_BYTES_MIN..=REQUEST_BYTES_MAX => Ok(bytes as usize),
        _ => {
            Err("it must be 1MiB to 15MiB; a larger write would not fit into one message between stores"
                .into())
        }
    }
}

fn txn_ops(text: &str) -> Result<usize, String> {
    text.trim()
        .parse()
        .ok()
        .filter(|ops| *ops >= TXN_OPS_MIN)
        .ok_or_else(|| "it must be a number, 128 or more".into())
}

/// Checks these flags against the others, and logs the warnings of the translation.
pub(super) fn check(args: &ServeArgs) -> Result<(), UsageError> {
    // The response budget must fit two values of the maximum size, which a put or a watch event with
    // `prev_kv` returns.
    if args.answers_bytes_max < 2 * args.etcd.max_request_bytes as u64 {
        return Err(UsageError::new(
            "--answers-bytes-max is less than twice --max-request-bytes; large values could be written but not read; raise the first",
        ));
    }
    for (flag, scheme) in args.etcd.etcd_url_scheme.iter().filter_map(|entry| entry.split_once('=')) {
        let (has_tls, certificate) = match Listener::of(flag) {
            Listener::Client => (args.tls.tls_cert.is_some(), "--cert-file or --tls-cert"),
            Listener::Peer => (args.tls.tls_peer_cert.is_some(), "--peer-cert-file or --tls-peer-cert"),
            Listener::Metrics if scheme == "http" => continue,
            Listener::Metrics => {
                return Err(UsageError::new(format!(
                    "--{flag} has an https URL, but that listener has no TLS; use http, or scrape a client port"
                )));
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

/// Replaces etcd's flags in the command line of `pontoon serve` by their equivalents. Other commands are not changed.
///
/// # Errors
/// A flag has no equivalent and cannot be ignored safely, or its value is malformed.
pub(crate) fn translate(
    mut args: Vec<OsString>,
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<OsString>, UsageError> {
    let Some(start) = after_serve(&args) else { return Ok(args) };
    let serve = ServeArgs::augment_args(Command::new("serve"));
    let mut given = args.split_off(start).into_iter().peekable();
    let mut translated = Translated { args, needs_client_auth: false };
    while let Some(arg) = given.next() {
        let flag = arg.to_str().and_then(|arg| arg.strip_prefix("--"));
        let (name, inline) =
            flag.map_or(("", None), |flag| flag.split_once('=').map_or((flag, None), |(n, v)| (n, Some(v))));
        let is_native = serve.get_arguments().any(|own| own.get_long() == Some(name));
        let Some(meaning) = meaning(name).filter(|meaning| !is_native || meaning.converts_value_of(name))
        else {
            translated.args.push(arg);
            continue;
        };
        // `serve` has no positional arguments, so a word that follows a flag is its value. Go's boolean flags
        // take no separate value.
        let next = || given.next_if(|next| !next.to_string_lossy().starts_with("--"));
        let value = inline.map(OsString::from).or_else(next);
        translated.add(name, meaning, value)?;
    }
    if translated.needs_client_auth && !translated.args.iter().any(|arg| arg == "--tls-client-auth") {
        translated.args.push("--tls-client-auth".into());
    }
    for name in table::names().chain(serve.get_arguments().filter_map(|own| own.get_long())) {
        let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
        if env(&variable).is_some_and(|value| !value.is_empty()) {
            translated.warn(&format!(
                "{variable} is ignored, because only PONTOON_* variables are read; pass it as --{name}"
            ));
        }
    }
    Ok(translated.args)
}

struct Translated {
    args: Vec<OsString>,
    needs_client_auth: bool,
}

/// Parses a boolean flag as Go does.
fn is_on(name: &str, value: Option<&str>) -> Result<bool, UsageError> {
    match value.map(str::to_ascii_lowercase).as_deref() {
        None | Some("1" | "t" | "true") => Ok(true),
        Some("0" | "f" | "false") => Ok(false),
        Some(other) => Err(UsageError::new(format!("--{name} is {other}; give true or false"))),
    }
}

impl Translated {
    fn push(&mut self, flag: &str, value: impl Into<OsString>) {
        let mut arg = OsString::from(format!("--{flag}="));
        arg.push(value.into());
        self.args.push(arg);
    }

    fn warn(&mut self, warning: &str) {
        if !self.args.iter().any(|arg| arg.to_string_lossy().ends_with(warning)) {
            self.push("etcd-warning", warning);
        }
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
                    self.warn(&format!("--{name} has several URLs; only the first is advertised"));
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
            Meaning::Ignored(hint) => self.warn(&format!("etcd's --{name} is ignored: {hint}")),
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
            self.push("etcd-url-scheme", format!("{name}={scheme}"));
            Ok(format!("{member}{}", address.trim_end().trim_end_matches('/')))
        };
        list.split(',').map(address).collect()
    }
}
