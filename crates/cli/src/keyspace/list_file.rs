//! The keyspace lists of `--from`: plain names, JSON (`list_file/json.rs`), or CSV with a header row (`list_file/csv.rs`).

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use pontoon_cluster::UsageError;

pub(crate) use self::entry::Entry;
use crate::args::text_file;

mod csv;
mod entry;
mod json;

/// The number of invalid entries that an error message lists.
const ERRORS_SHOWN_MAX: usize = 5;

/// An entry or the reason why it is invalid, with its location in the file, such as `line 3`.
type Located = (String, Result<Entry, String>);

/// Reads a list; `-` is standard input.
///
/// # Errors
/// The file is unreadable or empty, or has an invalid entry. The message names the line.
pub(crate) fn read(path: &Path) -> Result<Vec<Entry>, UsageError> {
    let shown = path.display();
    let mut bytes = Vec::new();
    let read = if path == Path::new("-") {
        std::io::stdin().read_to_end(&mut bytes).map(|_| ())
    } else {
        std::fs::read(path).map(|read| bytes = read)
    };
    read.map_err(|error| UsageError::new(format!("cannot read {shown}: {error}")))?;
    if bytes.starts_with(b"PK\x03\x04") {
        return Err(UsageError::new(format!(
            "{shown} is a workbook or a ZIP archive; save the sheet as CSV"
        )));
    }
    let entries = parse(&decode(bytes)).map_err(|why| UsageError::new(format!("{shown}: {why}")))?;
    if entries.is_empty() {
        return Err(UsageError::new(format!("{shown} lists no keyspace; write one name per line")));
    }
    Ok(entries)
}

/// Decodes a list, falling back to lossy UTF-8 because Excel saves CSV in the system's code page. Names and
/// settings are ASCII, so that affects only comments and values that are invalid anyway.
fn decode(bytes: Vec<u8>) -> String {
    text_file::decode(bytes.clone())
        .unwrap_or_else(|_| String::from_utf8_lossy(&bytes).replace("\r\n", "\n").replace('\r', "\n"))
}

fn parse(text: &str) -> Result<Vec<Entry>, String> {
    deduplicate(csv::entries(text)?.unwrap_or_else(|| names_and_json(text)))
}

/// Parses a sequence of names, one per line, and of JSON values, which may span lines.
fn names_and_json(text: &str) -> Vec<Located> {
    let (mut found, mut rest, mut line) = (Vec::new(), text, 1);
    loop {
        let start = rest.trim_start_matches(|c: char| c.is_whitespace() || c == ',' || c == ';');
        line += rest[..rest.len() - start.len()].matches('\n').count();
        if start.is_empty() {
            return found;
        }
        let location = format!("line {line}");
        let length = if start.starts_with(['{', '[']) {
            let mut values = serde_json::Deserializer::from_str(start).into_iter();
            match values.next() {
                Some(Ok(value)) => found.extend(json::entries(&value, &location)),
                // Stop at invalid JSON: the parser cannot tell where the value ends, so the rest of the file
                // cannot be checked.
                invalid => {
                    let error = invalid.and_then(Result::err);
                    let line = line + error.as_ref().map_or(0, |error| error.line().saturating_sub(1));
                    let why = error.map(|error| error.to_string()).unwrap_or_default();
                    let why = why.split(" at line ").next().unwrap_or_default();
                    found.push((format!("line {line}"), Err(format!("invalid JSON: {why}"))));
                    return found;
                }
            }
            values.byte_offset()
        } else {
            let text = start.split('\n').next().unwrap_or_default();
            found.extend(name_line(text).map(|entry| (location, entry)));
            text.len()
        };
        line += start[..length].matches('\n').count();
        rest = &start[length..];
    }
}

/// Parses a line with one name; `None` for a comment.
fn name_line(line: &str) -> Option<Result<Entry, String>> {
    const SEPARATORS: [char; 3] = [',', ';', '\t'];
    let name = line.split('#').next().unwrap_or_default().trim().trim_end_matches(SEPARATORS).trim();
    if name.contains(SEPARATORS) {
        return Some(Err(format!(
            "{name:?} has several columns; write one name per line, or add a header row such as `name,replicas`"
        )));
    }
    let name = name.trim_matches('"');
    (!name.is_empty()).then(|| Entry::named(name))
}

/// Drops repeated entries, and rejects repetitions whose settings differ.
fn deduplicate(found: Vec<Located>) -> Result<Vec<Entry>, String> {
    let (mut entries, mut errors) = (Vec::<Entry>::new(), Vec::new());
    let mut seen = BTreeMap::new();
    for (location, entry) in found {
        let entry = match entry {
            Ok(entry) => entry,
            Err(error) => {
                errors.push(format!("{location}: {error}"));
                continue;
            }
        };
        // Detect duplicates by name and id together, because several deleted keyspaces can share a name.
        let key = (entry.name.clone(), entry.id);
        match seen.get(&key) {
            None => {
                seen.insert(key, (location, entries.len()));
                entries.push(entry);
            }
            Some((_, index)) if entries[*index] == entry => {}
            Some((first, _)) => errors.push(format!(
                "{location}: {:?} is listed with other settings in {first}; keep one of the two",
                entry.name
            )),
        }
    }
    if errors.is_empty() {
        return Ok(entries);
    }
    let more = errors.len().saturating_sub(ERRORS_SHOWN_MAX);
    errors.truncate(ERRORS_SHOWN_MAX);
    let more = if more > 0 { format!("; and {more} more") } else { String::new() };
    Err(errors.join("; ") + &more)
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{KeyspaceLimits, NewKeyspace, ServiceClass};

    use super::*;

    fn names(text: &str) -> Result<Vec<String>, String> {
        Ok(parse(text)?.into_iter().map(|entry| entry.name).collect())
    }

    #[test]
    fn every_format_yields_the_same_names() {
        for text in [
            "a\nb\n",
            "# tenants\n\n  a  \nb # the new one\na\n\n",
            "\"a\",\n\"b\",",
            "a;\nb;\n",
            "[\"a\", \"b\"]",
            "[\n  \"a\",\n  {\"name\": \"b\"}\n]\n",
            "{\"name\": \"a\"},\n{\"name\": \"b\", \"replicas_wanted\": 0}\n",
            "# from jq\n{\n  \"name\": \"a\"\n}\n{\n  \"name\": \"b\"\n}\n",
            "{\"keyspaces\": [{\"name\": \"a\", \"id\": \"2\", \"replicas\": [\"1\"], \"leader\": null}, {\"name\": \"b\"}]}",
            "{\"deleted\": [{\"name\": \"a\", \"id\": \"2\", \"at\": \"x\", \"until\": \"y\"}, {\"name\": \"b\"}]}",
            "name\na\nb\n",
            "Our tenants\n\nName\na\nb\n",
            "\"Keyspace name\",\"Replicas\"\n\"a\",\"3\"\n,\n\"b\",\n",
            "sep=;\nreplicas;name;# notes\n3;a;\"two\nlines; \"\"quoted\"\"\"\n1;b;\n",
            "name\treplicas\t\na\t3.0\t\n# a comment\nb\n",
            ",name\n0,a\n1,b\n",
        ] {
            assert_eq!(names(text), Ok(vec!["a".to_owned(), "b".to_owned()]), "{text}");
        }
        assert_eq!(names("a\nname\n"), Ok(vec!["a".to_owned(), "name".to_owned()]));
        assert_eq!(names("{\"name\": \"name\"}"), Ok(vec!["name".to_owned()]));
        assert_eq!(names("\n# nothing\n"), Ok(vec![]));
        assert_eq!(names(&decode(b"name;# f\xfcr\r\na;M\xfcller\r\n".to_vec())), Ok(vec!["a".to_owned()]));
    }

    #[test]
    fn an_entry_overrides_only_the_flags_that_it_sets() {
        let flags = NewKeyspace {
            replicas: 3,
            closed: true,
            limits: Some(KeyspaceLimits {
                storage_bytes: Some(1 << 30),
                leases: Some(5),
                class: Some(ServiceClass::Gold.into()),
                ..KeyspaceLimits::default()
            }),
            ..NewKeyspace::default()
        };
        let limits =
            KeyspaceLimits { storage_bytes: Some(1 << 30), watches: Some(10), ..KeyspaceLimits::default() };
        let a = NewKeyspace {
            name: "a".into(),
            replicas: 1,
            closed: false,
            limits: Some(limits),
            ..NewKeyspace::default()
        };
        let b = NewKeyspace { name: "b".into(), ..flags.clone() };
        for text in [
            r#"{"name": "a", "replicas": 1, "closed": false, "limits": {"watches": 10, "leases": "none", "class": "standard"}} b"#,
            "name,replicas,closed,watches,leases,class\na,1,FALSE,10,none,Standard\nb,,,,,\n",
        ] {
            let entries = parse(text).expect(text);
            let definitions: Vec<_> = entries.iter().map(|entry| entry.definition(&flags)).collect();
            assert_eq!(definitions, [a.clone(), b.clone()], "{text}");
        }
    }

    #[test]
    fn settings_are_read_as_describe_prints_them() {
        for text in [
            r#"{"name": "a", "leader_zone": "z", "aliases": ["x.svc", "y.svc"], "auto_compaction": "5m"}"#,
            "name,leader zone,aliases,auto compaction\na,z,x.svc y.svc,5m\n",
        ] {
            let settings =
                parse(text).expect(text)[0].definition(&NewKeyspace::default()).settings.expect(text);
            assert_eq!(
                (settings.leader_zone.as_str(), settings.aliases.join(" ").as_str()),
                ("z", "x.svc y.svc")
            );
            assert_eq!(settings.auto_compaction.map(|own| own.period_ms), Some(300_000));
        }
    }

    #[test]
    fn ids_are_hexadecimal_with_or_without_leading_zeros() {
        for text in
            [r#"{"name": "a", "id": "0000000000000012", "term": 1, "revision": 9}"#, "name,id\na,12\n"]
        {
            assert_eq!(parse(text).expect(text)[0].id, Some(0x12));
        }
    }

    #[test]
    fn errors_name_the_line_and_the_cause() {
        for (bad, why) in [
            ("a\nB\n", "line 2: "),
            ("a\n{\"name\": \"b\", \"limit\": 1}", "line 2: unknown field \"limit\""),
            ("{\"name\": \"a\", \"limits\": {\"watchs\": 1}}", "unknown field \"watchs\""),
            ("x\n{\"name\": \"a\"}\n{\"name\": \"a\", \"replicas\": 1}", "other settings in line 2"),
            ("x\n[\"a\",\n}", "line 3: invalid JSON"),
            ("[\"a\", \"B\"]", "line 1, entry 2: "),
            ("{\"id\": 1}", "the name is missing"),
            ("{\"name\": \"a\", \"id\": 12}", "as a string"),
            ("A\nB\nC\nD\nE\nF\nG\n", "and 2 more"),
            ("a,3\nb,3\n", "add a header row"),
            ("name,clsoed\na,true\n", "unknown column \"clsoed\""),
            ("name,storage,storage_bytes\na,1,2\n", "are the same setting"),
            ("name,watches\na,1,000\n", "line 2: the value \"000\" has no column"),
            ("name,closed\n\na,maybe\n", "line 3: closed"),
            ("name,id\na,1.00E+03\n", "hex digits"),
            ("name,replicas\n,3\n", "the name is missing"),
            ("name,replicas\n\"a,3\nb,3\n", "line 2: a quote is not closed"),
        ] {
            let error = parse(bad).expect_err(bad);
            assert!(error.contains(why), "{bad}: {error}");
        }
    }
}
