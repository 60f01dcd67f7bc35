//! Reports the proxy variables that are in effect.

const PROXY_VARIABLES: [&str; 4] = ["HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY", "NO_PROXY"];

/// Returns the proxy variables of this process as `NAME=VALUE`, without credentials.
#[must_use]
pub fn proxy_variables() -> Vec<String> {
    let names = PROXY_VARIABLES.into_iter().flat_map(|name| [name.to_lowercase(), name.to_owned()]);
    let shown = |name: String| {
        let value = std::env::var(&name).ok().filter(|value| !value.is_empty())?;
        Some(format!("{name}={}", value.rsplit('@').next()?))
    };
    names.filter_map(shown).collect()
}
