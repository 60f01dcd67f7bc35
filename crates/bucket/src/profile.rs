//! Reads the AWS profile files, `~/.aws/credentials` and `~/.aws/config`.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;

use configparser::ini::Ini;

use crate::Env;

/// The settings of one profile, from both files. The credentials file takes precedence.
#[derive(Debug, Default)]
pub(crate) struct Profile {
    pub(crate) name: String,
    settings: BTreeMap<String, String>,
}

impl Profile {
    /// Reads the profile that the environment names, or `default`. A missing file counts as empty.
    ///
    /// # Errors
    /// A file exists, and cannot be read. It may name another endpoint or region than the defaults.
    pub(crate) fn load(env: &Env<'_>) -> Result<Self, String> {
        let name = ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"]
            .into_iter()
            .find_map(|name| env(name).filter(|it| !it.is_empty()));
        let name = name.unwrap_or_else(|| "default".into());
        let read = |variable: &str, usual: &str| {
            let named = env(variable).filter(|path| !path.is_empty()).map(PathBuf::from);
            // A service often cannot enter its home directory, and then has no file there.
            let at_home =
                || Some(PathBuf::from(env("HOME")?).join(".aws").join(usual)).filter(|path| path.exists());
            let Some(path) = named.or_else(at_home) else { return Ok(None) };
            let parsed = match pontoon_platform::text::read(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                read => read.map_err(|error| error.to_string()).and_then(parse),
            };
            parsed.map(Some).map_err(|error| format!("cannot read {}: {error}", path.display()))
        };
        let mut settings = BTreeMap::new();
        if let Some(file) = read("AWS_CONFIG_FILE", "config")? {
            // In the config file, a section is named `profile NAME`. Only `default` may also go without that prefix.
            if name == "default" {
                settings.extend(section_of(&file, &name));
            }
            settings.extend(section_of(&file, &format!("profile {name}")));
        }
        if let Some(file) = read("AWS_SHARED_CREDENTIALS_FILE", "credentials")? {
            settings.extend(section_of(&file, &name));
        }
        Ok(Self { name, settings })
    }

    pub(crate) fn get(&self, setting: &str) -> Option<&str> {
        self.settings.get(setting).map(String::as_str)
    }
}

/// Parses a file. A setting's nested block becomes part of its value, and a value may hold `#` and `;`.
fn parse(text: String) -> Result<Ini, String> {
    let mut file = Ini::new_cs();
    file.set_default_section("");
    file.set_multiline(true);
    file.set_inline_comment_symbols(Some(&[]));
    file.read(text)?;
    Ok(file)
}

/// Returns the settings of one section.
fn section_of(file: &Ini, wanted: &str) -> BTreeMap<String, String> {
    let sections = file.get_map_ref().iter();
    let sections = sections.filter(|(header, _)| header.split_whitespace().eq(wanted.split_whitespace()));
    let settings = sections.flat_map(|(_, settings)| settings);
    settings.filter_map(|(name, value)| Some((name.to_ascii_lowercase(), value.clone()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_files_are_read_as_the_aws_clients_read_them() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name).display().to_string();
        std::fs::create_dir(path(".aws")).expect("a directory");
        let credentials =
            "\u{feff}[default]\r\naws_access_key_id = A\r\naws_secret_access_key=s=/+\r\n\r\n[b]\nregion=x\n";
        std::fs::write(path(".aws/credentials"), credentials).expect("written");
        let config = "# mine\n[default]\nregion = eu-1\ns3 =\n  region = no\n[profile b]\nregion = us-2\naws_access_key_id=B\n";
        std::fs::write(path(".aws/config"), config).expect("written");
        let home = path("");
        let load = |profile: Option<&str>| {
            let env = |name: &str| match name {
                "HOME" => Some(home.clone()),
                "AWS_PROFILE" => profile.map(str::to_owned),
                _ => None,
            };
            Profile::load(&env).expect("readable")
        };
        let default = load(None);
        let all = ["aws_access_key_id", "aws_secret_access_key", "region"].map(|name| default.get(name));
        assert_eq!(all, [Some("A"), Some("s=/+"), Some("eu-1")]);
        let named = load(Some("b"));
        assert_eq!((named.get("aws_access_key_id"), named.get("region")), (Some("B"), Some("x")));
        let indented = "[a] # a comment\n  region = x\n  s3 =\n    region = no\n  output = json\n";
        let indented = section_of(&parse(indented.to_owned()).expect("valid"), "a");
        assert_eq!((indented["region"].as_str(), indented["output"].as_str()), ("x", "json"));
        assert_eq!(load(Some("c")).get("region"), None);
        assert_eq!(Profile::load(&|_| None).expect("no files").get("region"), None);
    }

    #[test]
    fn no_file_is_ignored_for_its_encoding_or_an_error() {
        let dir = tempfile::tempdir().expect("a directory");
        let load = |path: &std::path::Path| {
            Profile::load(&|name| (name == "AWS_CONFIG_FILE").then(|| path.display().to_string()))
        };
        let (file, config) = (dir.path().join("config"), "[default]\nregion = eu-west-1\n");
        let utf16 = format!("\u{feff}{config}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [[b"# Gr\xf6\xdfe\n", config.as_bytes()].concat(), utf16] {
            std::fs::write(&file, bytes).expect("written");
            assert_eq!(load(&file).expect("readable").get("region"), Some("eu-west-1"));
        }
        assert!(load(dir.path()).expect_err("a directory").contains("cannot read"));
    }
}
