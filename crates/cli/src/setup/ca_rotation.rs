//! `pontoon init --rotate-ca`: replaces a cluster's CAs in three steps, so that every store trusts every certificate in use at all times.
//!
//! ```text
//!            NAME.pem, NAME.key (signs)   also trusted
//!   trust    the old CA                   NAME-next.pem, with NAME-next.key
//!   switch   the new CA                   NAME-old.pem
//!   finish   the new CA
//! ```
//! An interrupted step can be run again. With the admin's configuration, a step first checks that no store has missed the one before.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use pontoon_common::UsageError;
use pontoon_proto::v1::CertificateHealth;
use pontoon_tls::Summary;
use pontoon_tls::issue::Ca;

use crate::Global;
use crate::health::health;
use crate::output::note;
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

/// Returns the digest of a CA's key, as health reports have it.
fn key_digest(path: &Path) -> Option<Vec<u8>> {
    Some(Summary::read_pem(&fs::read(path).ok()?)?.first()?.0.key.to_vec())
}

impl Step {
    /// Fails if a running store does not have the files of the previous step. After this step, it and the other stores would
    /// reject each other.
    pub(crate) async fn check_stores(self, dir: &Path, global: &Global) -> anyhow::Result<()> {
        let (previous, marker, new) = match self {
            Self::Trust => return Ok(()),
            Self::Switch => ("trust", "-next.pem", "-next.pem"),
            Self::Finish => ("switch", "-old.pem", ".pem"),
        };
        if !CAS.iter().all(|ca| file(dir, ca, marker).exists()) {
            // The step is repeated or out of order, which `apply` handles.
            return Ok(());
        }
        let reports = match global.cacert {
            Some(_) => health(global, "").await.map_err(|error| format!("{error:#}")),
            None => Err("give --config admin/pontoon.toml".to_owned()),
        };
        let reports = match reports {
            Ok(health) if health.silent.is_empty() => health.reports,
            Ok(health) => {
                note(&format!("warning: a store does not respond; give it the files of `{previous}` too"));
                health.reports
            }
            Err(why) => {
                note(&format!("warning: cannot check that all stores have the files of `{previous}`: {why}"));
                return Ok(());
            }
        };
        let is_behind = |listener: &CertificateHealth| {
            let ca = CAS[usize::from(listener.listener == "peer")];
            let keys = if self == Self::Switch { &listener.trusted_cas } else { &listener.issuing_cas };
            key_digest(&file(dir, ca, new))
                .is_some_and(|key| !keys.is_empty() && keys.iter().all(|it| *it != key))
        };
        let behind = reports.iter().filter(|report| report.certificates.iter().any(is_behind));
        let behind: Vec<_> = behind.map(|report| report.name.as_str()).collect();
        ensure!(
            behind.is_empty(),
            "these stores have not loaded the files of `--rotate-ca {previous}`: {}; copy them there, wait 5 seconds, and retry",
            behind.join(", ")
        );
        Ok(())
    }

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
