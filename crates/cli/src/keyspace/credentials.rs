//! `pontoon keyspace credentials`: issues a client certificate for one keyspace, and prints it in the form that a client needs.
//!
//! The certificate is self-signed and the keyspace pins it, so the command needs no CA key and works with any server CA. The private key
//! never leaves this process except in its output.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, ValueEnum};
use pontoon_cluster::{HostPort, UsageError, keyspace_name};
use pontoon_proto::v1::{AddCertificatesRequest, ListStoresRequest, NewKeyspace, StoreState, StoreSummary};
use pontoon_tls::Summary;
use pontoon_tls::issue::{Issued, pinned};
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask};
use crate::keyspace::certificates::{self, Row};
use crate::output::note;
use crate::setup::init;
use crate::setup::key_files;

const CA: &str = "ca.pem";
const CERTIFICATE: &str = "client.pem";
const KEY: &str = "client.key";
/// The longest common name that X.509 allows.
const COMMON_NAME_CHARS_MAX: usize = 64;

/// The form of the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OutputForm {
    /// The files' paths and the endpoints
    Files,
    /// A kubeadm configuration with its etcd.external section
    Kubeadm,
    /// The --etcd-* flags of kube-apiserver
    Flags,
    /// A Kubernetes Secret of the type kubernetes.io/tls; no files are written
    Secret,
}

/// Arguments of `keyspace credentials`.
#[derive(Args, Debug)]
pub(crate) struct CredentialsArgs {
    /// The keyspace
    #[arg(value_parser = keyspace_name)]
    name: String,
    /// The form of the output
    #[arg(long, value_name = "FORM", value_enum, default_value = "files")]
    print: OutputForm,
    /// Create the keyspace, closed, if it does not exist
    #[arg(long)]
    create: bool,
    /// Write ca.pem, client.pem and client.key to this directory [default: NAME-credentials]
    #[arg(long, value_name = "DIR")]
    out_dir: Option<PathBuf>,
    /// Replace the files in --out-dir and keep their common name; the old certificate stays valid until it expires or is revoked
    #[arg(long)]
    renew: bool,
    /// The certificate's common name, which is the user if the keyspace has users [default: NAME]
    #[arg(long, value_name = "USER", value_parser = common_name)]
    common_name: Option<String>,
    /// The certificate's lifetime
    #[arg(long, alias = "expires-in", value_name = "D", default_value = "365d", value_parser = init::lifetime)]
    valid_for: Duration,
    /// Print the endpoints as NAME.STORE.DOMAIN, as covered by `pontoon init --domain` [default: the stores' client addresses]
    #[arg(long, value_name = "DOMAIN", value_parser = init::domain)]
    domain: Option<String>,
    /// The files' directory on the API server's machine, for `--print kubeadm` and `--print flags`
    #[arg(long, value_name = "DIR", default_value = "/etc/kubernetes/pki/pontoon")]
    install_dir: PathBuf,
}

fn common_name(text: &str) -> Result<String, String> {
    if (1..=COMMON_NAME_CHARS_MAX).contains(&text.chars().count()) && !text.chars().any(char::is_control) {
        return Ok(text.to_owned());
    }
    Err(format!("a common name has 1 to {COMMON_NAME_CHARS_MAX} characters and no control characters"))
}

/// The result, as `--output json` prints it.
#[derive(Serialize)]
struct Credentials {
    #[serde(flatten)]
    certificate: Row,
    endpoints: Vec<String>,
    /// The directory of the files; absent for a Secret.
    dir: Option<PathBuf>,
    /// The credentials as text, in the form that `--print` selects.
    text: String,
}

/// Returns the client URLs of the stores that are full members, excluding those that are joining or leaving.
fn endpoints(stores: &[StoreSummary], args: &CredentialsArgs) -> Vec<String> {
    let url = |store: &StoreSummary| {
        let address: HostPort = store.client.parse().ok()?;
        Some(match &args.domain {
            Some(domain) => format!("https://{}.{}.{domain}:{}", args.name, store.name, address.port()),
            None => format!("https://{address}"),
        })
    };
    let mut members: Vec<_> = stores.iter().filter(|store| store.state() == StoreState::Member).collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members.into_iter().filter_map(url).collect()
}

fn render(args: &CredentialsArgs, dir: &Path, endpoints: &[String], ca: &str, issued: &Issued) -> String {
    let paths = |dir: &Path| [CA, CERTIFICATE, KEY].map(|file| dir.join(file).display().to_string());
    let joined = endpoints.join(",");
    match args.print {
        OutputForm::Files => {
            let [ca, certificate, key] = paths(dir);
            format!("endpoints  {joined}\ncacert     {ca}\ncert       {certificate}\nkey        {key}")
        }
        OutputForm::Flags => {
            let [ca, certificate, key] = paths(&args.install_dir);
            format!(
                "--etcd-servers={joined}\n--etcd-cafile={ca}\n--etcd-certfile={certificate}\n--etcd-keyfile={key}"
            )
        }
        OutputForm::Kubeadm => {
            // Format the paths as JSON strings, which are also valid quoted strings in YAML.
            let [ca, certificate, key] = paths(&args.install_dir).map(serde_json::Value::from);
            let list: String = endpoints.iter().map(|url| format!("      - {url}\n")).collect();
            format!(
                "apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\netcd:\n  external:\n    endpoints:\n{list}    \
                 caFile: {ca}\n    certFile: {certificate}\n    keyFile: {key}"
            )
        }
        OutputForm::Secret => {
            let block = |(field, pem): (&str, &str)| {
                format!(
                    "\n  {field}: |{}",
                    pem.trim().lines().map(|line| format!("\n    {line}")).collect::<String>()
                )
            };
            let blocks = [("ca.crt", ca), ("tls.crt", &issued.certificate[..]), ("tls.key", &issued.key[..])]
                .map(block);
            format!(
                "apiVersion: v1\nkind: Secret\nmetadata:\n  name: {}-etcd-client\ntype: kubernetes.io/tls\nstringData:\n  \
                 endpoints: {joined}{}",
                args.name,
                blocks.concat()
            )
        }
    }
}

/// Strips everything but certificates from a PEM file. A CA file may also hold the CA's private key, which
/// tenants must not get.
fn only_certificates(pem: &str) -> String {
    const END: &str = "-----END CERTIFICATE-----";
    let blocks = pem.split("-----BEGIN CERTIFICATE-----").skip(1).filter_map(|rest| rest.split_once(END));
    blocks.map(|(base64, _)| format!("-----BEGIN CERTIFICATE-----{base64}{END}\n")).collect()
}

/// Checks the output directory against the flags, and returns the certificate in it that `--renew` replaces.
fn previous(args: &CredentialsArgs, dir: &Path) -> Result<Option<Summary>, UsageError> {
    let file = dir.join(CERTIFICATE);
    if args.print == OutputForm::Secret && !args.renew {
        return Ok(None);
    }
    if args.print == OutputForm::Secret {
        return Err(UsageError::new(
            "--renew replaces files; to renew a Secret, print a new one without --renew",
        ));
    }
    if !args.renew {
        return match [CA, CERTIFICATE, KEY].iter().find(|name| dir.join(name).exists()) {
            Some(name) => Err(UsageError::new(format!(
                "{} exists; give --renew to replace it, or another --out-dir",
                dir.join(name).display()
            ))),
            None => Ok(None),
        };
    }
    let (old, _) = certificates::read(&file)?.swap_remove(0);
    if !old.keyspaces.contains(&args.name) {
        return Err(UsageError::new(format!(
            "{} is not a certificate of the keyspace {}; give that keyspace's --out-dir",
            file.display(),
            args.name
        )));
    }
    Ok(Some(old))
}

async fn ensure_keyspace(args: &CredentialsArgs, global: &Global) -> anyhow::Result<()> {
    let name = &args.name;
    match certificates::find(name, global).await? {
        Some(keyspace) if keyspace.closed => {}
        Some(_) => note(&format!(
            "the keyspace {name} is open to other clients; `pontoon keyspace close {name}` closes it"
        )),
        None if args.create => {
            let definition = NewKeyspace { name: name.clone(), closed: true, ..NewKeyspace::default() };
            super::definition::create(definition, global).await?;
        }
        None => bail!("there is no keyspace {name:?}; --create creates it"),
    }
    Ok(())
}

/// Issues the certificate and prints the credentials.
pub(crate) async fn run(args: CredentialsArgs, global: &Global) -> anyhow::Result<()> {
    let name = &args.name;
    let dir = args.out_dir.clone().unwrap_or_else(|| format!("{name}-credentials").into());
    let previous = previous(&args, &dir)?;
    let ca_file = global.cacert.as_ref().ok_or_else(|| {
        UsageError::new("the credentials include the CA of the stores' certificates; give it with --cacert")
    })?;
    let ca =
        std::fs::read_to_string(ca_file).with_context(|| format!("cannot read {}", ca_file.display()))?;
    let ca = only_certificates(&ca);
    ensure_keyspace(&args, global).await?;
    let stores = ask(global, Retry::Always, async |client| client.list_stores(ListStoresRequest {}).await);
    let endpoints = endpoints(&stores.await?.stores, &args);

    let user =
        args.common_name.as_ref().or_else(|| previous.as_ref().map(|old| &old.common_name)).unwrap_or(name);
    let issued = pinned(user, name, args.valid_for)?;
    let read = Summary::read_pem(issued.certificate.as_bytes()).context("cannot read the new certificate")?;
    let entry = certificates::entry(&read[0].0);
    let request =
        AddCertificatesRequest { name: name.clone(), certificates: vec![entry.clone()], from_backup: false };
    certificates::add(request, global).await?;

    let credentials = Credentials {
        certificate: Row::new(name, &entry),
        text: render(&args, &dir, &endpoints, &ca, &issued),
        dir: (args.print != OutputForm::Secret).then_some(dir),
        endpoints,
    };
    let text = global.output.text(&credentials, |credentials| credentials.text.clone())?;
    // Unlike `print_text`, this counts a closed pipe as a failure.
    let print = || {
        let mut out = std::io::stdout();
        writeln!(out, "{text}").and_then(|()| out.flush()).context("cannot write to standard output")
    };
    let delivered = match &credentials.dir {
        Some(dir) => [(CA, &ca), (KEY, &issued.key), (CERTIFICATE, &issued.certificate)]
            .into_iter()
            .try_for_each(|(file, pem)| key_files::write(&dir.join(file), pem)),
        None => print(),
    };
    let Row { id, expires, .. } = &credentials.certificate;
    if let Err(error) = delivered {
        // The private key was not delivered, so revoke the certificate. It would be unusable, and cause
        // expiry warnings later.
        return Err(match certificates::revoke(name, &entry, global).await {
            Ok(()) => error.context("the new certificate was revoked"),
            Err(_) => error.context(format!("revoke the new certificate {id}, whose key is lost")),
        });
    }
    let location =
        credentials.dir.as_ref().map(|dir| format!(" is in {} and", dir.display())).unwrap_or_default();
    note(&format!("the certificate {id}{location} expires at {expires}"));
    if let Some(old) = previous {
        let old = Row::new(name, &certificates::entry(&old)).id;
        note(&format!(
            "once the clients have the new files, run `pontoon keyspace certificates revoke {name} {old}`"
        ));
    }
    if credentials.dir.is_some() { print() } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use pontoon_tls::issue::Ca;

    use super::*;

    #[test]
    fn the_key_in_a_ca_file_is_not_passed_on() {
        let [old, new] = ["old", "new"].map(|name| Ca::create(name).expect("a CA"));
        let file = [&old.key, &old.certificate, &new.key, &new.certificate].map(String::as_str).concat();
        assert_eq!(only_certificates(&file), old.certificate + &new.certificate);
    }
}
