//! Sizes, durations and times in a resource.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use serde::Deserialize;

use crate::failure::{Failure, Result};

/// A number of bytes, or a Kubernetes quantity such as `8Gi`.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
pub enum Size {
    Bytes(i64),
    Quantity(String),
}

impl Size {
    pub fn bytes(&self, field: &str) -> Result<u64> {
        let (bytes, text) = match self {
            Self::Bytes(bytes) => (u64::try_from(*bytes).ok(), bytes.to_string()),
            Self::Quantity(text) => (quantity(text), text.clone()),
        };
        bytes.ok_or_else(|| Failure::invalid(format!("{field}: {text:?} is not a size; write 500Mi or 8Gi")))
    }
}

fn quantity(text: &str) -> Option<u64> {
    // parse-size ignores case, but in a quantity `m` is a thousandth.
    let unit = text.trim_start_matches(|c: char| !c.is_alphabetic()).trim_end_matches('B');
    let is_known = ["", "k", "K", "M", "G", "T", "ki", "Ki", "Mi", "Gi", "Ti"].contains(&unit);
    parse_size::parse_size(text).ok().filter(|bytes| is_known && i64::try_from(*bytes).is_ok())
}

/// Parses a duration such as `90s`, `1h30m` or `365d`, of at most ten years.
pub fn duration(field: &str, text: &str) -> Result<Duration> {
    let parsed = humantime::parse_duration(text).ok().filter(|it| *it <= pontoon_tls::issue::LIFETIME_MAX);
    parsed.ok_or_else(|| {
        Failure::invalid(format!(
            "{field}: {text:?} is not a duration of at most 3650d; write 30s, 5m or 90d"
        ))
    })
}

/// The current time, in seconds since 1970.
pub fn now() -> i64 {
    Timestamp::now().as_second()
}

pub fn time(seconds: i64) -> Time {
    Time(Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_take_kubernetes_and_pontoon_units() {
        for (text, bytes) in
            [("8Gi", 8 << 30), ("8GiB", 8 << 30), ("1.5Mi", 3 << 19), ("2 MB", 2_000_000), ("4096", 4096)]
        {
            assert_eq!(quantity(text), Some(bytes), "{text}");
        }
        for text in ["", "Gi", "-1Gi", "1i", "500m", "1e3", "99999999T"] {
            assert_eq!(quantity(text), None, "{text}");
        }
        assert!(Size::Bytes(-1).bytes("quota").unwrap_err().message.starts_with("quota: "));
    }

    #[test]
    fn durations_are_bounded() {
        assert_eq!(duration("f", "1h30m"), Ok(Duration::from_secs(5400)));
        assert!(duration("f", "3651d").is_err() && duration("f", "5").is_err());
    }
}
