//! Issues, delivers and revokes a resource's certificates.
//!
//! A new certificate is recorded in the status, then added to the main keyspace and every shard, then written to the Secret. So a
//! Secret is usable as soon as it exists, and a certificate whose key was lost in a crash is known and gets revoked.
//!
//! A revocation covers a key in all keyspaces. So the controller revokes only keys that the status lists: never one that it merely
//! finds in the Secret, which the tenant can write, or in the keyspace, which may have inherited it from a backup.

use pontoon_client::proto::v1::KeyspaceCertificate;
use pontoon_tls::Summary;
use pontoon_tls::issue::{self, Ca, Issued};
use rcgen::{KeyPair, PublicKeyData as _};
use ring::digest::{SHA256, digest};
use serde_json::Value;

use crate::certificates::{Schedule, lifetime_of, renewal_time};
use crate::cluster::Described;
use crate::failure::{Failure, Result};
use crate::layout::{self, Contents};
use crate::objects::Owned;
use crate::pass::Pass;
use crate::resource::{Certificate, Layout};
use crate::units::{self};

/// The default common name of a client certificate. The user `root` exists in every keyspace that has
/// authentication enabled.
const COMMON_NAME_DEFAULT: &str = "root";

/// A certificate with its private key.
struct Held {
    issued: Issued,
    entry: KeyspaceCertificate,
}

impl Held {
    /// Reads the first certificate of `certificates`. `None` if it is malformed or `key` is not its key.
    fn parse(certificates: &str, key: String) -> Option<Self> {
        let (summary, der) = Summary::read_pem(certificates.as_bytes())?.into_iter().next()?;
        let unix = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        let certificate = pem::encode_config(&pem::Pem::new("CERTIFICATE", der.clone()), unix);
        let public_key = KeyPair::from_pem(&key).ok()?.subject_public_key_info();
        let entry = KeyspaceCertificate {
            key_sha256: summary.key.to_vec().into(),
            common_name: summary.common_name,
            begins_ms: summary.begins_ms,
            ends_ms: summary.ends_ms,
            is_ca: summary.is_ca,
            ca_der: if summary.is_ca { der.into() } else { Default::default() },
            ..KeyspaceCertificate::default()
        };
        (digest(&SHA256, &public_key).as_ref() == summary.key)
            .then_some(Self { issued: Issued { certificate, key }, entry })
    }

    fn id(&self) -> String {
        hex::encode(&self.entry.key_sha256)
    }
}

/// One certificate that the Secret must hold.
struct Wanted<'a> {
    keys: [&'static str; 2],
    common_name: &'a str,
    lifetime: std::time::Duration,
    is_ca: bool,
}

impl Wanted<'_> {
    /// The Secret's certificate, if the controller issued it, all keyspaces accept it, and it is not due for renewal.
    fn usable(&self, secret: &Value, recorded: &[Certificate], keyspaces: &[Described]) -> Option<Held> {
        let held = Held::parse(&layout::read(secret, self.keys[0])?, layout::read(secret, self.keys[1])?)?;
        let record = recorded.iter().find(|record| record.key_sha256 == held.id())?;
        let is_usable = keyspaces.iter().all(|described| described.certificates.contains(&held.entry))
            && (held.entry.is_ca, held.entry.common_name.as_str()) == (self.is_ca, self.common_name)
            && lifetime_of(record) == self.lifetime.as_secs() as i64
            && units::now() < renewal_time(record);
        is_usable.then_some(held)
    }

    fn issue(&self, keyspace: &str) -> Result<(Held, Certificate)> {
        let issued = if self.is_ca {
            Ca::create(self.common_name)
        } else {
            issue::pinned(self.common_name, keyspace, self.lifetime)
        };
        let Issued { certificate, key } = issued.map_err(Failure::internal)?;
        let held = Held::parse(&certificate, key)
            .ok_or_else(|| Failure::internal("cannot read a new certificate"))?;
        let expiry = (held.entry.ends_ms / 1000) as i64;
        let record = Certificate {
            key_sha256: held.id(),
            is_ca: self.is_ca,
            issued_time: units::time(expiry - self.lifetime.as_secs() as i64),
            expiry_time: units::time(expiry),
            delivered: false,
            replaced_time: None,
        };
        Ok((held, record))
    }
}

/// Revokes the certificates whose public key digests are in `keys`, and removes them from the resource's status.
pub async fn revoke(pass: &mut Pass<'_>, keyspaces: &[Described], keys: &[String]) -> Result<()> {
    for key in keys {
        // One revocation covers all keyspaces. If the main keyspace was deleted or replaced, only the shards list the key.
        let found = keyspaces.iter().find_map(|described| {
            let listed = described
                .certificates
                .iter()
                .find(|it| !it.revoked && hex::encode(&it.key_sha256) == *key)?;
            Some((&described.keyspace.name, listed))
        });
        if let Some((keyspace, listed)) = found {
            pass.cluster.revoke(keyspace, listed).await?;
            tracing::info!(keyspace, id = hex::encode(&listed.key_sha256[..8]), "revoked a certificate");
        }
    }
    pass.resource.status.certificates.retain(|record| !keys.contains(&record.key_sha256));
    Ok(())
}

/// Brings the Secrets up to date. Returns the time of the next renewal or revocation.
pub async fn reconcile(pass: &mut Pass<'_>, keyspaces: &[Described]) -> Result<i64> {
    let spec = pass.resource.spec.credentials.clone();
    let (schedule, keyspace) = (Schedule::new(&spec)?, pass.keyspace.clone());
    let names = layout::secret_names(&pass.resource);
    let mut secrets = Vec::new();
    for name in &names {
        let secret = Owned::secret(&pass.shared.kube, &pass.resource, name);
        secrets.push((secret.get().await?, secret));
    }

    let common_name = spec.common_name.as_deref().unwrap_or(COMMON_NAME_DEFAULT);
    let mut wanted = vec![Wanted {
        keys: layout::client_keys(spec.layout),
        common_name,
        lifetime: schedule.lifetime,
        is_ca: false,
    }];
    if spec.layout == Layout::Kamaji {
        wanted.push(Wanted {
            keys: layout::CA_KEYS,
            common_name: &keyspace,
            lifetime: issue::LIFETIME_MAX,
            is_ca: true,
        });
    }
    let secret = secrets[0].0.as_ref().unwrap_or(&Value::Null);

    // Revoke undelivered certificates before issuing new ones. Otherwise each failed write of the Secret
    // would leave one more behind.
    let in_secret =
        |keys: [&str; 2]| Held::parse(&layout::read(secret, keys[0])?, layout::read(secret, keys[1])?);
    let in_secret: Vec<_> =
        wanted.iter().filter_map(|one| in_secret(one.keys)).map(|held| held.id()).collect();
    let mut lost = Vec::new();
    for record in &mut pass.resource.status.certificates {
        record.delivered |= in_secret.contains(&record.key_sha256);
        lost.extend((!record.delivered).then(|| record.key_sha256.clone()));
    }
    revoke(pass, keyspaces, &lost).await?;

    let (mut held, mut new) = (Vec::new(), Vec::new());
    for one in &wanted {
        let records = &mut pass.resource.status.certificates;
        held.push(match one.usable(secret, records, keyspaces) {
            Some(usable) => usable,
            None => {
                let (issued, record) = one.issue(&keyspace)?;
                records.push(record);
                new.push(issued.entry.clone());
                issued
            }
        });
    }
    if !new.is_empty() {
        pass.save_status().await?;
        for name in keyspaces.iter().map(|described| &described.keyspace.name) {
            pass.cluster.add_certificates(name, new.clone(), *name != keyspace).await?;
        }
        tracing::info!(keyspace, "issued credentials");
    }

    let (address, store_ca) = (pass.address(&keyspace), pass.cluster.ca());
    let contents = Contents {
        address: &address,
        shards: &pass.resource.status.shards,
        store_ca: &store_ca,
        client: &held[0].issued,
        ca: held.get(1).map(|ca| &ca.issued),
    };
    // Write the Secret with the client's private key last, so that its existence implies that the other Secrets exist.
    for ((existing, secret), wanted) in secrets.iter().zip(layout::secrets(&pass.resource, &contents)).rev() {
        secret.write(existing.as_ref(), wanted).await?;
    }
    pass.resource.status.secret_name = names.into_iter().next();

    let current: Vec<_> = held.iter().map(Held::id).collect();
    let due = schedule.settle(&mut pass.resource.status.certificates, &current, units::now());
    revoke(pass, keyspaces, &due).await?;
    Ok(pass
        .resource
        .status
        .certificates
        .iter()
        .map(|record| schedule.next_event(record))
        .min()
        .unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use k8s_openapi::ByteString;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_recorded_and_accepted_pair_is_kept() {
        let lifetime = Duration::from_secs(3600);
        let wanted = Wanted { keys: ["crt", "key"], common_name: "root", lifetime, is_ca: false };
        let ((held, record), (other, _)) = (wanted.issue("a").unwrap(), wanted.issue("a").unwrap());
        let secret = |key: &str| {
            let [certificate, key] =
                [held.issued.certificate.as_str(), key].map(|text| ByteString(text.into()));
            json!({ "data": { "crt": certificate, "key": key } })
        };
        let mut described =
            [(); 2].map(|()| Described { certificates: vec![held.entry.clone()], ..Described::default() });
        let (good, records) = (secret(&held.issued.key), [record]);
        assert!(wanted.usable(&good, &records, &described).is_some());
        assert!(wanted.usable(&good, &[], &described).is_none());
        assert!(wanted.usable(&secret(&other.issued.key), &records, &described).is_none());
        assert!(Wanted { lifetime: lifetime * 2, ..wanted }.usable(&good, &records, &described).is_none());
        assert!(Wanted { common_name: "other", ..wanted }.usable(&good, &records, &described).is_none());
        described[1].certificates.clear();
        assert!(wanted.usable(&good, &records, &described).is_none(), "a shard lacks the certificate");
        assert!(wanted.usable(&good, &records, &described[..1]).is_some());
        described[0].certificates[0].revoked = true;
        assert!(wanted.usable(&good, &records, &described[..1]).is_none());
    }
}
