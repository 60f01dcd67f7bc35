//! Credentials, joins and the audit log. `docs/src/threat-model.md` says which threat each test covers.

use std::path::PathBuf;

use pontoon_harness::{Cli, Cluster, Open};
use pontoon_tls::testing::Authority;
use pontoon_tls::{Certificate, ClientTls};
use tonic::transport::{Channel, Endpoint};

mod access;
mod audit;
mod audit_log;
mod blame;
mod certificates;
mod defaults;
mod diagnosis;
mod inspect;
mod isolation;
mod joins;
mod kamaji;
mod open_calls;
mod openssl;
mod operators;
mod ordering;
mod policy;
mod renewal;
mod revocation;
mod rotation;
mod settings;
mod setup;
mod shards;
mod tenants;
mod tls;
mod whole_tenant;

/// A CA and a store certificate that it has signed, in their own directory.
struct Ca {
    authority: Authority,
    directory: tempfile::TempDir,
    file: PathBuf,
    store: Certificate,
}

impl Ca {
    fn new(name: &str) -> Self {
        let (authority, directory) = (Authority::new(name), tempfile::tempdir().expect("a directory"));
        let (file, store) =
            (authority.write(directory.path()), authority.issue(directory.path(), "store", &[]));
        Self { authority, directory, file, store }
    }

    fn issue(&self, name: &str, uris: &[&str]) -> Certificate {
        self.authority.issue(self.directory.path(), name, uris)
    }

    /// Returns the TLS flags of `pontoon serve` for one listener. `side` is their prefix: `tls` for clients,
    /// or `tls-peer` for peers.
    fn flags(&self, side: &str) -> [String; 3] {
        [("cert", &self.store.chain), ("key", &self.store.key), ("ca", &self.file)]
            .map(|(flag, file)| format!("--{side}-{flag}={}", file.display()))
    }

    fn cli(&self, endpoint: &str) -> Cli {
        let mut cli = Cli::at(endpoint);
        let files = [("cacert", &self.file), ("cert", &self.store.chain), ("key", &self.store.key)];
        cli.flags.extend(files.map(|(flag, file)| format!("--{flag}={}", file.display())));
        cli
    }

    fn channel(&self, port: u16, own: &Certificate) -> Channel {
        let tls = ClientTls::load(self.file.clone(), Some(own.clone())).expect("usable files");
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).expect("an address");
        pontoon_tls::lazy_channel(&endpoint, Some(tls))
    }
}

/// Starts one store with mutual TLS on both sides.
fn start_with_tls(clients: &Ca, peers: &Ca) -> Cluster {
    let mut cluster = Cluster::new_open(Open::OwnSecurity, 1, &["--tls-client-auth"]);
    cluster.extra_mut().extend(clients.flags("tls").into_iter().chain(peers.flags("tls-peer")));
    cluster.restart_all();
    cluster
}
