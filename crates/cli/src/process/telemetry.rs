//! Logging: structured events on standard error. Standard output is reserved for a command's result.

use std::sync::{Mutex, OnceLock, PoisonError};

use pontoon_common::UsageError;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, Registry, fmt, reload};

use crate::{LogFormat, Logging, outlet};

/// The log filter of this process.
struct FilterState {
    /// The filter at startup.
    initial: String,
    current: Mutex<String>,
    handle: reload::Handle<Targets, Registry>,
}

static FILTER: OnceLock<FilterState> = OnceLock::new();

/// Hides the routine messages of the storage libraries. A filter that names one of them overrides this.
const LIBRARIES: &str = "fjall=warn,lsm_tree=warn,sled=warn";

fn parse(directives: &str) -> Result<Targets, UsageError> {
    let refuse = |why: &str| {
        UsageError::new(format!(
            "the log filter `{directives}` is invalid: {why}; give a level, or comma-separated target=level \
             pairs such as info,pontoon_node=debug"
        ))
    };
    let mut targets = Targets::new();
    let all = LIBRARIES.split(',').chain(directives.split(',')).map(str::trim);
    for directive in all.filter(|directive| !directive.is_empty()) {
        // Accept the span and field selectors that `EnvFilter` allows in brackets, but ignore them: the level
        // applies to the whole target.
        let (target, level) = match directive.split_once('[') {
            Some((target, rest)) => {
                let (_, level) = rest.rsplit_once(']').ok_or_else(|| refuse("a bracket is not closed"))?;
                (target, Some(level.strip_prefix('=').unwrap_or(level)))
            }
            None => match directive.split_once('=') {
                Some((target, level)) => (target, Some(level)),
                None => (directive, None),
            },
        };
        let level = level.filter(|level| !level.is_empty());
        if level.is_none()
            && !directive.contains('[')
            && let Ok(level) = target.parse::<LevelFilter>()
        {
            targets = targets.with_default(level);
            continue;
        }
        let is_name = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | ':');
        if !directive.starts_with('[') && !target.starts_with(is_name) {
            return Err(refuse(&format!("`{directive}` names no target")));
        }
        let level = level.map_or(Ok(LevelFilter::TRACE), str::parse);
        targets = targets.with_target(target, level.map_err(|error| refuse(&error.to_string()))?);
    }
    Ok(targets)
}

/// Replaces the log filter; an empty filter restores the one from startup. Returns the previous and the new filter.
///
/// # Errors
/// The filter is invalid, or logging was not initialised.
pub fn set_filter(directives: &str) -> Result<(String, String), UsageError> {
    let impossible = |why: &str| UsageError::new(format!("cannot change the log filter: {why}"));
    let state = FILTER.get().ok_or_else(|| impossible("logging is not initialised"))?;
    let directives = if directives.trim().is_empty() { &state.initial } else { directives };
    let filter = parse(directives)?;
    let mut current = state.current.lock().unwrap_or_else(PoisonError::into_inner);
    let log_change =
        || tracing::info!(before = current.as_str(), filter = directives, "changing the log filter");
    // Log the filter change before it takes effect if the old filter enables INFO, and otherwise afterwards.
    // The log then shows why its verbosity changed.
    let was_enabled = tracing::enabled!(tracing::Level::INFO);
    if was_enabled {
        log_change();
    }
    state.handle.reload(filter).map_err(|error| impossible(&error.to_string()))?;
    if !was_enabled {
        log_change();
    }
    Ok((std::mem::replace(&mut *current, directives.to_owned()), directives.to_owned()))
}

/// Sends all events at or above the filter's levels to standard error.
///
/// The filter, such as `info` or `warn,pontoon_node=debug`, comes from `--log` or `PONTOON_LOG`, or else from `RUST_LOG`, or
/// else from the command's default.
///
/// # Errors
/// The filter cannot be parsed.
pub fn init(logging: Logging<'_>) -> Result<(), UsageError> {
    let from_env = std::env::var("RUST_LOG").ok().filter(|filter| !filter.is_empty());
    let directives =
        logging.filter.map(str::to_owned).or(from_env).unwrap_or_else(|| logging.default.to_owned());
    let filter = parse(&directives)?;
    let (filter, handle) = reload::Layer::new(filter);
    let lines = fmt::layer()
        .with_writer(outlet::stderr)
        // The logging layer would print its own errors with `eprintln!`, which can block or panic.
        .log_internal_errors(false)
        .with_ansi(false);
    let lines = match logging.format {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    tracing_subscriber::registry().with(filter).with(lines).init();
    // `set` cannot fail: installing a second subscriber would have panicked above.
    let _ = FILTER.set(FilterState { initial: directives.clone(), current: Mutex::new(directives), handle });
    Ok(())
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn filters_are_levels_and_targets_with_levels() {
        let enabled = |directives: &str, target: &str, level: Level| {
            parse(directives).expect("a filter").would_enable(target, &level)
        };
        assert!(enabled("info", "pontoon_node::shard", Level::INFO));
        assert!(!enabled("info", "pontoon_node", Level::DEBUG) && !enabled("", "pontoon_node", Level::ERROR));
        assert!(enabled("WARN, pontoon_node=Debug", "pontoon_node::shard", Level::DEBUG));
        assert!(!enabled("warn,pontoon_node=debug", "pontoon_kv", Level::INFO));
        assert!(enabled("off,pontoon_kv", "pontoon_kv", Level::TRACE), "a bare target enables all levels");
        assert!(!enabled("trace", "fjall", Level::INFO) && enabled("trace,fjall=info", "fjall", Level::INFO));
        assert!(enabled("warn,pontoon_kv[request{path=/a}]=debug", "pontoon_kv", Level::DEBUG));
        assert!(enabled("[request]=debug", "pontoon_kv", Level::DEBUG));
        for wrong in ["=info", "pontoon_node=loud", "!", "pontoon_kv[request=debug"] {
            let error = parse(wrong).expect_err(wrong).to_string();
            assert!(error.contains(wrong) && error.contains("info,pontoon_node=debug"), "{error}");
        }
    }
}
