//! Parsers for durations (`1000ms`, `2s`, `1m30s`), sizes (`512`, `64KiB`, `1.5GB`) and rates.
//!
//! humantime parses the durations, and parse-size the sizes.

use std::time::Duration;

/// Parses a duration; a bare number is rejected because its unit would be ambiguous.
pub fn duration(text: &str) -> Result<Duration, String> {
    if text.split(|c: char| !c.is_ascii_alphabetic()).any(|unit| unit == "M") {
        // humantime reads `M` as months, but most users mean minutes.
        return Err("`M` may be minutes or months; write `m` or `months`".to_owned());
    }
    humantime::parse_duration(&text.trim().to_ascii_lowercase())
        .map_err(|_| "a duration is a number with a unit, such as `1000ms`, `2s` or `1m30s`".to_owned())
}

/// Parses a duration that is not zero.
pub fn positive_duration(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err("the duration must be greater than zero".into()),
        duration => Ok(duration),
    }
}

/// Parses a grace period: a duration with a unit, or a bare `0`.
pub(crate) fn grace(text: &str) -> Result<Duration, String> {
    if text.trim() == "0" { Ok(Duration::ZERO) } else { duration(text) }
}

/// Formats a size in the units that [`size`] reads.
pub(crate) fn bytes(bytes: u64) -> String {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.iter().find(|(shift, _)| bytes >> shift > 0) {
        None => format!("{bytes} bytes"),
        Some((shift, unit)) => {
            let tenths = (u128::from(bytes) * 10) >> shift;
            match tenths % 10 {
                0 => format!("{} {unit}", tenths / 10),
                tenth => format!("{}.{tenth} {unit}", tenths / 10),
            }
        }
    }
}

/// Parses a keyspace limit; `none` removes the limit, which the admin API encodes as 0.
fn limit(text: &str, parse: impl FnOnce(&str) -> Result<u64, String>) -> Result<u64, String> {
    match text.trim() {
        text if text.eq_ignore_ascii_case("none") => Ok(0),
        text => match parse(text)? {
            0 => Err("a limit of 0 would reject everything; `none` removes a limit".to_owned()),
            limit => Ok(limit),
        },
    }
}

/// Parses a limit that is a size.
pub(crate) fn limit_size(text: &str) -> Result<u64, String> {
    limit(text, size)
}

/// Parses a limit that is a number: `2000`, `2k`, `1.5M`.
pub(crate) fn limit_number(text: &str) -> Result<u64, String> {
    limit(text, number)
}

/// Parses a rate limit: `500/s`, `2k/s`.
pub(crate) fn limit_rate(text: &str) -> Result<u64, String> {
    limit(text, |text| {
        per_second(text)
            .and_then(|n| number(n).ok())
            .ok_or_else(|| "a rate is a number per second: `500/s`, `2k/s`".into())
    })
}

/// Parses a bandwidth limit: `10MiB/s`.
pub(crate) fn limit_size_rate(text: &str) -> Result<u64, String> {
    limit(text, |text| {
        let parsed = per_second(text).and_then(|n| size(n).ok());
        parsed.ok_or_else(|| "a rate is a size per second: `500KiB/s`, `10MiB/s`".into())
    })
}

/// Strips the optional `/s` suffix; `None` for another unit.
fn per_second(text: &str) -> Option<&str> {
    match text.split_once('/') {
        None => Some(text),
        Some((amount, unit)) => matches!(unit.trim(), "s" | "sec" | "second").then(|| amount.trim()),
    }
}

/// Parses a number with an optional `k` or `M` suffix.
fn number(text: &str) -> Result<u64, String> {
    let rule =
        || "a number has digits, and k or M for thousands or millions: `2000`, `2k`, `1.5M`".to_owned();
    let (digits, zeros) = match text.strip_suffix(['k', 'K']) {
        Some(digits) => (digits, 3),
        None => text.strip_suffix('M').map_or((text, 0), |digits| (digits, 6)),
    };
    let digits = digits.trim_end();
    let (whole, part) = digits.split_once('.').unwrap_or((digits, ""));
    let all_digits = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
    if whole.is_empty() || !all_digits(whole) || !all_digits(part) || part.len() > zeros {
        return Err(rule());
    }
    format!("{whole}{part:0<zeros$}").parse().map_err(|_| rule())
}

/// Parses an election timeout. Below 100 ms, an ordinary disk or scheduler stall deposes leaders. Above ten minutes, a dead
/// leader leaves the group unavailable for too long.
pub fn election_timeout(text: &str) -> Result<Duration, String> {
    let timeout = duration(text)?;
    if timeout < Duration::from_millis(100) || timeout > Duration::from_secs(600) {
        return Err("an election timeout is 100ms to 10m".into());
    }
    if timeout.subsec_nanos() % 1_000_000 != 0 {
        return Err("an election timeout is a whole number of milliseconds".into());
    }
    Ok(timeout)
}

/// Parses a flow control mode.
pub fn flow_mode(text: &str) -> Result<pontoon_flow::Mode, String> {
    pontoon_flow::Mode::named(&text.trim().to_ascii_lowercase())
        .ok_or_else(|| "flow control is off, elastic or all".to_owned())
}

/// Parses the interval of watch progress notifications. More than ten per second to each idle watcher would only add load.
pub fn progress_interval(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        interval if interval < Duration::from_millis(100) => {
            Err("the interval must be 100ms or longer".into())
        }
        interval => Ok(interval),
    }
}

/// Parses the retention period of point-in-time recovery.
pub fn backup_keep(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        keep if keep < Duration::from_secs(1) => Err("the duration must be 1s or longer".into()),
        keep => Ok(keep),
    }
}

/// Parses the lifetime of login tokens, whose expiry has a resolution of one second.
pub fn token_ttl(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        ttl if ttl < Duration::from_secs(1) => Err("the duration must be 1s or longer".into()),
        ttl => Ok(ttl),
    }
}

/// Parses a size in bytes. As in Kubernetes, `Mi` and `MiB` are powers of 1024, and `M` and `MB` powers of 1000. A fraction needs a unit
/// and is rounded to whole bytes.
pub fn size(text: &str) -> Result<u64, String> {
    let rule = || "a size is a number of bytes, or has a unit: `64KiB`, `500Mi`, `1.5GiB`, `1GB`".to_owned();
    let text = text.trim().to_ascii_lowercase();
    let text = text.strip_suffix("bytes").or_else(|| text.strip_suffix("byte")).unwrap_or(&text);
    // parse-size would round `1.5` to two bytes.
    if !text.contains(['k', 'm', 'g', 't']) && text.contains(['.', 'i', 'e']) {
        return Err(rule());
    }
    parse_size::parse_size(text).map_err(|_| rule())
}

/// Parses the memory budget for large responses, which must hold at least the largest value and its key.
pub fn answers_bytes(text: &str) -> Result<u64, String> {
    match size(text)? {
        bytes if bytes < 4 << 20 => {
            Err("the size must be 4MiB or more, so that the largest value can be read".into())
        }
        bytes => Ok(bytes),
    }
}

/// Parses a keyspace's quota. As in etcd, 0 stands for the default and a negative number for none.
pub fn quota(text: &str) -> Result<Quota, String> {
    match text {
        "0" => Ok(Quota(Some(QUOTA_DEFAULT_BYTES))),
        text if text.strip_prefix('-').is_some_and(|n| n.parse::<u64>().is_ok_and(|n| n > 0)) => {
            Ok(Quota(None))
        }
        text => match size(text)? {
            bytes if bytes < QUOTA_MIN_BYTES => Err(format!(
                "a quota is at least {} MiB, to hold one large request and its history; -1 means none",
                QUOTA_MIN_BYTES >> 20
            )),
            bytes => Ok(Quota(Some(bytes))),
        },
    }
}

/// etcd's default quota.
const QUOTA_DEFAULT_BYTES: u64 = 2 << 30;

/// The smallest allowed quota. Below this, a single request could exceed the quota.
const QUOTA_MIN_BYTES: u64 = 2 << 20;

/// A keyspace's storage quota in bytes; `None` means no quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota(pub Option<u64>);

/// Parses the retention of automatic compaction, for both modes: a number of revisions, or a period. As in etcd, a bare number
/// is hours in periodic mode. 0 retains all history.
pub fn retention(text: &str) -> Result<Retained, String> {
    if let Ok(number) = text.parse::<u32>() {
        return Ok(Retained::Number(number));
    }
    let period = duration(text).map_err(|_| {
        "a retention is a number (of revisions, or of hours), or a time with a unit, such as `30m`".to_owned()
    })?;
    if period < Duration::from_secs(1) {
        return Err("a retention is 1s or longer, or 0 for no compaction".into());
    }
    Ok(Retained::Period(period))
}

/// The retention of automatic compaction. The mode determines the unit of a bare number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retained {
    /// A number of revisions or hours.
    Number(u32),
    /// A period with an explicit unit.
    Period(Duration),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        assert_eq!(duration("1000ms"), Ok(Duration::from_secs(1)));
        assert_eq!(duration("2s"), Ok(Duration::from_secs(2)));
        assert_eq!(duration("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration(" 1000MS "), Ok(Duration::from_secs(1)));
        assert_eq!(duration("2S"), Ok(Duration::from_secs(2)));
        assert!(duration("5M").expect_err("ambiguous").contains("minutes or months"));
        assert!(duration("5").is_err());
        assert!(duration("").is_err());
        assert!(positive_duration("0s").is_err());
    }

    #[test]
    fn election_timeouts_have_bounds() {
        assert!(election_timeout("99ms").is_err());
        assert!(election_timeout("100ms").is_ok());
        assert!(election_timeout("10m").is_ok());
        assert!(election_timeout("601s").is_err());
        assert!(election_timeout("1000500us").is_err());
    }

    #[test]
    fn quotas() {
        assert_eq!(quota("0"), Ok(Quota(Some(2 << 30))));
        assert_eq!(quota("-1"), Ok(Quota(None)));
        assert_eq!(quota("8589934592"), Ok(Quota(Some(8 << 30))));
        assert_eq!(quota("16MiB"), Ok(Quota(Some(16 << 20))));
        for bad in ["", "-", "-0", "-x", "1", "1MiB", "much"] {
            assert!(quota(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn retentions() {
        assert_eq!(retention("0"), Ok(Retained::Number(0)));
        assert_eq!(retention("1000"), Ok(Retained::Number(1000)));
        assert_eq!(retention("90m"), Ok(Retained::Period(Duration::from_secs(5400))));
        for bad in ["", "-1", "1ms", "x"] {
            assert!(retention(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn limits() {
        assert_eq!(limit_size("500MiB"), Ok(500 << 20));
        assert_eq!(limit_size("none"), Ok(0));
        assert!(limit_size("0").expect_err("nothing").contains("`none`"));
        for (text, n) in [("2000", 2000), ("2k", 2000), ("1.5M", 1_500_000), ("0.25k", 250), (" 7 ", 7)] {
            assert_eq!(limit_number(text), Ok(n), "{text}");
        }
        for (text, n) in [("500/s", 500), ("2k/s", 2000), ("2k / s", 2000), ("30", 30), ("none", 0)] {
            assert_eq!(limit_rate(text), Ok(n), "{text}");
        }
        assert_eq!(limit_size_rate("10MiB/s"), Ok(10 << 20));
        for bad in ["", "k", "1.k.", "-1", "1.5", "2/m", "many/s", "/s", "99999999999999999999", "1.2345k"] {
            assert!(limit_rate(bad).is_err(), "{bad}");
        }
        assert!(limit_size_rate("10Mbit/s").expect_err("no such unit").contains("10MiB/s"));
    }

    #[test]
    fn bytes_are_shown_as_they_are_read() {
        for text in ["1 KiB", "8 MiB", "1 GiB"] {
            assert_eq!(size(text).map(bytes), Ok(text.to_owned()));
        }
        assert_eq!((bytes(1023), bytes(1536)), ("1023 bytes".to_owned(), "1.5 KiB".to_owned()));
    }

    #[test]
    fn sizes() {
        assert_eq!(size("0"), Ok(0));
        assert_eq!(size("512"), Ok(512));
        assert_eq!(size("64KiB"), Ok(65536));
        assert_eq!(size("8MiB"), Ok(8 << 20));
        assert_eq!(size("8mib "), Ok(8 << 20));
        assert_eq!(size("1 GiB"), Ok(1 << 30));
        assert_eq!(size("500Mi"), Ok(500 << 20));
        assert_eq!(size("1GB"), Ok(1_000_000_000));
        assert_eq!(size("1.5GiB"), Ok(3 << 29));
        assert_eq!(size("0.1k"), Ok(100));
        assert_eq!(size("2Ti"), Ok(2 << 40));
        assert_eq!(size("1023 bytes"), Ok(1023));
        for bad in ["", "MiB", ".MiB", "8iB", "-1", "1.5", "1.000", "1,5GiB", "1.2.3GiB", "99999999999GiB"] {
            assert!(size(bad).is_err(), "{bad}");
        }
    }
}
