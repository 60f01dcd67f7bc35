//! `pontoon keyspace certificates`: lists and revokes the client certificates of keyspaces, and adds their CAs.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Subcommand;
use pontoon_common::{UsageError, now_ms};
use pontoon_proto::v1::credentials_client::CredentialsClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{
    AddCertificatesRequest, AddCertificatesResponse, DescribeManyRequest, KeyspaceCertificate,
    RevokeCertificateRequest,
};
use pontoon_tls::Summary;
use serde::Serialize;
use tonic::{Response, Status};

use crate::Global;
use crate::access::operator::time;
use crate::connect::{Retry, StoreChannel, ask_any};
use crate::output::table;

/// The subcommands of `keyspace certificates`.
#[derive(Debug, Subcommand)]
pub(crate) enum CertificatesCommand {
    /// List the client certificates and CAs of one keyspace, or of all
    List {
        /// The keyspace
        name: Option<String>,
    },
    /// Revoke a client certificate or a CA, and close the connections that use it
    Revoke {
        /// The keyspace
        name: String,
        /// The id that `list` shows
        #[arg(required_unless_present = "pem")]
        id: Option<String>,
        /// Revoke the certificate in this file, which the keyspace's CA or the cluster's CA may have signed
        #[arg(long, value_name = "FILE", conflicts_with = "id")]
        pem: Option<PathBuf>,
    },
    /// Trust a CA for one keyspace: every client certificate that it signs is bound to that keyspace
    AddCa {
        /// The keyspace
        name: String,
        /// The CA's self-signed certificate (PEM)
        file: PathBuf,
    },
}

/// One certificate in a command's output.
#[derive(Serialize)]
pub(crate) struct Row {
    keyspace: String,
    pub(crate) id: String,
    kind: &'static str,
    common_name: String,
    pub(crate) expires: String,
    state: &'static str,
}

impl Row {
    pub(crate) fn new(keyspace: &str, certificate: &KeyspaceCertificate) -> Self {
        Self {
            keyspace: keyspace.to_owned(),
            id: id(certificate),
            kind: if certificate.is_ca { "ca" } else { "client" },
            common_name: certificate.common_name.clone(),
            expires: time(certificate.ends_ms),
            state: match certificate.revoked {
                true => "revoked",
                false if certificate.ends_ms <= now_ms() => "expired",
                false => "valid",
            },
        }
    }

    /// Returns this certificate's row in the output of `keyspace describe`.
    pub(crate) fn described(&self) -> (&'static str, String) {
        let Self { id, kind, common_name, expires, state, .. } = self;
        ("certificate", format!("{id} {kind} {common_name:?}, {state}, expires {expires}"))
    }
}

/// Returns a certificate's id: the first 16 hex digits of the SHA-256 of its public key.
fn id(certificate: &KeyspaceCertificate) -> String {
    let mut id = hex::encode(&certificate.key_sha256);
    id.truncate(16);
    id
}

/// Converts a parsed certificate to the record that a keyspace stores. A CA's DER is not included.
pub(crate) fn entry(summary: &Summary) -> KeyspaceCertificate {
    KeyspaceCertificate {
        key_sha256: summary.key.to_vec().into(),
        common_name: summary.common_name.clone(),
        begins_ms: summary.begins_ms,
        ends_ms: summary.ends_ms,
        is_ca: summary.is_ca,
        ..KeyspaceCertificate::default()
    }
}

/// Reads the certificates of a PEM file; there is at least one.
pub(crate) fn read(path: &Path) -> Result<Vec<(Summary, Vec<u8>)>, UsageError> {
    let file = path.display();
    let pem = std::fs::read(path).map_err(|error| UsageError::new(format!("cannot read {file}: {error}")))?;
    Summary::read_pem(&pem).ok_or_else(|| {
        UsageError::new(format!("{file} holds no valid certificate in PEM (BEGIN CERTIFICATE)"))
    })
}

/// A keyspace's name, whether it is closed (private), the stores of its replicas, its shards, and its certificates.
pub(crate) struct Described {
    name: String,
    pub(crate) closed: bool,
    pub(crate) stores: Vec<u64>,
    pub(crate) shards: Vec<String>,
    certificates: Vec<KeyspaceCertificate>,
}

/// Describes these keyspaces, or all if none is named.
async fn describe(channel: StoreChannel, names: &[&str]) -> Result<Response<Vec<Described>>, Status> {
    let request = DescribeManyRequest { names: names.iter().map(|name| (*name).to_owned()).collect() };
    let mut client = KeyspacesClient::new(channel).max_decoding_message_size(usize::MAX);
    let (mut pages, mut found) = (client.describe_many(request).await?.into_inner(), Vec::new());
    while let Some(page) = pages.message().await? {
        found.extend(page.keyspaces.into_iter().map(|one| {
            let keyspace = one.keyspace.unwrap_or_default();
            let (stores, shards) = (keyspace.replicas, keyspace.shards);
            Described {
                name: keyspace.name,
                closed: keyspace.closed,
                stores,
                shards,
                certificates: one.certificates,
            }
        }));
    }
    Ok(Response::new(found))
}

async fn describe_any(names: &[&str], global: &Global) -> anyhow::Result<Vec<Described>> {
    ask_any(global, Retry::Always, async |channel| describe(channel, names).await).await
}

/// Describes a keyspace; `None` if there is none of this name.
pub(crate) async fn find(name: &str, global: &Global) -> anyhow::Result<Option<Described>> {
    Ok(describe_any(&[name], global).await?.pop())
}

async fn existing(name: &str, global: &Global) -> anyhow::Result<Described> {
    let found = find(name, global).await?;
    found.with_context(|| format!("there is no keyspace {name:?}; `pontoon keyspace list` shows them"))
}

fn rows(keyspace: &Described) -> Vec<Row> {
    let mut rows: Vec<_> = keyspace.certificates.iter().map(|it| Row::new(&keyspace.name, it)).collect();
    rows.sort_by(|a, b| a.expires.cmp(&b.expires));
    rows
}

/// Returns the certificates of one keyspace.
pub(crate) async fn of(name: &str, global: &Global) -> anyhow::Result<Vec<Row>> {
    let found = ask_any(global, Retry::Always, async |channel| describe(channel, &[name]).await);
    Ok(found.await?.iter().flat_map(rows).collect())
}

/// Adds client certificates or CAs to those that a keyspace accepts.
pub(crate) async fn add(
    request: AddCertificatesRequest,
    global: &Global,
) -> anyhow::Result<AddCertificatesResponse> {
    let added = ask_any(global, Retry::Always, async |channel| {
        CredentialsClient::new(channel).add_certificates(request.clone()).await
    });
    added.await
}

/// Revokes a certificate.
pub(crate) async fn revoke(
    name: &str,
    certificate: &KeyspaceCertificate,
    global: &Global,
) -> anyhow::Result<()> {
    let request = RevokeCertificateRequest { name: name.to_owned(), certificate: Some(certificate.clone()) };
    let revoked = ask_any(global, Retry::Always, async |channel| {
        CredentialsClient::new(channel).revoke_certificate(request.clone()).await
    });
    revoked.await.map(drop)
}

/// Reads the certificate to revoke from a file, and checks that it belongs to `keyspace`. Revoking any other
/// certificate would have no effect, or would affect another tenant.
fn of_file(keyspace: &Described, path: &Path) -> anyhow::Result<KeyspaceCertificate> {
    let chain = read(path)?;
    let leaf = &chain[0].0;
    let cas = keyspace.certificates.iter().filter_map(|ca| Summary::read(&ca.ca_der));
    let subjects: Vec<_> = cas.flat_map(|ca| ca.subject_digests).collect();
    let is_signed =
        chain.iter().filter_map(|(it, _)| it.issuer_digests.first()).any(|it| subjects.contains(it));
    let is_listed = keyspace.certificates.iter().any(|listed| listed.key_sha256[..] == leaf.key);
    if !is_listed && !is_signed && !leaf.keyspaces.contains(&keyspace.name) {
        bail!(
            "{} is not bound to the keyspace {}, and no CA of that keyspace signed it; to withdraw an operator's certificate, run \
             `pontoon operator remove`",
            path.display(),
            keyspace.name
        );
    }
    if leaf.is_ca && !is_listed {
        bail!(
            "{} is an intermediate CA, and stores check only the leaf and the root for revocation; revoke the keyspace's CA \
             that signed it",
            path.display()
        );
    }
    // Keep the revocation until the signing CA expires, so that it also covers renewed certificates with the
    // same key.
    let issuers: Vec<_> = chain.iter().filter_map(|(it, _)| it.issuer_digests.first()).collect();
    let cas = keyspace.certificates.iter().filter_map(|ca| Summary::read(&ca.ca_der));
    let signers = cas.filter(|ca| ca.subject_digests.iter().any(|subject| issuers.contains(&subject)));
    let ends_ms = signers.map(|ca| ca.ends_ms).fold(leaf.ends_ms, u64::max);
    if ends_ms <= now_ms() {
        bail!(
            "{} has expired, so its revocation would not be kept; give the current certificate of that key",
            path.display()
        );
    }
    let names = leaf.keyspaces.iter().chain([&keyspace.name]).filter(|_| !leaf.is_ca);
    Ok(KeyspaceCertificate { ends_ms, bound_to: names.cloned().collect(), ..entry(leaf) })
}

/// Runs a subcommand.
pub(crate) async fn run(command: CertificatesCommand, global: &Global) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Listed {
        certificates: Vec<Row>,
    }
    match command {
        CertificatesCommand::List { name } => {
            let keyspaces = match name {
                Some(name) => vec![existing(&name, global).await?],
                None => describe_any(&[], global).await?,
            };
            global.output.print(
                &Listed { certificates: keyspaces.iter().flat_map(rows).collect() },
                |listed| {
                    let cells = |row: &Row| {
                        [&row.keyspace[..], &row.id, row.kind, &row.common_name, &row.expires, row.state]
                            .map(str::to_owned)
                    };
                    let header = ["keyspace", "id", "kind", "common name", "expires", "state"];
                    table(&header, listed.certificates.iter().map(cells))
                },
            )
        }
        CertificatesCommand::Revoke { name, id: given, pem } => {
            let keyspace = existing(&name, global).await?;
            let certificate = match (given, pem) {
                (Some(given), _) => {
                    let found = keyspace.certificates.iter().find(|it| id(it).eq_ignore_ascii_case(&given));
                    found.cloned().with_context(|| {
                        format!("{name} has no certificate {given:?}; `pontoon keyspace certificates list {name}` shows them")
                    })?
                }
                (None, pem) => of_file(&keyspace, &pem.unwrap_or_default())?,
            };
            let certificate =
                KeyspaceCertificate { revoked: true, ca_der: bytes::Bytes::new(), ..certificate };
            revoke(&name, &certificate, global).await?;
            let row = Row::new(&name, &certificate);
            global.output.print(&row, |row| format!("the certificate {} of {name} is revoked", row.id))
        }
        CertificatesCommand::AddCa { name, file } => {
            let Ok([(summary, der)]) = <[_; 1]>::try_from(read(&file)?) else {
                bail!(UsageError::new(format!(
                    "{} holds several certificates; give a file with only the CA's certificate",
                    file.display()
                )));
            };
            let ca = KeyspaceCertificate { is_ca: true, ca_der: der.into(), ..entry(&summary) };
            let row = Row::new(&name, &ca);
            add(AddCertificatesRequest { name, certificates: vec![ca], ..Default::default() }, global)
                .await?;
            global.output.print(&row, |row| {
                format!(
                    "{} accepts the certificates of the CA {} until {}",
                    row.keyspace, row.id, row.expires
                )
            })
        }
    }
}
