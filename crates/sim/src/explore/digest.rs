//! Hashes a replica's state through its derived `Debug` output, which omits no field. Timestamps, disk write
//! sequence numbers (tickets) and random numbers are normalized first, so that states that behave alike get
//! the same digest.

use std::fmt::{Debug, Write as _};
use std::hash::{DefaultHasher, Hasher};

/// Fields that hold a past timestamp, in milliseconds of the replica's clock.
const TIMESTAMP_FIELDS: [&str; 13] = [
    "heard_at",
    "since",
    "busy_at",
    "silent_at",
    "asked_at",
    "awaited_since",
    "at",
    "sent_at",
    "started_at",
    "rewound_at",
    "bound_since",
    "lease_from",
    "round_started",
];
/// The Raft core's fields that hold a deadline. They are normalized before a state is hashed.
const DEADLINE_FIELDS: [&str; 10] = [
    "commits_deferred_until",
    "hedge_at",
    "declines_until",
    "election_deadline",
    "heartbeat_due",
    "deadline",
    "ask_again_at",
    "give_up_at",
    "check_at",
    "unanswered_until",
];
/// The Raft core's fields that are left out of a state's hash, because their absolute value does not affect
/// behaviour.
const IGNORED_FIELDS: [&str; 3] = ["now", "next_id", "seed"];

/// The reference values for normalizing a replica's timestamps and disk write sequence numbers (tickets).
#[derive(Clone, Copy, Debug)]
pub(super) struct Scale {
    /// The replica's clock.
    pub(super) now: u64,
    /// The replica's election timeout.
    pub(super) timer_ms: u64,
    /// The sequence number (ticket) of the replica's latest durable write.
    pub(super) durable: u64,
    /// Whether the model never depends on when a replica last heard from a peer, so that those timestamps can
    /// be omitted.
    pub(super) timeless: bool,
}

/// Reusable buffers for computing digests.
#[derive(Debug, Default)]
pub(super) struct Digester {
    text: String,
    canonical: Vec<u8>,
}

impl Digester {
    /// Hashes the `Debug` output of `state`, after normalizing its timestamps and write sequence numbers by
    /// `scale`.
    pub(super) fn digest(&mut self, state: &impl Debug, scale: Scale) -> u64 {
        self.text.clear();
        write!(self.text, "{state:?}").expect("writing to a String cannot fail");
        canonicalize(&self.text, scale, &mut self.canonical);
        let mut hasher = DefaultHasher::new();
        hasher.write(&self.canonical);
        hasher.finish()
    }
}

fn canonicalize(text: &str, scale: Scale, out: &mut Vec<u8>) {
    out.clear();
    let bytes = text.as_bytes();
    let mut at = 0;
    while at < bytes.len() {
        let start = at;
        if !bytes[at].is_ascii_alphabetic() {
            // Copy punctuation and numbers unchanged. Quoted strings in the `Debug` output hold only test
            // data, never a field name, so they need no special case.
            out.push(bytes[at]);
            at += 1;
            continue;
        }
        while at < bytes.len() && (bytes[at].is_ascii_alphanumeric() || bytes[at] == b'_') {
            at += 1;
        }
        let word = &text[start..at];
        out.extend_from_slice(word.as_bytes());
        if word == "Ticket" && bytes.get(at) == Some(&b'(') {
            let (number, end) = number(bytes, at + 1);
            // Normalize a write's sequence number to its distance from the last durable write, so that all
            // durable writes look alike.
            push(out, number.saturating_sub(scale.durable));
            at = end;
        } else if word == "heard_at" && scale.timeless {
            at += bytes[at..].iter().position(|byte| b",}".contains(byte)).expect("a field ends");
        } else if word == "Pcg" {
            at += bytes[at..].iter().position(|byte| *byte == b'}').expect("a struct ends");
        } else if bytes.get(at) == Some(&b':') {
            let rule = if TIMESTAMP_FIELDS.contains(&word) {
                past
            } else if DEADLINE_FIELDS.contains(&word) {
                coming
            } else if IGNORED_FIELDS.contains(&word) {
                |_, _| 0
            } else {
                continue;
            };
            let mut value = at + 2;
            if text[value..].starts_with("Some(") {
                value += 5;
            } else if !bytes[value].is_ascii_digit() {
                continue;
            }
            let (number, end) = number(bytes, value);
            out.push(b':');
            push(out, rule(number, scale));
            at = end;
        }
    }
}

fn past(then: u64, scale: Scale) -> u64 {
    let ago = scale.now.saturating_sub(then);
    match ago {
        0 => 0,
        _ if ago < scale.timer_ms / 10 => 1,
        _ if ago < scale.timer_ms => 2,
        _ => 3,
    }
}

fn coming(then: u64, scale: Scale) -> u64 {
    u64::from(then > scale.now)
}

fn number(bytes: &[u8], mut at: usize) -> (u64, usize) {
    let mut number: u64 = 0;
    while let Some(digit) = bytes.get(at).filter(|byte| byte.is_ascii_digit()) {
        number = number.wrapping_mul(10).wrapping_add(u64::from(digit - b'0'));
        at += 1;
    }
    (number, at)
}

fn push(out: &mut Vec<u8>, number: u64) {
    out.push(b'~');
    out.extend_from_slice(&number.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(text: &str, scale: Scale) -> Vec<u8> {
        let mut out = Vec::new();
        canonicalize(text, scale, &mut out);
        out
    }

    /// Scans the Raft core's sources in `dir`, and adds to `names` the fields and parameters of type `u64` or
    /// `Option<u64>`, any of which could be a timestamp.
    fn numeric_fields(dir: &std::path::Path, names: &mut Vec<String>) {
        for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                numeric_fields(&path, names);
                continue;
            }
            for line in std::fs::read_to_string(path).unwrap().lines() {
                let name = line.strip_suffix(": u64,").or_else(|| line.strip_suffix(": Option<u64>,"));
                names.extend(name.and_then(|name| name.split_whitespace().last()).map(str::to_owned));
            }
        }
    }

    /// A timestamp field of the Raft core that is missing from the lists above is hashed without
    /// normalization. That multiplies the states to explore, and nothing else would report it.
    #[test]
    fn the_lists_match_the_fields_of_the_core() {
        let mut names = Vec::new();
        numeric_fields(concat!(env!("CARGO_MANIFEST_DIR"), "/../raft-core/src").as_ref(), &mut names);
        let listed = [&TIMESTAMP_FIELDS[..], &DEADLINE_FIELDS, &IGNORED_FIELDS].concat();
        for name in &listed {
            assert!(names.iter().any(|field| field == name), "the core has no field {name}");
        }
        for name in &names {
            let is_time =
                ["_at", "since", "_until", "_due", "deadline"].iter().any(|end| name.ends_with(end));
            assert!(
                !is_time || listed.contains(&name.as_str()),
                "add {name} to TIMESTAMP_FIELDS or DEADLINE_FIELDS"
            );
        }
    }

    #[test]
    fn timestamps_are_normalized_to_their_effect() {
        let scale = |now| Scale { now, timer_ms: 1000, durable: 4, timeless: false };
        let text = |heard: u64, deadline: u64| {
            format!("Follower {{ heard_at: Some({heard}), election_deadline: {deadline}, term: Term(3) }}")
        };
        let this = canonical(&text(100, 1200), scale(150));
        assert_eq!(this, canonical(&text(5100, 6999), scale(5150)));
        assert_ne!(this, canonical(&text(100, 1200), scale(900)), "a heartbeat and more ago");
        assert_ne!(this, canonical(&text(100, 120), scale(150)), "due");
        assert_ne!(this, canonical(&text(100, 1200).replace("(3)", "(4)"), scale(150)), "another term");
    }

    #[test]
    fn random_state_and_ticket_numbers_are_ignored() {
        let scale = |durable| Scale { now: 9, timer_ms: 1000, durable, timeless: false };
        let text = |ticket: u64, rng: u64| {
            format!("Raft {{ rng: Pcg {{ state: {rng}, increment: 7 }}, needs: Ticket({ticket}), last: 12 }}")
        };
        assert_eq!(canonical(&text(5, 1), scale(4)), canonical(&text(8, 2), scale(7)));
        assert_eq!(canonical(&text(2, 1), scale(4)), canonical(&text(4, 2), scale(4)), "both durable");
        assert_ne!(canonical(&text(5, 1), scale(4)), canonical(&text(6, 1), scale(4)));
        assert_ne!(
            canonical(&text(5, 1), scale(4)),
            canonical(&text(5, 1).replace("12", "13"), scale(4)),
            "everything else counts"
        );
    }

    #[test]
    fn last_contact_times_can_be_ignored() {
        let scale = |timeless| Scale { now: 9, timer_ms: 1000, durable: 0, timeless };
        let (never, once) =
            ("Progress { heard_at: None, asks: false }", "Progress { heard_at: Some(3), asks: false }");
        assert_eq!(canonical(never, scale(true)), canonical(once, scale(true)));
        assert_ne!(canonical(never, scale(false)), canonical(once, scale(false)));
        assert_ne!(canonical(never, scale(true)), canonical(&never.replace("false", "true"), scale(true)));
    }
}
