//! `pontoon init --rotate-ca`: replaces a cluster's CAs in three steps, so that every store trusts every certificate in use at all times.
//!
//! ```text
//!            NAME.pem, NAME.key (signs)   also trusted
//!   trust    the old CA                   NAME-next.pem, with NAME-next.key
//!   switch   the new CA                   NAME-old.pem
//!   finish   the new CA
//! ```
//! An interrupted step can be run again.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::ValueEnum;
use pontoon_cluster::UsageError;
use pontoon_tls::issue::Ca;

use crate::setup::key_files::{read, write, write_pair};

/// The file names of the client CA and the peer CA.
const CAS: [&str; 2] = ["ca", "peer-ca"];

/// Returns the X.509 common name of the CA whose files are named `ca`, such as `peer-ca`.
pub(crate) fn ca_name(ca: &str) -> String {
    format!("pontoon-{ca}")
}

/// A step of the CA rotation that `pontoon init --rotate-ca` runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Step {
    /// Create new CAs and trust them in addition to the old ones
    Trust,
    /// Issue all certificates with the new CAs
    Switch,
    /// Stop trusting the old CAs
    Finish,
}

fn file(dir: &Path, ca: &str, suffix: &str) -> PathBuf {
    dir.join(format!("{ca}{suffix}"))
}

fn remove(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}

/// Returns the trust bundle of the CA named `ca` as PEM: its certificate and, during a rotation, that of its
/// successor or predecessor.
pub(crate) fn bundle(dir: &Path, ca: &str) -> anyhow::Result<String> {
    let files = [".pem", "-next.pem", "-old.pem"].map(|suffix| file(dir, ca, suffix));
    files.iter().filter(|path| path.exists()).map(|path| read(path)).collect()
}

impl Step {
    /// Changes the CAs in `dir`. The caller then writes all certificates and bundles.
    pub(crate) fn apply(self, dir: &Path) -> anyhow::Result<()> {
        let has = |suffix| CAS.iter().any(|ca| file(dir, ca, suffix).exists());
        let expected = match (self, has("-next.pem"), has("-old.pem")) {
            (Self::Trust, false, true) => Some("finish"),
            (Self::Trust, true, true) | (Self::Finish, true, _) => Some("switch"),
            (Self::Switch, false, false) => Some("trust"),
            _ => None,
        };
        if let Some(expected) = expected {
            let order = "the steps are trust, switch and finish";
            return Err(UsageError::new(format!("{order}; run `--rotate-ca {expected}` first")).into());
        }
        for ca in CAS {
            let at = |suffix| file(dir, ca, suffix);
            match self {
                Self::Trust if !at("-next.pem").exists() => {
                    write_pair(dir, &format!("{ca}-next"), &Ca::create(&ca_name(ca))?)?;
                }
                Self::Switch if at("-next.pem").exists() => {
                    if !at("-old.pem").exists() {
                        write(&at("-old.pem"), &read(&at(".pem"))?)?;
                    }
                    write(&at(".key"), &read(&at("-next.key"))?)?;
                    write(&at(".pem"), &read(&at("-next.pem"))?)?;
                    remove(&at("-next.pem"))?;
                    remove(&at("-next.key"))?;
                }
                Self::Finish => remove(&at("-old.pem"))?,
                Self::Trust | Self::Switch => {}
            }
        }
        Ok(())
    }

    /// Returns the instruction that tells the user what to do once all stores have this step's files.
    pub(crate) fn next(self) -> &'static str {
        match self {
            Self::Trust => {
                "Then give admin/ca.pem to all clients, and run this command with `--rotate-ca switch`."
            }
            Self::Switch => {
                "Then reissue any other certificate that the old CA signed, and run this command with `--rotate-ca finish`."
            }
            Self::Finish => "Then the old CAs are no longer trusted for new connections.",
        }
    }
}
