//! `pontoon.v1.Credentials`: the client certificates and CAs of keyspaces, and join tokens.

use pontoon_gateway::Caller;
use pontoon_proto::v1 as api;
use pontoon_proto::v1::credentials_server::Credentials;
use pontoon_registry::meta_command::{AddToken, Change};
use pontoon_registry::{
    CertificateRecord, ClusterVersion, GroupKind, KEYSPACE_CERTIFICATES_MAX, PutCertificates,
};
use pontoon_tls::Summary;
use tonic::{Request, Response, Status};

use super::{AdminService, operators};

/// The size limit of a CA certificate. One with an RSA key of 4096 bits takes about 1.5 KiB.
const CA_BYTES_MAX: usize = 8 << 10;

impl AdminService {
    /// Validates certificates before they are proposed: the registry does not parse X.509.
    pub(super) fn certificate_records(
        &self,
        certificates: &[api::KeyspaceCertificate],
    ) -> Result<Vec<CertificateRecord>, Status> {
        if certificates.len() > KEYSPACE_CERTIFICATES_MAX {
            return Err(Status::invalid_argument(format!(
                "a keyspace lists at most {KEYSPACE_CERTIFICATES_MAX} certificates"
            )));
        }
        certificates.iter().map(|certificate| self.certificate_record(certificate.clone())).collect()
    }

    fn certificate_record(&self, certificate: api::KeyspaceCertificate) -> Result<CertificateRecord, Status> {
        if !certificate.is_ca || certificate.revoked {
            let certificate = api::KeyspaceCertificate { ca_der: bytes::Bytes::new(), ..certificate };
            return Ok(CertificateRecord { certificate, ..CertificateRecord::default() });
        }
        let der = &certificate.ca_der;
        let ca = Summary::read(der).filter(|ca| ca.is_ca && der.len() <= CA_BYTES_MAX).ok_or_else(|| {
            Status::invalid_argument(
                "this is not the certificate of a CA (basicConstraints CA:TRUE, at most 8 KiB)",
            )
        })?;
        // Reject an intermediate CA, and the cluster's own CA. In both cases the cluster's CA could validate
        // the certificates that this CA signs, and they would then not be bound to the keyspace.
        if !ca.is_root {
            return Err(Status::invalid_argument(
                "this is an intermediate CA; a keyspace's CA must be self-signed, so that trust in it depends on no other CA",
            ));
        }
        if self.exposure.is_cluster_ca(der) {
            return Err(Status::invalid_argument(
                "this CA is the cluster's own (--tls-ca or --tls-peer-ca); create a CA for this keyspace alone",
            ));
        }
        Ok(CertificateRecord {
            group: 0,
            issuer_digests: ca.subject_digests.iter().map(|digest| digest.to_vec()).collect(),
            certificate: api::KeyspaceCertificate {
                key_sha256: ca.key.to_vec().into(),
                common_name: ca.common_name,
                begins_ms: ca.begins_ms,
                ends_ms: ca.ends_ms,
                ..certificate
            },
        })
    }

    /// Returns whether a keyspace lists all these certificates, and has revoked those that are revoked.
    pub(super) fn has_certificates(&self, group: u64, wanted: &[api::KeyspaceCertificate]) -> bool {
        let listed = self.registry().credentials.of_group(group);
        let is_listed = |CertificateRecord { certificate: wanted, .. }: &CertificateRecord| {
            listed.iter().any(|it| it.key_sha256 == wanted.key_sha256 && (it.revoked || !wanted.revoked))
        };
        self.certificate_records(wanted).is_ok_and(|records| records.iter().all(is_listed))
    }

    pub(super) async fn put_certificates(
        &self,
        group: u64,
        records: Vec<CertificateRecord>,
        from_backup: bool,
    ) -> Result<(), Status> {
        if records.is_empty() {
            return Ok(());
        }
        self.change_operators(Change::PutCertificates(self.put_command(group, records, from_backup))).await
    }

    fn put_command(&self, group: u64, records: Vec<CertificateRecord>, from_backup: bool) -> PutCertificates {
        // The registry drops the certificates and revocations that have expired by this time.
        PutCertificates {
            group,
            records,
            from_backup,
            at_ms: self.store.node.time_reached_ms(&self.registry()),
        }
    }
}

#[tonic::async_trait]
impl Credentials for AdminService {
    async fn add_certificates(
        &self,
        request: Request<api::AddCertificatesRequest>,
    ) -> Result<Response<api::AddCertificatesResponse>, Status> {
        let (_, caller, api::AddCertificatesRequest { name, certificates, from_backup, shards }) =
            request.into_parts();
        let keyspace = self.group_of(&caller, GroupKind::Kv, &name).await?;
        let records = self.certificate_records(&certificates)?;
        if !from_backup && !self.sees_certificates {
            return Err(Status::failed_precondition(
                "this store does not request client certificates; start the stores with --tls-client-auth",
            ));
        }
        if !from_backup && records.iter().any(|record| record.certificate.ends_ms <= self.time_ms()) {
            return Err(Status::invalid_argument(
                "the certificate has expired; renew it, or check the clocks",
            ));
        }
        if from_backup && !shards.is_empty() {
            return Err(Status::invalid_argument("`from_backup` excludes `shards`"));
        }
        let mut claimed = Vec::new();
        for shard in &shards {
            claimed.push(self.group_of(&caller, GroupKind::Kv, shard).await?);
        }
        let put = self.put_command(keyspace.group, records, from_backup);
        let batch = if from_backup && !put.records.is_empty() {
            Some(self.restoration(&keyspace, put).await?)
        } else {
            self.certification(&keyspace, &claimed, put).await?
        };
        if let Some(batch) = batch {
            operators::access_result(self.change_all(batch).await?)?;
        }
        let records_shards = Some(self.registry().version() >= ClusterVersion::OLDEST);
        Ok(Response::new(api::AddCertificatesResponse { records_shards }))
    }

    async fn revoke_certificate(
        &self,
        request: Request<api::RevokeCertificateRequest>,
    ) -> Result<Response<api::RevokeCertificateResponse>, Status> {
        let group = self.group_of(request.extensions(), GroupKind::Kv, &request.get_ref().name).await?.group;
        let api::RevokeCertificateRequest { name, certificate } = request.into_inner();
        let mut certificate =
            certificate.ok_or_else(|| Status::invalid_argument("the request has no certificate"))?;
        // Only the caller knows the names in a certificate that the keyspace does not list.
        let listed = self.registry().credentials.of_group(group);
        if !certificate.is_ca
            && listed.iter().any(|it| it.key_sha256 == certificate.key_sha256 && !it.revoked)
        {
            certificate.bound_to.push(name);
        }
        let records =
            self.certificate_records(&[api::KeyspaceCertificate { revoked: true, ..certificate }])?;
        self.put_certificates(group, records, false).await?;
        Ok(Response::new(api::RevokeCertificateResponse {}))
    }

    async fn add_join_token(
        &self,
        request: Request<api::AddJoinTokenRequest>,
    ) -> Result<Response<api::AddJoinTokenResponse>, Status> {
        let operator = request.extensions().get::<Caller>().map(|it| it.name.to_string()).unwrap_or_default();
        let api::NewToken { id, sha256, ends_ms } =
            request.into_inner().token.ok_or_else(|| Status::invalid_argument("the request has no token"))?;
        let token = AddToken { operator, id, sha256: sha256.into(), ends_ms, at_ms: self.time_ms() };
        self.change_operators(Change::AddJoinToken(token)).await?;
        Ok(Response::new(api::AddJoinTokenResponse {}))
    }
}
