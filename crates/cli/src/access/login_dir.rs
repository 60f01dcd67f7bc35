//! Writes everything that an operator needs to connect and log in, for `operator add --out-dir`.
//!
//! ```text
//! DIR/   pontoon.toml token               always
//!        ca.pem client.pem client.key     with TLS
//! ```

use std::path::{Path, PathBuf};

use pontoon_common::{Endpoint, OperatorToken, UsageError};
use pontoon_proto::v1::IdentityRequest;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_tls::internal::TokenKey;

use crate::Global;
use crate::client::connect::ca_certificates;
use crate::connect::{Retry, ask_any};
use crate::output::note;
use crate::setup::key_files::{write, write_pair};

const CONFIG: &str = "pontoon.toml";
const TOKEN: &str = "token";
/// The flags that name the TLS files, each with its file.
const TLS_FILES: [(&str, &str); 3] = [("cacert", "ca.pem"), ("cert", "client.pem"), ("key", "client.key")];

/// A directory with one operator's credentials.
pub(super) struct LoginDir<'a>(pub(super) &'a Path);

impl LoginDir<'_> {
    pub(super) fn token_file(&self) -> PathBuf {
        self.0.join(TOKEN)
    }

    pub(super) fn config(&self) -> PathBuf {
        self.0.join(CONFIG)
    }

    /// Generates a token, and writes it with the endpoints and the CA of `global`.
    pub(super) fn create(&self, global: &Global) -> anyhow::Result<OperatorToken> {
        if std::fs::read_dir(self.0).is_ok_and(|mut entries| entries.next().is_some()) {
            let message = format!("--out-dir {} is not empty; give a new directory", self.0.display());
            return Err(UsageError::new(message).into());
        }
        let endpoints = global.endpoints.iter().filter(|it| matches!(it, Endpoint::Network(_)));
        let endpoints: Vec<_> = endpoints.map(ToString::to_string).collect();
        if endpoints.is_empty() {
            let message = "--out-dir passes on this command's --endpoints and --cacert, and a Unix socket is of no use \
                           elsewhere; add the cluster's addresses to --endpoints";
            return Err(UsageError::new(message).into());
        }
        let mut config = format!(
            "# Logs in as an operator: pontoon --config THIS_FILE status\nendpoints = {}\ntoken_file = \"{TOKEN}\"\n",
            toml::Value::from(endpoints)
        );
        let key = TokenKey::generate()?;
        let token = pontoon_common::token_with_id(key.token_id())?;
        if let Some(ca) = &global.cacert {
            write(&self.0.join("ca.pem"), &ca_certificates(ca)?)?;
            write_pair(self.0, "client", &key.issue(&token.sha256())?)?;
            config.extend(TLS_FILES.map(|(flag, file)| format!("{flag} = \"{file}\"\n")));
        }
        write(&self.token_file(), &format!("{}\n", token.text()))?;
        write(&self.config(), &config)?;
        Ok(token)
    }

    /// Removes the files, after the cluster has refused their token.
    pub(super) fn remove(&self) {
        for file in TLS_FILES.map(|(_, file)| file).into_iter().chain([CONFIG, TOKEN]) {
            let _ = std::fs::remove_file(self.0.join(file));
        }
        let _ = std::fs::remove_dir(self.0);
    }

    /// Makes a call with the files, and warns if it fails.
    pub(super) async fn check(&self, global: &Global) {
        let call = async {
            let own = Global { timeout: global.timeout, ..Global::from_file(&self.config())? };
            ask_any(&own, Retry::Always, async |channel| {
                AdminClient::new(channel).identity(IdentityRequest {}).await
            })
            .await
        };
        if let Err(error) = call.await {
            note(&format!(
                "warning: a call with the files in {} failed: {error:#}; stores before release 0.4 reject their certificate",
                self.0.display()
            ));
        }
    }
}
