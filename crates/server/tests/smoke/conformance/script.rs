//! Scripts: requests with their recorded responses.
//!
//!     # Comments and empty lines are preserved.
//!     > KV/Put : key: "a" value: "1"
//!     header { revision: 2 }
//!
//! A line that begins with `>` names a service and method of `etcdserverpb` (or includes its package), then options. The
//! request follows ` : `, in protobuf's text format. The response follows, up to an empty line. Where the response of etcd
//! 3.4.23 differs from that of 3.5.30, its lines come last, each prefixed with `3.4: `. Options:
//!
//! - `hide=FIELD,FIELD`: top-level response fields that are nondeterministic.
//! - `keep=NAME`: saves the response's auth token; `as=NAME`: sends that token.
//! - `differs`: Pontoon deliberately responds differently from etcd.
//! - For `Watch/Watch` and `Lease/LeaseKeepAlive`, whose streams stay open under a name: `stream=NAME`, `lines=N` (the number
//!   of response lines to wait for), `quiet` (no further response may arrive), and several requests separated by ` ;; `.

use std::fmt;

/// One request of a conformance script, with its recorded response.
#[derive(Debug, Default)]
pub(crate) struct Case {
    /// The line number, starting at 1.
    pub(crate) line: usize,
    /// The request's whole line in the script, without the leading `>`.
    pub(crate) call: String,
    pub(crate) method: String,
    pub(crate) hidden: Vec<String>,
    pub(crate) differs: bool,
    /// The name under which the response's auth token is saved.
    pub(crate) keep: String,
    /// The name of the auth token to send.
    pub(crate) token: String,
    pub(crate) stream: String,
    pub(crate) lines: usize,
    pub(crate) quiet: bool,
    pub(crate) requests: Vec<String>,
    /// The recorded response.
    pub(crate) answer: Vec<String>,
    /// The response of etcd 3.4, if it differs.
    older: Option<Vec<String>>,
}

/// The prefix of response lines that are specific to etcd 3.4.
const OLDER: &str = "3.4: ";

impl Case {
    /// Returns the recorded response of the given etcd version.
    pub(crate) fn recorded(&self, is_older: bool) -> &[String] {
        self.older.as_ref().filter(|_| is_older).unwrap_or(&self.answer)
    }

    /// Records the response of one etcd version, and keeps that of the other version.
    pub(crate) fn record(&mut self, answer: Vec<String>, is_older: bool) {
        if is_older {
            self.older = Some(answer);
        } else {
            let before = std::mem::replace(&mut self.answer, answer);
            self.older.get_or_insert(before);
        }
        self.older.take_if(|older| *older == self.answer);
    }
}

#[derive(Debug)]
enum Part {
    Verbatim(String),
    Case(Box<Case>),
}

/// A parsed script file.
#[derive(Debug)]
pub(crate) struct Script(Vec<Part>);

impl Script {
    /// Parses a script. An error includes the line number.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut lines = text.lines().enumerate().peekable();
        while let Some((number, line)) = lines.next() {
            let Some(call) = line.strip_prefix("> ") else {
                if !line.is_empty() && !line.starts_with('#') {
                    return Err(format!("line {}: {line:?} belongs to no request", number + 1));
                }
                parts.push(Part::Verbatim(line.to_owned()));
                continue;
            };
            let mut case = parse_call(call).map_err(|why| format!("line {}: {why}", number + 1))?;
            case.line = number + 1;
            while let Some((_, answer)) =
                lines.next_if(|(_, next)| !next.is_empty() && !next.starts_with("> "))
            {
                match answer.strip_prefix(OLDER) {
                    Some(older) => case.older.get_or_insert_default().push(older.to_owned()),
                    None => case.answer.push(answer.to_owned()),
                }
            }
            parts.push(Part::Case(Box::new(case)));
        }
        Ok(Self(parts))
    }

    pub(crate) fn cases(&mut self) -> impl Iterator<Item = &mut Case> {
        self.0.iter_mut().filter_map(|part| match part {
            Part::Case(case) => Some(&mut **case),
            Part::Verbatim(_) => None,
        })
    }
}

fn parse_call(call: &str) -> Result<Case, String> {
    let (head, request) = call.split_once(" : ").unwrap_or((call, ""));
    let mut words = head.split_whitespace();
    let method = words.next().ok_or("a request needs a service and a method")?.to_owned();
    let requests = request.split(" ;; ").filter(|text| !text.is_empty()).map(str::to_owned).collect();
    let mut case = Case { call: call.to_owned(), method, requests, ..Case::default() };
    for word in words {
        match word.split_once('=') {
            None if word == "differs" => case.differs = true,
            None if word == "quiet" => case.quiet = true,
            Some(("hide", fields)) => case.hidden = fields.split(',').map(str::to_owned).collect(),
            Some(("keep", name)) => name.clone_into(&mut case.keep),
            Some(("as", name)) => name.clone_into(&mut case.token),
            Some(("stream", name)) => name.clone_into(&mut case.stream),
            Some(("lines", n)) => case.lines = n.parse().map_err(|_| format!("{n:?} is not a number"))?,
            _ => return Err(format!("{word:?} is not an option")),
        }
    }
    Ok(case)
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for part in &self.0 {
            match part {
                Part::Verbatim(line) => writeln!(f, "{line}")?,
                Part::Case(case) => {
                    writeln!(f, "> {}", case.call)?;
                    for line in &case.answer {
                        writeln!(f, "{line}")?;
                    }
                    for line in case.older.iter().flatten() {
                        writeln!(f, "{OLDER}{line}")?;
                    }
                }
            }
        }
        Ok(())
    }
}

#[test]
fn a_script_is_written_as_it_was_read() {
    let text =
        "# c\n\n> KV/Put hide=header : key: \"a\"\nheader {}\n> Watch/Watch stream=x lines=2 : a ;; b\n\n";
    let mut script = Script::parse(text).unwrap();
    assert_eq!(script.to_string(), text);
    let cases: Vec<_> = script.cases().collect();
    assert_eq!((cases[0].line, cases[0].requests.len(), cases[0].answer.len()), (3, 1, 1));
    assert_eq!((cases[1].requests.len(), cases[1].lines, cases[1].stream.as_str()), (2, 2, "x"));
    assert!(Script::parse("header {}\n").is_err());
    let mut script = Script::parse("> KV/Put\na\n3.4: b\n").unwrap();
    let case = script.cases().next().unwrap();
    assert_eq!((case.recorded(false), case.recorded(true)), (&["a".to_owned()][..], &["b".to_owned()][..]));
    case.record(vec!["c".to_owned()], false);
    case.record(vec!["d".to_owned()], true);
    assert_eq!(script.to_string(), "> KV/Put\nc\n3.4: d\n");
    script.cases().next().unwrap().record(vec!["c".to_owned()], true);
    assert_eq!(script.to_string(), "> KV/Put\nc\n");
    assert!(Script::parse("> KV/Put hidden=a\n").is_err());
}
