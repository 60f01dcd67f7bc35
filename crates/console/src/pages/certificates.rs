//! Issues and revokes the client certificates of a keyspace, as `pontoon keyspace credentials` does.
//!
//! The store generates the private key, sends it in one response and keeps no copy. The certificate is self-signed, and is valid only
//! after the admin API has pinned it to the keyspace, which needs the admin role.

use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use pontoon_proto::v1 as api;
use pontoon_tls::Summary;
use pontoon_tls::issue::{LIFETIME_MAX, pinned};
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::actions::{Done, check_confirmation};
use super::{ApiRequest, ApiResult, Json, Site, json_body};
use crate::error::ApiError;
use crate::rpc;

/// The longest common name that X.509 allows.
const COMMON_NAME_CHARS_MAX: usize = 64;
const DAY_SECONDS: u64 = 86_400;

/// A client certificate or a CA that a keyspace accepts or has revoked.
#[derive(Serialize)]
pub(super) struct Certificate {
    /// The first 16 hex digits of the public key's digest, as in `pontoon keyspace certificates list`.
    id: String,
    is_ca: bool,
    common_name: String,
    ends_ms: u64,
    revoked: bool,
}

impl From<&api::KeyspaceCertificate> for Certificate {
    fn from(certificate: &api::KeyspaceCertificate) -> Self {
        Self {
            id: hex::encode(certificate.key_sha256.get(..8).unwrap_or_default()),
            is_ca: certificate.is_ca,
            common_name: certificate.common_name.clone(),
            ends_ms: certificate.ends_ms,
            revoked: certificate.revoked,
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Issue {
    name: String,
    id: String,
    common_name: String,
    valid_days: u32,
}

/// A newly issued client credential. The certificates and the key are in PEM.
#[derive(Serialize)]
pub(super) struct Credentials {
    #[serde(flatten)]
    listed: Certificate,
    endpoints: Vec<String>,
    ca: String,
    certificate: String,
    key: String,
}

impl Site {
    /// Reads the CA file for each request, because it can be replaced while the store runs.
    async fn ca_certificates(&self) -> Result<String, Status> {
        let path = self.console.0.options.ca_file.as_ref().ok_or_else(|| {
            Status::failed_precondition(
                "this store does not use TLS; start the stores with --tls-cert and --tls-client-auth",
            )
        })?;
        let file = tokio::fs::read(path).await;
        let file =
            file.map_err(|error| Status::internal(format!("cannot read the file of --tls-ca: {error}")))?;
        Summary::only_certificates(&file)
            .ok_or_else(|| Status::internal("the file of --tls-ca has no valid certificate"))
    }
}

pub(super) async fn issue(State(site): State<Site>, req: ApiRequest, body: Bytes) -> ApiResult<Credentials> {
    site.check_changes_allowed(&req).await?;
    let Issue { name, id, common_name, valid_days } = json_body(&body)?;
    if !(1..=COMMON_NAME_CHARS_MAX).contains(&common_name.chars().count())
        || common_name.contains(char::is_control)
    {
        return Err(ApiError::bad(format!(
            "a common name has 1 to {COMMON_NAME_CHARS_MAX} characters and no control characters"
        )));
    }
    let lifetime = Duration::from_secs(u64::from(valid_days) * DAY_SECONDS);
    if lifetime.is_zero() || lifetime > LIFETIME_MAX {
        let days_max = LIFETIME_MAX.as_secs() / DAY_SECONDS;
        return Err(ApiError::bad(format!("a certificate is valid for 1 to {days_max} days")));
    }
    site.describe_same(&req.caller, &name, &id).await?;
    // Do everything that can fail before the certificate is added to the keyspace. Otherwise an error would
    // leave a certificate whose private key is lost.
    let ca = site.ca_certificates().await?;
    let mut stores = site.stores(&req.caller).await?;
    stores.retain(|store| store.state() == api::StoreState::Member && !store.client.is_empty());
    stores.sort_by(|a, b| a.name.cmp(&b.name));
    let issued =
        pinned(&common_name, &name, lifetime).map_err(|error| Status::internal(error.to_string()))?;
    let (summary, _) = Summary::read_pem(issued.certificate.as_bytes())
        .and_then(|mut chain| chain.pop())
        .ok_or_else(|| Status::internal("cannot parse the new certificate"))?;
    let entry = api::KeyspaceCertificate {
        key_sha256: summary.key.to_vec().into(),
        common_name: summary.common_name,
        begins_ms: summary.begins_ms,
        ends_ms: summary.ends_ms,
        ..api::KeyspaceCertificate::default()
    };
    let listed = Certificate::from(&entry);
    let request = api::AddCertificatesRequest { name, certificates: vec![entry], ..Default::default() };
    rpc::credentials(site.service()).add_certificates(req.caller.admin(request)).await?;
    Ok(Json(Credentials {
        listed,
        endpoints: stores.iter().map(|store| format!("https://{}", store.client)).collect(),
        ca,
        certificate: issued.certificate,
        key: issued.key,
    }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Revoke {
    name: String,
    /// The certificate's id.
    certificate: String,
    #[serde(default)]
    confirm: String,
}

pub(super) async fn revoke(State(site): State<Site>, req: ApiRequest, body: Bytes) -> ApiResult<Done> {
    site.check_changes_allowed(&req).await?;
    let Revoke { name, certificate: id, confirm } = json_body(&body)?;
    check_confirmation(&name, &confirm)?;
    let listed = site.describe(&req.caller, &name).await?.certificates;
    let Some(found) = listed.into_iter().find(|certificate| Certificate::from(certificate).id == id) else {
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!("the keyspace {name:?} has no certificate {id:?}"),
        ));
    };
    let certificate = Some(api::KeyspaceCertificate { ca_der: Bytes::new(), ..found });
    let request = req.caller.admin(api::RevokeCertificateRequest { name, certificate });
    rpc::credentials(site.service()).revoke_certificate(request).await?;
    Ok(Json(Done {}))
}

#[cfg(test)]
mod tests {
    use pontoon_tls::issue::Ca;

    use super::*;

    #[test]
    fn a_private_key_in_the_ca_file_is_not_sent() {
        let [old, new] = ["old", "new"].map(|name| Ca::create(name).expect("a CA"));
        let file = [&old.key, &old.certificate, &new.key, &new.certificate].map(String::as_str).concat();
        assert_eq!(Summary::only_certificates(file.as_bytes()), Some(old.certificate + &new.certificate));
    }
}
