//! The keyspace lists of `--from`: plain names, JSON (`list_file/json.rs`), or CSV with a header row (`list_file/csv.rs`).

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use pontoon_common::UsageError;
use pontoon_proto::v1::NewKeyspace;
use pontoon_registry::stored_definition;

pub(crate) use self::entry::Entry;
use self::entry::without_comment;
use crate::keyspace::setting_flags::Values;
use crate::output::note;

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
    let mut warnings = Vec::new();
    let entries = decode(&bytes).and_then(|text| parse(&text, &mut warnings));
    let entries = entries.map_err(|why| UsageError::new(format!("{shown}: {why}")))?;
    for warning in warnings {
        note(&format!("warning: {shown}: {warning}"));
    }
    if entries.is_empty() {
        return Err(UsageError::new(format!("{shown} lists no keyspace; write one name per line")));
    }
    Ok(entries)
}

/// Returns the definitions of a list's keyspaces, in their stored form. `flags` has the settings that an entry lacks.
///
/// # Errors
/// A definition is invalid, or two have the same alias. The message names the line.
pub(crate) fn definitions(
    path: &Path,
    entries: &[Entry],
    flags: &Values,
) -> Result<Vec<NewKeyspace>, UsageError> {
    let (mut definitions, mut errors, mut owners) = (Vec::new(), Vec::new(), BTreeMap::new());
    for Entry { name, location, values, .. } in entries {
        let definition = match flags.and(values).definition(name) {
            Ok(definition) => stored_definition(definition),
            Err(error) => {
                errors.push(format!("{location}: {error}"));
                continue;
            }
        };
        for alias in definition.settings.iter().flat_map(|settings| &settings.aliases) {
            let (owner, first) = *owners.entry(alias.clone()).or_insert((name, location));
            if owner != name {
                errors.push(format!(
                    "{location}: {owner:?} in {first} has the alias {alias} too; give it to one keyspace"
                ));
            }
        }
        definitions.push(definition);
    }
    unless_any(errors, definitions).map_err(|why| UsageError::new(format!("{}: {why}", path.display())))
}

fn decode(bytes: &[u8]) -> Result<String, String> {
    pontoon_platform::text::decode(bytes).map_err(|error| error.to_string())
}

fn parse(text: &str, warnings: &mut Vec<String>) -> Result<Vec<Entry>, String> {
    deduplicate(csv::entries(text, warnings)?.unwrap_or_else(|| names_and_json(text)))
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
            match json::first_value(start) {
                Ok((value, length)) => {
                    found.extend(json::entries(&value, &location));
                    length
                }
                // Stop at invalid JSON: the parser cannot tell where the value ends, so the rest of the file
                // cannot be checked.
                Err(error) => {
                    let (line, why) = (line + error.line().saturating_sub(1), error.to_string());
                    let why = why.split(" at line ").next().unwrap_or_default();
                    found.push((format!("line {line}"), Err(format!("invalid JSON: {why}"))));
                    return found;
                }
            }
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
    let name = without_comment(line).trim_end_matches(SEPARATORS).trim();
    if name.contains(SEPARATORS) {
        return Some(Err(format!(
            "{name:?} has several columns; write one name per line, or add a header row such as `name,replicas`"
        )));
    }
    let name = name.strip_prefix('"').and_then(|name| name.strip_suffix('"')).unwrap_or(name).trim();
    (!name.is_empty()).then(|| Entry::named(name))
}

/// Drops repeated entries, and rejects repetitions whose settings differ.
fn deduplicate(found: Vec<Located>) -> Result<Vec<Entry>, String> {
    let (mut entries, mut errors) = (Vec::<Entry>::new(), Vec::new());
    let mut seen = BTreeMap::<_, usize>::new();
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
                seen.insert(key, entries.len());
                entries.push(Entry { location, ..entry });
            }
            Some(&index) if entry.agrees_with(&entries[index]) => {}
            Some(&index) => errors.push(format!(
                "{location}: {:?} is listed with other settings in {}; keep one of the two",
                entry.name, entries[index].location
            )),
        }
    }
    unless_any(errors, entries)
}

/// Returns `value` if there are no errors, and otherwise a message with the first errors.
fn unless_any<T>(mut errors: Vec<String>, value: T) -> Result<T, String> {
    if errors.is_empty() {
        return Ok(value);
    }
    let more = errors.len().saturating_sub(ERRORS_SHOWN_MAX);
    errors.truncate(ERRORS_SHOWN_MAX);
    let more = if more > 0 { format!("; and {more} more") } else { String::new() };
    Err(errors.join("; ") + &more)
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{KeyspaceLimits, ServiceClass};

    use super::*;

    fn parse(text: &str) -> Result<Vec<Entry>, String> {
        super::parse(&decode(text.as_bytes())?, &mut Vec::new())
    }

    fn defined(text: &str, flags: &Values) -> Result<Vec<NewKeyspace>, String> {
        definitions(Path::new("list"), &parse(text)?, flags).map_err(|error| error.to_string())
    }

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
            "\u{feff}name,replicas\r\na,3\r\n\u{feff}name,replicas\r\nb,3",
            "# old Mac\ra\rb",
            "# owner,name\nx,a\ny,b\n",
            "#ticket,name\n\"#12\",a\n13,b\n# the end\n",
            "{\"keyspaces\": [\"a\"], \"deleted\": [{\"keyspace\": \"b\"}]}",
        ] {
            assert_eq!(names(text), Ok(vec!["a".to_owned(), "b".to_owned()]), "{text}");
        }
        assert_eq!(names("a\nname\n"), Ok(vec!["a".to_owned(), "name".to_owned()]));
        assert_eq!(names("{\"name\": \"name\"}"), Ok(vec!["name".to_owned()]));
        assert_eq!(names("a,\nname,\n"), Ok(vec!["a".to_owned(), "name".to_owned()]));
        assert_eq!(names("name\nname\na\n"), Ok(vec!["name".to_owned(), "a".to_owned()]));
        assert_eq!(names("name,closed\nname,no\n"), Ok(vec!["name".to_owned()]));
        assert!(
            names(&decode(b"\xff\xfea\0\n\0b").expect("text")).expect_err("truncated").contains("line 2")
        );
        assert_eq!(names("\n# nothing\n"), Ok(vec![]));
        assert_eq!(
            names(&decode(b"name;# f\xfcr\r\na;M\xfcller\r\n").expect("text")),
            Ok(vec!["a".to_owned()])
        );
    }

    #[test]
    fn a_skipped_line_that_might_be_a_keyspace_causes_a_warning() {
        for (text, expected) in [
            ("keyspace\na\n", &["line 1 is read as a header"][..]),
            ("Tenant-A\nname,replicas\nb,3\n", &["line 1 is skipped as a title"]),
            ("sep=;\n# ours\n;\nName;Replicas\nb;3\n", &[]),
        ] {
            let mut warnings = Vec::new();
            assert_eq!(super::parse(text, &mut warnings).expect(text).len(), 1);
            assert_eq!(warnings.len(), expected.len(), "{text}: {warnings:?}");
            assert!(
                warnings.iter().zip(expected).all(|(warning, start)| warning.starts_with(start)),
                "{warnings:?}"
            );
        }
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
            let values = &parse("name,replicas,closed,storage,leases,class\nx,3,yes,1GiB,5,gold")
                .expect("valid")[0]
                .values;
            assert_eq!(defined(text, values).expect(text), [a.clone(), b.clone()], "{text}");
        }
    }

    #[test]
    fn settings_are_read_as_describe_prints_them() {
        for text in [
            r#"{"name": "a", "leader_zone": "z", "aliases": ["x.svc", "y.svc"], "auto_compaction": "5m"}"#,
            "name,leader zone,aliases,auto compaction\na,z,x.svc y.svc,5m\n",
            r#"{"name": "a", "leaderZone": "z", "compaction": "5m", "settings": {"aliases": "X.svc, y.svc."}}"#,
        ] {
            let settings = defined(text, &Values::default()).expect(text).remove(0).settings.expect(text);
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
            ("name,watches\na,1,x\n", "line 2: the value \"x\" has no column"),
            ("a\nb\nname,replicas\nc,3\n", "line 1: a keyspace is above the header in line 3"),
            ("a,3\nname;replicas\nc;3\n", "line 1: a keyspace is above the header"),
            ("name\na\nname\nb\n", "line 3: it may repeat the header"),
            ("#ticket,name\n#12,a\n13,b\n", "line 2: it may be a comment or a row"),
            ("shop#2\n", "line 1: invalid name \"shop#2\""),
            ("name,replicas\nshop#2,3\n", "line 2: invalid name \"shop#2\""),
            ("name,#note\na,\"5 inch\nb,\nc,\"big\" one\n", "line 2: text follows a closing quote"),
            ("name,watches\na,0\n", "line 2: watches is \"0\": a limit of 0"),
            ("name,storage\na,1GiB\nb,8\n", "line 3: the limit for storage is"),
            ("name,requests burst\na,5\n", "line 2: requests-burst has no effect"),
            ("name,leader zone\na,zone a\n", "line 2: \"zone a\" is not a zone name"),
            ("name,alias\na,https://a.svc\n", "line 2: \"https://a.svc\" cannot be an alias"),
            ("name,alias\na,x.svc\nb,X.svc\n", "line 3: \"a\" in line 2 has the alias x.svc too"),
            (r#"{"name": "a", "keyspace": "b"}"#, "two names"),
            (r#"{"name": "a", "watches": 1, "limits": {"watches": 2}}"#, "another value"),
            (r#"{"closed": true, "keyspaces": ["a"]}"#, "outside the list"),
            (r#"{"name": "a", "id": "1", "term": 1, "clsoed": true}"#, "unknown field"),
            ("name,closed\n\na,maybe\n", "line 3: closed"),
            ("name,id\na,1.00E+03\n", "hex digits"),
            ("name,replicas\n,3\n", "the name is missing"),
            ("name,replicas\n\"a,3\nb,3\n", "line 2: a quote is not closed"),
        ] {
            let error = defined(bad, &Values::default()).expect_err(bad);
            assert!(error.contains(why), "{bad}: {error}");
        }
    }
}
