//! The flags that name an etcd and the credentials for it, for `keyspace import` and `keyspace export`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use pontoon_archive::EtcdCluster;
use pontoon_common::{Endpoint, UsageError};

use super::backup::Endpoints;
use super::connect::{Dialer, endpoint};

/// The client URL of an etcd member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    address: Endpoint,
    encrypted: bool,
}

/// Parses a member's client URL; without a scheme it means `http`.
pub(crate) fn member(text: &str) -> Result<Member, String> {
    Ok(Member { address: endpoint(text)?, encrypted: text.trim().starts_with("https://") })
}

/// Flags for access to the etcd.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Access {
    /// Log in to the etcd as this user, who needs the role `root`
    #[arg(long, value_name = "NAME:PASSWORD")]
    etcd_user: Option<String>,

    /// Verify the etcd's members against this CA bundle (PEM)
    #[arg(long, value_name = "FILE")]
    etcd_cacert: Option<PathBuf>,

    /// The client certificate for the etcd (PEM)
    #[arg(long, value_name = "FILE", requires_all = ["etcd_key", "etcd_cacert"])]
    etcd_cert: Option<PathBuf>,

    /// The private key of --etcd-cert (PEM)
    #[arg(long, value_name = "FILE", requires = "etcd_cert")]
    etcd_key: Option<PathBuf>,
}

impl Access {
    /// Loads the TLS files, and returns the etcd with these members.
    pub(super) fn cluster(self, members: Vec<Member>, timeout: Duration) -> Result<EtcdCluster, UsageError> {
        if self.etcd_cacert.is_none() && members.iter().any(|member| member.encrypted) {
            return Err(UsageError::new(
                "an https URL needs --etcd-cacert, the CA bundle that verifies the etcd",
            ));
        }
        let dialer = Dialer::with(timeout, self.etcd_cacert, self.etcd_cert.zip(self.etcd_key))
            .map_err(|error| UsageError::new(format!("--etcd-cacert, --etcd-cert, --etcd-key: {error}")))?;
        let addresses = members.into_iter().map(|member| member.address).collect();
        Ok(EtcdCluster::new(Endpoints { dialer, addresses }, self.etcd_user))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_urls() {
        assert!(member("https://etcd-0.etcd:2379").is_ok_and(|m| m.encrypted));
        assert!(member("http://127.0.0.1:2379/").is_ok_and(|m| !m.encrypted));
        assert!(member("127.0.0.1:2379").is_ok_and(|m| !m.encrypted));
        assert!(member("https://").is_err());
    }
}
