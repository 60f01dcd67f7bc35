//! The test table of the JSON gateway: requests in order, with etcd's responses.
//!
//!     # Comments and empty lines are preserved.
//!     > POST /v3/kv/put {"key":"Zm9v","value":"YmFy"}
//!     200 {"header":{"revision":"2"}}
//!
//! Options precede the path:
//!
//! - `lines=N`: the number of lines to read from a stream before closing it.
//! - `as=USER`: the user whose token is sent.
//! - `hide=FIELD,FIELD`: fields that are nondeterministic.
//! - `differs`: the recorded response is Pontoon's, for the reason in the comment above the request.
//!
//! The cluster id, member id and Raft term are omitted from all recorded response headers.

use pontoon_harness::{Answer, Connection};
use serde_json::{Map, Value};

/// A request and its recorded response.
#[derive(Debug, Default)]
pub(crate) struct Case {
    pub(crate) line: String,
    pub(crate) method: String,
    pub(crate) path: String,
    pub(crate) body: String,
    pub(crate) lines: usize,
    pub(crate) user: Option<String>,
    pub(crate) hidden: Vec<String>,
    pub(crate) differs: bool,
    pub(crate) recorded: String,
}

pub(crate) enum Part {
    Verbatim(String),
    Case(Box<Case>),
}

pub(crate) fn parse(text: &str) -> Vec<Part> {
    let mut parts: Vec<Part> = Vec::new();
    for line in text.lines() {
        if let Some(request) = line.strip_prefix("> ") {
            parts.push(Part::Case(Box::new(parse_request(request))));
        } else if let Some(Part::Case(case)) = parts.last_mut()
            && !line.is_empty()
            && !line.starts_with('#')
        {
            case.recorded = line.to_owned();
        } else {
            parts.push(Part::Verbatim(line.to_owned()));
        }
    }
    parts
}

fn parse_request(line: &str) -> Case {
    let (head, body) =
        line.split_once(" {").map_or((line, String::new()), |(head, b)| (head, format!("{{{b}")));
    let mut case = Case { line: line.to_owned(), body, ..Case::default() };
    for word in head.split(' ') {
        match word.split_once('=') {
            Some(("lines", n)) => case.lines = n.parse().expect("a number"),
            Some(("as", user)) => case.user = Some(user.to_owned()),
            Some(("hide", fields)) => case.hidden = fields.split(',').map(str::to_owned).collect(),
            None if word == "differs" => case.differs = true,
            _ if word.starts_with('/') => word.clone_into(&mut case.path),
            _ if case.method.is_empty() => word.clone_into(&mut case.method),
            _ => panic!("{word:?} in {line:?}"),
        }
    }
    case
}

/// Removes nondeterministic values.
fn settle(value: &mut Value, hidden: &[String]) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !hidden.contains(name));
            if let Some(Value::Object(header)) = fields.get_mut("header") {
                header.retain(|name, _| name == "revision");
            }
            fields.values_mut().for_each(|value| settle(value, hidden));
        }
        Value::Array(values) => values.iter_mut().for_each(|value| settle(value, hidden)),
        _ => {}
    }
}

/// Formats a response as it is recorded in `answers.txt`.
pub(crate) fn shown(case: &Case, answer: &Answer) -> String {
    let lines = answer.body();
    let lines = lines.lines().map(|line| match serde_json::from_str::<Value>(line) {
        Ok(mut value) => {
            settle(&mut value, &case.hidden);
            value.to_string()
        }
        Err(_) => line.to_owned(),
    });
    let body = lines.collect::<Vec<_>>().join(" ");
    format!("{} {body}", answer.status).trim_end().to_owned()
}

/// Whether a response matches the recorded one. An error body may have extra fields, because Pontoon returns the fields of all
/// etcd releases.
pub(crate) fn agree(recorded: &str, now: &str) -> bool {
    if recorded == now {
        return true;
    }
    let (Some((status, recorded)), Some((status_now, now))) = (recorded.split_once(' '), now.split_once(' '))
    else {
        return false;
    };
    let fields = |text: &str| serde_json::from_str::<Map<String, Value>>(text).ok();
    let (Some(recorded), Some(now)) = (fields(recorded), fields(now)) else { return false };
    let holds = |now: &Map<String, Value>, recorded: &Map<String, Value>| {
        recorded.iter().all(|(name, value)| now.get(name) == Some(value))
    };
    status == status_now
        && !status.starts_with('2')
        && match (recorded.get("error"), now.get("error")) {
            (Some(Value::Object(recorded)), Some(Value::Object(now))) => holds(now, recorded),
            _ => holds(&now, &recorded),
        }
}

pub(crate) fn play(port: u16, host: Option<&str>, case: &Case, token: Option<&str>) -> Answer {
    let mut connection = Connection::open(port);
    if let Some(host) = host {
        connection = connection.with_host(host);
    }
    let headers = token.map_or_else(String::new, |token| format!("Authorization: {token}\r\n"));
    connection.send(&case.method, &case.path, &headers, &case.body);
    if case.lines == 0 {
        return connection.answer(usize::MAX);
    }
    let mut answer = connection.answer(0);
    while answer.body().lines().count() < case.lines || !answer.body().ends_with('\n') {
        answer.parts.extend(connection.chunk());
    }
    answer
}
