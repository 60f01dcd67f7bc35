//! `pontoon keyspace credentials`: issues a client certificate for one keyspace and its shards, and prints it in the form that a client needs.
//!
//! The certificate is self-signed and the keyspace pins it, so the command needs no CA key and works with any server CA. The private key
//! never leaves this process except in its output.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, ValueEnum};
use pontoon_common::{HostPort, UsageError, keyspace_name};
use pontoon_proto::v1::{
    AddCertificatesRequest, KeyspaceSettings, ListStoresRequest, NewKeyspace, StoreState, StoreSummary,
};
use pontoon_tls::Summary;
use pontoon_tls::issue::{Issued, pinned_by_all};
use serde::Serialize;

use crate::Global;
use crate::client::connect::ca_certificates;
use crate::connect::{Retry, ask};
use crate::keyspace::certificates::{self, Described, Row};
use crate::keyspace::shard::Shard;
use crate::output::note;
use crate::setup::init;
use crate::setup::key_files;

const CA: &str = "ca.pem";
const CERTIFICATE: &str = "client.pem";
const KEY: &str = "client.key";
/// The most endpoints that are printed. An API server has about 63 connections to each.
const ENDPOINTS_MAX: usize = 3;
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
    #[arg(long, value_name = "D", default_value = "365d", value_parser = init::lifetime)]
    valid_for: Duration,
    /// Print the endpoints as NAME.STORE.DOMAIN, as covered by `pontoon init --domain` [default: the stores' client addresses]
    #[arg(long, value_name = "DOMAIN", value_parser = init::domain)]
    domain: Option<String>,
    /// Print one endpoint that leads to all stores, such as a load balancer [default: NAME.DOMAIN and the stores' port]
    #[arg(long, value_name = "HOST:PORT", num_args = 0..=1, require_equals = true)]
    shared_endpoint: Option<Option<HostPort>>,
    /// Keep this Kubernetes resource in the keyspace NAME-RESOURCE: `events`, `leases` or GROUP/RESOURCE; repeatable. The certificate
    /// opens the existing shards in any case
    #[arg(long, value_name = "RESOURCE", value_delimiter = ',', value_parser = Shard::parse)]
    shard: Vec<Shard>,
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
    /// The value of `--etcd-servers-overrides`; absent without shards.
    #[serde(skip_serializing_if = "Option::is_none")]
    overrides: Option<String>,
    /// The directory of the files; absent for a Secret.
    dir: Option<PathBuf>,
    /// The credentials as text, in the form that `--print` selects.
    text: String,
}

impl CredentialsArgs {
    /// Returns the main keyspace, and then those of the shards.
    fn keyspaces(&self) -> Result<Vec<String>, UsageError> {
        let mut names = vec![self.name.clone()];
        for name in self.shard.iter().map(|shard| shard.keyspace(&self.name)) {
            keyspace_name(&name)
                .map_err(|error| UsageError::new(format!("--shard needs the keyspace {name}: {error}")))?;
            if names.contains(&name) {
                return Err(UsageError::new(format!(
                    "two shards need the keyspace {name}; leave one of them out"
                )));
            }
            names.push(name);
        }
        let problem = match (&self.shared_endpoint, &self.domain) {
            (Some(None), None) => {
                "--shared-endpoint needs its address, as --shared-endpoint=HOST:PORT, or --domain"
            }
            (None, None) if names.len() > 1 => {
                "--shard needs --domain, because only the host name tells the keyspaces of one certificate apart"
            }
            _ if names.len() > 1 && !self.has_shard_hosts() => {
                "with --shard, the host of --shared-endpoint must be NAME.DOMAIN, because its first label selects the keyspace"
            }
            (Some(Some(endpoint)), Some(domain))
                if !self.has_shard_hosts()
                    && endpoint.host().split_once('.').is_some_and(|(_, rest)| rest == domain) =>
            {
                "below --domain, the host of --shared-endpoint must be NAME.DOMAIN, because its first label selects the keyspace"
            }
            _ => return Ok(names),
        };
        Err(UsageError::new(problem))
    }

    /// Returns whether the endpoints have a host name for each shard.
    fn has_shard_hosts(&self) -> bool {
        match &self.shared_endpoint {
            Some(Some(endpoint)) => endpoint.host().starts_with(&format!("{}.", self.name)),
            _ => self.domain.is_some(),
        }
    }

    /// Returns the shards for `--etcd-servers-overrides`: those of `--shard`, and then the other ones in `existing`. Returns
    /// none if the value would be incomplete, because an API server would then no longer see the objects of a shard.
    fn overridden(&self, existing: &[String]) -> Result<Vec<Shard>, UsageError> {
        let mut shards = self.shard.clone();
        for name in
            existing.iter().filter(|name| self.shard.iter().all(|it| it.keyspace(&self.name) != **name))
        {
            let missing = match Shard::of_keyspace(name) {
                Some(shard) if self.has_shard_hosts() => {
                    shards.push(shard);
                    continue;
                }
                Some(_) => "--domain, or a --shared-endpoint whose host is NAME.DOMAIN",
                None => "its API group, as --shard GROUP/RESOURCE",
            };
            let why = format!("the override of the shard {name} needs {missing}");
            if matches!(self.print, OutputForm::Flags | OutputForm::Kubeadm) {
                return Err(UsageError::new(why));
            }
            note(&format!("the certificate opens all shards, but no overrides are printed: {why}"));
            return Ok(Vec::new());
        }
        Ok(shards)
    }

    /// Returns the URLs of the main keyspace or a shard. `holders` are the stores with its replicas, which forward no calls.
    fn endpoints(
        &self,
        keyspace: &str,
        stores: &[StoreSummary],
        holders: &[u64],
    ) -> Result<Vec<String>, UsageError> {
        let is_member = |store: &&StoreSummary| store.state() == StoreState::Member;
        let members = stores.iter().filter(is_member);
        let mut members: Vec<_> =
            members.filter_map(|store| Some((store, store.client.parse::<HostPort>().ok()?))).collect();
        match (&self.shared_endpoint, &self.domain) {
            (Some(Some(endpoint)), _) if keyspace == self.name => {
                return Ok(vec![format!("https://{endpoint}")]);
            }
            (Some(Some(endpoint)), _) => {
                return Ok(vec![format!(
                    "https://{}",
                    endpoint.to_string().replacen(&self.name, keyspace, 1)
                )]);
            }
            (Some(None), Some(domain)) => {
                let ports: BTreeSet<_> = members.iter().map(|(_, address)| address.port()).collect();
                let (Some(port), 1) = (ports.first(), ports.len()) else {
                    return Err(UsageError::new(
                        "the stores have different client ports; give the shared address, as --shared-endpoint=HOST:PORT",
                    ));
                };
                return Ok(vec![format!("https://{keyspace}.{domain}:{port}")]);
            }
            _ => {}
        }
        members.sort_by_key(|(store, _)| (!holders.contains(&store.store), &store.name));
        members.truncate(ENDPOINTS_MAX);
        members.sort_by_key(|(store, _)| &store.name);
        let url = |(store, address): &(&StoreSummary, HostPort)| match &self.domain {
            Some(domain) => format!("https://{keyspace}.{}.{domain}:{}", store.name, address.port()),
            None => format!("https://{address}"),
        };
        Ok(members.iter().map(url).collect())
    }
}

fn render(
    args: &CredentialsArgs,
    dir: &Path,
    (endpoints, overrides): (&[String], Option<&str>),
    ca: &str,
    issued: &Issued,
) -> String {
    let overrides = |line: fn(&str) -> String| overrides.map(line).unwrap_or_default();
    let paths = |dir: &Path| [CA, CERTIFICATE, KEY].map(|file| dir.join(file).display().to_string());
    let joined = endpoints.join(",");
    match args.print {
        OutputForm::Files => {
            let [ca, certificate, key] = paths(dir);
            let overrides = overrides(|value| format!("\noverrides  {value}"));
            format!(
                "endpoints  {joined}{overrides}\ncacert     {ca}\ncert       {certificate}\nkey        {key}"
            )
        }
        OutputForm::Flags => {
            let [ca, certificate, key] = paths(&args.install_dir);
            let overrides = overrides(|value| format!("\n--etcd-servers-overrides={value}"));
            format!(
                "--etcd-servers={joined}{overrides}\n--etcd-cafile={ca}\n--etcd-certfile={certificate}\n--etcd-keyfile={key}"
            )
        }
        OutputForm::Kubeadm => {
            // Format the paths as JSON strings, which are also valid quoted strings in YAML.
            let [ca, certificate, key] = paths(&args.install_dir).map(serde_json::Value::from);
            let list: String = endpoints.iter().map(|url| format!("      - {url}\n")).collect();
            let overrides = overrides(|value| {
                format!(
                    "\napiServer:\n  extraArgs:\n    - name: etcd-servers-overrides\n      value: \"{value}\""
                )
            });
            format!(
                "apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\netcd:\n  external:\n    endpoints:\n{list}    \
                 caFile: {ca}\n    certFile: {certificate}\n    keyFile: {key}{overrides}"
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
            let overrides = overrides(|value| format!("\n  overrides: \"{value}\""));
            format!(
                "apiVersion: v1\nkind: Secret\nmetadata:\n  name: {}-etcd-client\ntype: kubernetes.io/tls\nstringData:\n  \
                 endpoints: {joined}{overrides}{}",
                args.name,
                blocks.concat()
            )
        }
    }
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

/// Creates a keyspace if necessary, and describes it. A new keyspace becomes a shard of `parent`, if that is given.
async fn ensure_keyspace(
    name: &str,
    parent: Option<&str>,
    may_create: bool,
    global: &Global,
) -> anyhow::Result<Described> {
    let mut found = certificates::find(name, global).await?;
    if found.is_none() && may_create {
        let settings =
            parent.map(|parent| KeyspaceSettings { shard_of: parent.to_owned(), ..Default::default() });
        let definition =
            NewKeyspace { name: name.to_owned(), closed: true, settings, ..NewKeyspace::default() };
        super::definition::create(definition, global).await?;
        found = certificates::find(name, global).await?;
    }
    let Some(keyspace) = found else { bail!("there is no keyspace {name:?}; --create creates it") };
    if !keyspace.closed {
        note(&format!(
            "the keyspace {name} is open to other clients; `pontoon keyspace set {name} --closed` closes it"
        ));
    }
    Ok(keyspace)
}

/// Creates the missing keyspaces among `shards`, once the cluster has confirmed that the other ones are shards of the tenant.
async fn ensure_shards(args: &CredentialsArgs, shards: &[String], global: &Global) -> anyhow::Result<()> {
    let mut existing = Vec::new();
    for shard in shards {
        existing.extend(certificates::find(shard, global).await?.map(|_| shard.clone()));
    }
    let check = AddCertificatesRequest { name: args.name.clone(), shards: existing, ..Default::default() };
    let parent = certificates::add(check, global).await?.records_shards().then_some(args.name.as_str());
    for shard in shards {
        ensure_keyspace(shard, parent, args.create, global).await?;
    }
    Ok(())
}

/// Returns the value of `--etcd-servers-overrides`; `None` if there are no shards.
async fn overrides(
    args: &CredentialsArgs,
    shards: &[Shard],
    stores: &[StoreSummary],
    global: &Global,
) -> anyhow::Result<Option<String>> {
    let mut parts = Vec::new();
    for shard in shards {
        let name = shard.keyspace(&args.name);
        let holders = certificates::find(&name, global).await?.map(|found| found.stores).unwrap_or_default();
        parts.push(shard.as_override(&args.endpoints(&name, stores, &holders)?));
    }
    Ok((!parts.is_empty()).then(|| parts.join(",")))
}

/// Fails if the certificate that `--renew` replaces opens a keyspace that the new one would not.
async fn check_coverage(old: &Summary, keyspaces: &[String], global: &Global) -> anyhow::Result<()> {
    for name in old.keyspaces.iter().filter(|name| !keyspaces.contains(name)) {
        if certificates::find(name, global).await?.is_some() {
            bail!(UsageError::new(format!(
                "the old certificate also names {name}, which is not known as a shard of {}, so the new one would lock its clients \
                 out; see `pontoon status`, or give another --out-dir without --renew",
                keyspaces[0]
            )));
        }
    }
    Ok(())
}

/// Issues the certificate and prints the credentials.
pub(crate) async fn run(args: CredentialsArgs, global: &Global) -> anyhow::Result<()> {
    let name = &args.name;
    let dir = args.out_dir.clone().unwrap_or_else(|| format!("{name}-credentials").into());
    let mut keyspaces = args.keyspaces()?;
    let previous = previous(&args, &dir)?;
    let ca_file = global.cacert.as_ref().ok_or_else(|| {
        UsageError::new("the credentials include the CA of the stores' certificates; give it with --cacert")
    })?;
    let ca = ca_certificates(ca_file)?;
    let stores = ask(global, Retry::Always, async |client| client.list_stores(ListStoresRequest {}).await);
    let stores = stores.await?.stores;
    let main = ensure_keyspace(name, None, args.create, global).await?;
    let (claimed, overridden) = (keyspaces[1..].to_vec(), args.overridden(&main.shards)?);
    keyspaces.extend(main.shards.iter().filter(|shard| !claimed.contains(shard)).cloned());
    if let Some(old) = &previous {
        check_coverage(old, &keyspaces, global).await?;
    }
    if !claimed.is_empty() {
        ensure_shards(&args, &claimed, global).await?;
    }
    let endpoints = args.endpoints(name, &stores, &main.stores)?;
    let overrides = overrides(&args, &overridden, &stores, global).await?;

    let user =
        args.common_name.as_ref().or_else(|| previous.as_ref().map(|old| &old.common_name)).unwrap_or(name);
    let issued =
        pinned_by_all(user, &keyspaces.iter().map(String::as_str).collect::<Vec<_>>(), args.valid_for)?;
    let read = Summary::read_pem(issued.certificate.as_bytes()).context("cannot read the new certificate")?;
    let entry = certificates::entry(&read[0].0);
    let certificates = vec![entry.clone()];
    let request =
        AddCertificatesRequest { name: name.clone(), certificates, shards: claimed, from_backup: false };
    certificates::add(request, global).await?;

    let credentials = Credentials {
        certificate: Row::new(name, &entry),
        text: render(&args, &dir, (&endpoints, overrides.as_deref()), &ca, &issued),
        dir: (args.print != OutputForm::Secret).then_some(dir),
        endpoints,
        overrides,
    };
    let text = global.output.text(&credentials, |credentials| credentials.text.clone())?;
    // Unlike `print_text`, this counts a closed pipe as a failure.
    let print = || {
        let mut out = std::io::stdout();
        writeln!(out, "{text}").and_then(|()| out.flush()).context("cannot write to standard output")
    };
    let deliver = || match &credentials.dir {
        Some(dir) => [(CA, &ca), (KEY, &issued.key), (CERTIFICATE, &issued.certificate)]
            .into_iter()
            .try_for_each(|(file, pem)| key_files::write(&dir.join(file), pem)),
        None => print(),
    };
    let delivered = deliver();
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

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        args: CredentialsArgs,
    }

    /// Returns the endpoints of the last keyspace, in a cluster of five stores with replicas on n2, n4 and n5.
    fn endpoints(flags: &str) -> Result<String, String> {
        let words = ["credentials", "a"].into_iter().chain(flags.split_whitespace());
        let args = <Command as clap::Parser>::parse_from(words).args;
        let store = |store| StoreSummary {
            store,
            name: format!("n{store}"),
            client: format!("10.0.0.{store}:2379"),
            state: StoreState::Member.into(),
            ..StoreSummary::default()
        };
        let (stores, keyspaces) = ((1..=5).map(store).collect::<Vec<_>>(), args.keyspaces());
        let endpoints =
            keyspaces.and_then(|names| args.endpoints(&names[names.len() - 1], &stores, &[5, 2, 4]));
        endpoints.map(|urls| urls.join(",").replace("https://", "")).map_err(|error| error.to_string())
    }

    #[test]
    fn a_tenant_gets_one_shared_endpoint_or_those_of_its_replicas() {
        for (flags, expected) in [
            ("", "10.0.0.2:2379,10.0.0.4:2379,10.0.0.5:2379"),
            ("--domain d.e --shard leases", "a-leases.n2.d.e:2379,a-leases.n4.d.e:2379,a-leases.n5.d.e:2379"),
            ("--domain d.e --shared-endpoint", "a.d.e:2379"),
            ("--shared-endpoint=10.0.0.9:443", "10.0.0.9:443"),
            ("--shared-endpoint=a.a.e:443 --shard events", "a-events.a.e:443"),
        ] {
            assert_eq!(endpoints(flags).as_deref(), Ok(expected), "{flags}");
        }
        for (flags, hint) in [
            ("--shard events", "needs --domain"),
            ("--shared-endpoint", "needs its address"),
            ("--shared-endpoint=10.0.0.9:443 --shard events", "must be NAME.DOMAIN"),
            ("--domain d.e --shared-endpoint=etcd.d.e:443", "must be NAME.DOMAIN"),
            ("--domain d.e --shard events,/events", "two shards"),
        ] {
            assert!(endpoints(flags).is_err_and(|error| error.contains(hint)), "{flags}");
        }
    }

    #[test]
    fn the_overrides_name_all_shards_or_none() {
        let overridden = |flags: &str, existing: &[&str]| {
            let words = ["credentials", "a"].into_iter().chain(flags.split_whitespace());
            let existing: Vec<_> = existing.iter().map(|name| (*name).to_owned()).collect();
            <Command as clap::Parser>::parse_from(words).args.overridden(&existing).map(|it| it.len()).ok()
        };
        assert_eq!(overridden("--domain d.e --shard leases", &["a-events", "a-leases"]), Some(2));
        assert_eq!(overridden("--domain d.e --shard /pods", &["a-events", "a-pods"]), Some(2));
        assert_eq!(overridden("--domain d.e", &["a-events", "a-pods"]), Some(0));
        assert_eq!(overridden("--domain d.e --print flags", &["a-events", "a-pods"]), None);
        assert_eq!(overridden("--print kubeadm", &["a-events"]), None);
    }

    #[test]
    fn the_key_in_a_ca_file_is_not_passed_on() {
        let [old, new] = ["old", "new"].map(|name| Ca::create(name).expect("a CA"));
        let file = [&old.key, &old.certificate, &new.key, &new.certificate].map(String::as_str).concat();
        assert_eq!(Summary::only_certificates(file.as_bytes()), Some(old.certificate + &new.certificate));
    }
}
