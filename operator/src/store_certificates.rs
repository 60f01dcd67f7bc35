//! Creates the chart's CAs once, and issues and renews its certificates.
//!
//! Several pods may do so at once: a CA is only ever created, and each write replaces a certificate together with its key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::{ObjectMeta, Patch};
use pontoon_tls::Summary;
use pontoon_tls::issue::{BACKDATE, Ca, Issued};
use rcgen::{
    CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256,
};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;
use serde_json::json;

use crate::units;

/// One CA and its certificates.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Authority {
    /// The name of the CA's Secret.
    secret: String,
    /// Whether the user provides that Secret.
    is_given: bool,
    /// Further CAs for each `ca.crt`, in PEM.
    also_trusted: String,
    days: u32,
    /// The certificates, by the name of their Secret.
    certificates: BTreeMap<String, Wanted>,
}

#[derive(Clone, Debug, Deserialize)]
struct Wanted {
    name: String,
    dns: BTreeSet<String>,
}

pub fn authority(text: &str) -> Result<Authority, String> {
    serde_json::from_str(text).map_err(|error| error.to_string())
}

fn entry(secret: &Secret, key: &str) -> String {
    let bytes = secret.data.as_ref().and_then(|data| data.get(key));
    bytes.map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned()).unwrap_or_default()
}

fn summaries(pem: &str) -> Vec<Summary> {
    Summary::read_pem(pem.as_bytes()).into_iter().flatten().map(|(summary, _)| summary).collect()
}

fn tls_secret(name: &str, entries: &[(&str, &str)]) -> Secret {
    let data = entries.iter().map(|(key, text)| ((*key).to_owned(), ByteString(text.as_bytes().to_vec())));
    Secret {
        metadata: ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() },
        type_: Some("kubernetes.io/tls".to_owned()),
        data: Some(data.collect()),
        ..Secret::default()
    }
}

/// Reads a CA's key. ring reads only PKCS #8, but Helm and cert-manager write PKCS #1 or SEC 1, so those are wrapped.
fn signing_key(pem: &str) -> Option<KeyPair> {
    // The DER of the algorithm identifiers of RSA, P-256 and P-384 keys.
    const ALGORITHMS: [&[u8]; 3] = [
        b"\x30\x0d\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01\x05\x00",
        b"\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07",
        b"\x30\x10\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22",
    ];
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()?;
    let wrapped = ALGORITHMS.map(|algorithm| {
        yasna::construct_der(|writer| {
            writer.write_sequence(|fields| {
                fields.next().write_u8(0);
                fields.next().write_der(algorithm);
                fields.next().write_bytes(key.secret_der());
            });
        })
    });
    wrapped.iter().map(Vec::as_slice).chain([key.secret_der()]).find_map(|der| KeyPair::try_from(der).ok())
}

impl Wanted {
    /// Returns whether a certificate has the wanted names, CA and lifetime, and a third of that lifetime left.
    fn is_met_by(&self, leaf: &Summary, ca: &Summary, lifetime: Duration) -> bool {
        let actual = Duration::from_millis(leaf.ends_ms.saturating_sub(leaf.begins_ms));
        let left = (leaf.ends_ms / 1000).saturating_sub(units::now() as u64);
        leaf.common_name == self.name
            && leaf.hosts.iter().cloned().collect::<BTreeSet<_>>() == self.dns
            && leaf.issuer_digests.first().is_some_and(|issuer| ca.subject_digests.contains(issuer))
            && actual.abs_diff(lifetime) <= BACKDATE
            && left > lifetime.as_secs() / 3
    }

    fn issue(&self, ca: &Secret, lifetime: Duration) -> anyhow::Result<Issued> {
        let key = signing_key(&entry(ca, "tls.key"))
            .context("its tls.key is not an RSA, P-256, P-384 or Ed25519 key in PEM")?;
        let issuer = Issuer::from_ca_cert_pem(&entry(ca, "tls.crt"), key)?;
        let mut params = CertificateParams::new(Vec::from_iter(self.dns.iter().cloned()))?;
        params.distinguished_name.push(DnType::CommonName, &self.name);
        let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(units::now() as u64);
        (params.not_before, params.not_after) = (now - BACKDATE, now + lifetime);
        let ca_has_key_id =
            summaries(&entry(ca, "tls.crt")).first().is_some_and(|it| it.subject_digests.len() > 1);
        params.use_authority_key_identifier_extension = ca_has_key_id;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Ok(Issued { certificate: params.signed_by(&key, &issuer)?.pem(), key: key.serialize_pem() })
    }
}

impl Authority {
    /// Brings the Secrets up to date. Never issues from a CA that the existing certificates' holders do not trust yet.
    pub async fn reconcile(&self, kube: &kube::Client, namespace: &str) -> anyhow::Result<String> {
        let (api, name) = (Api::<Secret>::namespaced(kube.clone(), namespace), &self.secret);
        let mut leaves = Vec::new();
        for (secret, wanted) in &self.certificates {
            leaves.push((secret, wanted, api.get_opt(secret).await?));
        }
        let ca = match api.get_opt(name).await? {
            Some(ca) => ca,
            None => {
                ensure!(
                    !self.is_given,
                    "the CA's Secret {name} does not exist; create it with tls.crt and tls.key"
                );
                ensure!(
                    leaves.iter().all(|(_, _, existing)| existing.is_none()),
                    "the CA's Secret {name} is missing, and clients would not trust a new CA; restore the Secret"
                );
                let Issued { certificate, key } = Ca::create(name)?;
                api.create(
                    &Default::default(),
                    &tls_secret(name, &[("tls.crt", &certificate), ("tls.key", &key)]),
                )
                .await?
            }
        };
        let own = summaries(&entry(&ca, "tls.crt")).into_iter().next().filter(|own| own.is_ca);
        let own =
            own.with_context(|| format!("tls.crt of the Secret {name} is not a CA's certificate in PEM"))?;
        for (secret, _, existing) in &leaves {
            ensure!(
                existing
                    .as_ref()
                    .is_none_or(|it| summaries(&entry(it, "ca.crt")).iter().any(|ca| ca.key == own.key)),
                "ca.crt of the Secret {secret} lacks the CA of {name}; to change the CA, first add it to tls.alsoTrusted"
            );
        }
        let bundle = format!("{}\n{}", entry(&ca, "tls.crt").trim_end(), self.also_trusted);
        let lifetime = Duration::from_secs(u64::from(self.days) * 86_400);
        for (secret, wanted, existing) in leaves {
            let leaf = existing.as_ref().and_then(|it| summaries(&entry(it, "tls.crt")).into_iter().next());
            let mut entries = vec![("ca.crt", bundle.as_str())];
            let issued;
            if !leaf.is_some_and(|leaf| wanted.is_met_by(&leaf, &own, lifetime)) {
                issued = wanted
                    .issue(&ca, lifetime)
                    .with_context(|| format!("cannot sign with the CA of {name}"))?;
                entries.extend([("tls.crt", issued.certificate.as_str()), ("tls.key", issued.key.as_str())]);
            } else if existing.as_ref().is_some_and(|it| entry(it, "ca.crt") == bundle) {
                continue;
            }
            let new = tls_secret(secret, &entries);
            match existing {
                Some(_) => {
                    api.patch(secret, &Default::default(), &Patch::Merge(json!({ "data": new.data }))).await?
                }
                None => api.create(&Default::default(), &new).await?,
            };
            tracing::info!(secret, "wrote a certificate");
        }
        Ok(format!("the certificates of {name} are up to date"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_kept_until_its_names_its_ca_or_its_lifetime_change() {
        let (ca, other) = (Ca::create("ca").unwrap(), Ca::create("ca").unwrap());
        let secret = tls_secret("ca", &[("tls.crt", &ca.certificate), ("tls.key", &ca.key)]);
        let (wanted, day) =
            (Wanted { name: "store".into(), dns: ["*.db.svc".into()].into() }, Duration::from_secs(86_400));
        let read = |issued: &Issued| summaries(&issued.certificate).remove(0);
        let issued = wanted.issue(&secret, day).unwrap();
        assert_eq!(KeyPair::from_pem(&issued.key).unwrap().algorithm(), &PKCS_ECDSA_P256_SHA256);
        let mut leaf = read(&issued);
        assert!(wanted.is_met_by(&leaf, &read(&ca), day));
        assert!(
            !wanted.is_met_by(&leaf, &read(&other), day) && !wanted.is_met_by(&leaf, &read(&ca), 2 * day)
        );
        assert!(!Wanted { dns: BTreeSet::new(), ..wanted.clone() }.is_met_by(&leaf, &read(&ca), day));
        (leaf.begins_ms, leaf.ends_ms) = (leaf.begins_ms - 60_000_000, leaf.ends_ms - 60_000_000);
        assert!(!wanted.is_met_by(&leaf, &read(&ca), day), "two thirds of the lifetime have passed");
    }
}
