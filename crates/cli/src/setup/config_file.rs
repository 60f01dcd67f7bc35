//! Changes single settings of a configuration file, and keeps the rest of the user's text.

use std::path::Path;

use pontoon_common::UsageError;
use toml::{Table, Value};
use toml_edit::{DocumentMut, TomlError};

use crate::setup::key_files::{read, write};

/// Returns `text` with this value for `key`.
fn with(text: &str, key: &str, value: &Value) -> Result<String, TomlError> {
    let (mut document, hyphenated) = (text.parse::<DocumentMut>()?, key.replace('_', "-"));
    let key =
        if !document.contains_key(key) && document.contains_key(&hyphenated) { &hyphenated } else { key };
    if text.parse::<Table>().is_ok_and(|settings| settings.get(key) == Some(value)) {
        return Ok(text.to_owned());
    }
    let mut new: toml_edit::Value = value.to_string().parse()?;
    // The decor is the whitespace and the comment around a value.
    new.decor_mut().clear();
    if let Some(old) = document.get(key).and_then(toml_edit::Item::as_value) {
        new.decor_mut().clone_from(old.decor());
    }
    document[key] = new.into();
    Ok(document.to_string())
}

/// Sets values in a file, with one write. Returns whether the file has changed.
pub(super) fn set(path: &Path, settings: &[(&str, Value)]) -> anyhow::Result<bool> {
    let old = read(path)?;
    let new = settings.iter().try_fold(old.clone(), |text, (key, value)| with(&text, key, value));
    let new = new.map_err(|error| {
        UsageError::new(format!("{} is not TOML: {}; correct it", path.display(), error.message()))
    })?;
    if new != old {
        write(path, &new)?;
    }
    Ok(new != old)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_value_changes() {
        let set = |text, key| with(text, key, &vec!["x"].into()).expect("TOML");
        assert_eq!(
            set("# a\njoin = [\n  'a',\n] # b\nname = 'n'\n", "join"),
            "# a\njoin = [\"x\"] # b\nname = 'n'\n"
        );
        assert_eq!(set("a-b = 1\n", "a_b"), "a-b = [\"x\"]\n");
        assert_eq!(set("a = 1 # c", "b"), "a = 1 # c\nb = [\"x\"]\n");
        assert_eq!(set("a = [ 'x' ]", "a"), "a = [ 'x' ]");
    }
}
