//! Calls to Pontoon. All of them are idempotent.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::stream;
use pontoon_client::proto::etcdserverpb::auth_client::AuthClient;
use pontoon_client::proto::v1::admin_client::AdminClient;
use pontoon_client::proto::v1::credentials_client::CredentialsClient;
use pontoon_client::proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_client::proto::v1::placement_client::PlacementClient;
use pontoon_client::proto::v1::restore_client::RestoreClient;
use pontoon_client::proto::v1::store_maintenance_client::StoreMaintenanceClient;
use pontoon_client::proto::{authpb, etcdserverpb as etcd, v1 as api};
use pontoon_client::{Admin, CallError, Client};
use tonic::transport::{Certificate, ClientTlsConfig, Identity};
use tonic::{Code, Response};

use crate::config::Connection;
use crate::failure::{Failure, Reason, Result};

pub const TLS_FILES: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout of calls that only feed the status.
const STATISTICS_TIMEOUT: Duration = Duration::from_secs(3);
/// One health report serves all resources for this long, because each report queries every store.
const HEALTH_TTL: Duration = Duration::from_secs(2);

/// Makes one unary call through a generated client.
macro_rules! call {
    ($handle:expr, $client:ident . $method:ident, $request:expr) => {
        $handle
            .call_idempotent($request, |channel, request| async move {
                $client::new(channel).$method(request).await
            })
            .await
    };
}

/// Provides the connection to the Pontoon cluster, and replaces it when the controller's certificate files change.
pub struct Connector {
    connection: Connection,
    current: Mutex<Option<Arc<Cluster>>>,
}

impl Connector {
    pub fn new(connection: Connection) -> Self {
        Self { connection, current: Mutex::default() }
    }

    pub fn get(&self) -> Result<Arc<Cluster>> {
        let [ca, certificate, key] = TLS_FILES.map(|file| {
            let path = self.connection.tls_dir.join(file);
            std::fs::read_to_string(&path)
                .map_err(|error| Failure::internal(format!("cannot read {}: {error}", path.display())))
        });
        let files = [ca?, certificate?, key?];
        let mut current = self.current.lock().expect("not poisoned");
        if let Some(cluster) = current.as_ref().filter(|cluster| cluster.files == files) {
            return Ok(Arc::clone(cluster));
        }
        let (host, port) = &self.connection.endpoint;
        let client = connect(host, *port, &files)?;
        let (stores, health) = Default::default();
        let cluster = Cluster { admin: client.admin(), client, port: *port, files, stores, health };
        Ok(Arc::clone(current.insert(Arc::new(cluster))))
    }
}

fn connect(host: &str, port: u16, [ca, certificate, key]: &[String; 3]) -> Result<Client> {
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca));
    let mut config = pontoon_client::Config::new([format!("https://{host}:{port}")]);
    config.tls = Some(tls.identity(Identity::from_pem(certificate, key)));
    config.call_timeout = CALL_TIMEOUT;
    Client::new(config).map_err(Failure::internal)
}

pub struct Cluster {
    client: Client,
    admin: Admin,
    port: u16,
    /// The contents of the CA, certificate and key files ([`TLS_FILES`]) that this connection uses.
    files: [String; 3],
    /// Admin API connections to individual stores, by store id.
    stores: Mutex<HashMap<u64, Admin>>,
    health: tokio::sync::Mutex<Option<(Instant, Option<Arc<api::HealthResponse>>)>>,
}

/// A keyspace's entry in Pontoon's cluster metadata (the registry).
#[derive(Debug, Default)]
pub struct Described {
    pub cluster: u64,
    pub keyspace: api::Keyspace,
    pub limits: api::KeyspaceLimits,
    pub certificates: Vec<api::KeyspaceCertificate>,
}

impl Described {
    /// Returns `CLUSTER/KEYSPACE`, both ids in hex. It includes the cluster's id because a keyspace's id is
    /// unique only within its cluster.
    pub fn id(&self) -> String {
        format!("{:016x}/{:016x}", self.cluster, self.keyspace.id)
    }
}

fn has_code(error: &CallError, code: Code) -> bool {
    error.status().is_some_and(|status| status.code() == code)
}

/// Treats one error code as success.
fn unless<T>(code: Code, result: std::result::Result<T, CallError>) -> Result<()> {
    match result {
        Err(error) if !has_code(&error, code) => Err(error.into()),
        _ => Ok(()),
    }
}

impl Cluster {
    /// The certificates of the CAs that sign the stores' certificates, in PEM. A CA file may also hold a key, which is left out.
    pub fn ca(&self) -> String {
        pontoon_tls::Summary::only_certificates(self.files[0].as_bytes()).unwrap_or_default()
    }

    pub async fn describe(&self, name: &str) -> Result<Option<Described>> {
        let request = api::DescribeManyRequest { names: vec![name.to_owned()] };
        let found = self.admin.call_idempotent(request, |channel, request| async move {
            let mut pages = KeyspacesClient::new(channel).describe_many(request).await?.into_inner();
            let mut found = Vec::new();
            while let Some(page) = pages.message().await? {
                found.extend(page.keyspaces);
            }
            Ok(Response::new(found.pop()))
        });
        let Some(found) = found.await? else { return Ok(None) };
        Ok(Some(Described {
            cluster: self.admin.identity().await?.cluster,
            keyspace: found.keyspace.unwrap_or_default(),
            limits: found.limits.unwrap_or_default(),
            certificates: found.certificates,
        }))
    }

    pub async fn keyspaces(&self) -> Result<api::ListKeyspacesResponse> {
        Ok(call!(self.admin, AdminClient.list_keyspaces, api::ListKeyspacesRequest {})?)
    }

    pub async fn keyspace_names(&self) -> Result<Vec<String>> {
        Ok(self.admin.keyspaces().await?.into_iter().map(|keyspace| keyspace.name).collect())
    }

    /// Creates a private keyspace.
    pub async fn create(&self, name: &str, replicas: Option<u32>) -> Result<()> {
        let (name, replicas) = (name.to_owned(), replicas.unwrap_or(0));
        let keyspaces = vec![api::NewKeyspace { name, replicas, closed: true, ..Default::default() }];
        let request = api::CreateManyRequest { keyspaces };
        let response = self.admin.call_idempotent(request, |channel, request| async move {
            let request = request.map(|message| stream::iter([message]));
            let mut responses = KeyspacesClient::new(channel).create_many(request).await?.into_inner();
            responses.message().await.map(Response::new)
        });
        match response.await?.and_then(|mut response| response.outcomes.pop()) {
            Some(outcome) if outcome.error.is_empty() => Ok(()),
            Some(outcome) => Err(Failure::new(Reason::Refused, outcome.error)),
            None => Err(Failure::new(Reason::PontoonUnavailable, "the store ended its response early")),
        }
    }

    /// Deletes the keyspace with this name and id, and never a newer one of the same name. If `grace_ms` is
    /// `None`, the cluster's default grace period for undeletion applies.
    pub async fn delete(&self, keyspace: &api::Keyspace, grace_ms: Option<u64>) -> Result<()> {
        let request = api::RetireRequest { name: keyspace.name.clone(), id: keyspace.id, grace_ms };
        unless(Code::NotFound, call!(self.admin, KeyspacesClient.retire, request))
    }

    /// Changes the definition of the keyspace `name`.
    pub async fn update(&self, name: &str, mut request: api::UpdateKeyspaceRequest) -> Result<()> {
        name.clone_into(&mut request.definition.get_or_insert_default().name);
        call!(self.admin, KeyspacesClient.update_keyspace, request)?;
        Ok(())
    }

    /// Makes the keyspace accept the certificates. Unless `is_shared`, the stores refuse a key that another keyspace accepts.
    pub async fn add_certificates(
        &self,
        name: &str,
        certificates: Vec<api::KeyspaceCertificate>,
        is_shared: bool,
    ) -> Result<()> {
        // `from_backup` lets several keyspaces accept one key, and never lifts a revocation. A store of release 0.4 or later
        // checks that the keyspace is a shard, and records that.
        let request = api::AddCertificatesRequest {
            name: name.to_owned(),
            certificates,
            from_backup: is_shared,
            ..Default::default()
        };
        call!(self.admin, CredentialsClient.add_certificates, request)?;
        Ok(())
    }

    pub async fn revoke(&self, name: &str, certificate: &api::KeyspaceCertificate) -> Result<()> {
        let request =
            api::RevokeCertificateRequest { name: name.to_owned(), certificate: Some(certificate.clone()) };
        call!(self.admin, CredentialsClient.revoke_certificate, request)?;
        Ok(())
    }

    /// The progress of a restore or import into the keyspace.
    pub async fn progress(&self, name: &str) -> Result<api::LookResponse> {
        let keyspace = self.client.keyspace(name).map_err(Failure::invalid)?;
        Ok(call!(keyspace, RestoreClient.look, api::LookRequest {})?)
    }

    /// Adds the user `root` and enables etcd's authentication.
    pub async fn enable_authentication(&self, name: &str) -> Result<()> {
        let keyspace = self.client.keyspace(name).map_err(Failure::invalid)?;
        // `PermissionDenied` means that authentication is already on, because the controller is not one of
        // the keyspace's users.
        match call!(keyspace, AuthClient.auth_status, etcd::AuthStatusRequest {}) {
            Ok(status) if !status.enabled => {}
            enabled => return unless(Code::PermissionDenied, enabled),
        }
        let root = || "root".to_owned();
        let options = Some(authpb::UserAddOptions { no_password: true });
        let user = etcd::AuthUserAddRequest { name: root(), options, ..Default::default() };
        // FAILED_PRECONDITION is etcd's code for "already exists".
        unless(Code::FailedPrecondition, call!(keyspace, AuthClient.user_add, user))?;
        let role = etcd::AuthRoleAddRequest { name: root() };
        unless(Code::FailedPrecondition, call!(keyspace, AuthClient.role_add, role))?;
        let grant = etcd::AuthUserGrantRoleRequest { user: root(), role: root() };
        call!(keyspace, AuthClient.user_grant_role, grant)?;
        call!(keyspace, AuthClient.auth_enable, etcd::AuthEnableRequest {})?;
        Ok(())
    }

    pub async fn stores(&self) -> Result<Vec<api::StoreSummary>> {
        Ok(self.admin.stores().await?.stores)
    }

    /// Starts the removal of a store.
    pub async fn kick(&self, store: u64) -> Result<()> {
        let request = api::KickStoreRequest { store: format!("{store:016x}"), detach: true };
        call!(self.admin, AdminClient.kick_store, request)?;
        Ok(())
    }

    /// Returns the causes if a store may not stop now. A pod that never joined has no store, so the readiness of the pods alone decides there.
    ///
    /// Keyspaces with fewer than three replicas are ignored, because they would block every rollout and node drain for ever.
    pub async fn check_stop(&self, store: &str) -> Result<Option<Vec<String>>> {
        let request = api::CheckStopRequest { store: store.to_owned(), ignore_unreplicated: true };
        match call!(self.admin, PlacementClient.check_stop, request) {
            Ok(found) => {
                let is_needed = found.unavailable.is_some_and(|groups| groups.count > 0);
                Ok(is_needed.then_some(found.unfit))
            }
            Err(error) if has_code(&error, Code::NotFound) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`Self::check_stop`], and acquires the store's maintenance permit if it may stop.
    pub async fn acquire_permit(
        &self,
        store: &str,
        holder: &str,
        ttl: Duration,
    ) -> Result<Option<Vec<String>>> {
        let (store, holder, ttl_ms) = (store.to_owned(), holder.to_owned(), ttl.as_secs() * 1000);
        let request = api::AcquirePermitRequest { store, holder, ttl_ms, ignore_unreplicated: true };
        match call!(self.admin, StoreMaintenanceClient.acquire_permit, request) {
            Ok(response) => Ok(response.permit.is_none().then_some(response.reasons)),
            Err(error) if has_code(&error, Code::NotFound) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// A recent health report; `None` if the cluster did not respond.
    pub async fn health(&self) -> Option<Arc<api::HealthResponse>> {
        let mut cached = self.health.lock().await;
        if cached.as_ref().is_none_or(|(since, _)| since.elapsed() > HEALTH_TTL) {
            let admin = self.admin.clone().with_timeout(STATISTICS_TIMEOUT);
            let health = call!(admin, AdminClient.health, api::HealthRequest::default());
            *cached = Some((Instant::now(), health.ok().map(Arc::new)));
        }
        cached.as_ref()?.1.clone()
    }

    /// The diagnosis that `pontoon explain` prints for a keyspace; `None` if the store did not respond.
    pub async fn diagnosis(&self, name: &str) -> Option<api::GroupDiagnosis> {
        let admin = self.admin.clone().with_timeout(STATISTICS_TIMEOUT);
        let request = api::HealthRequest { group: name.to_owned(), ..Default::default() };
        call!(admin, AdminClient.health, request).ok()?.diagnosis
    }

    /// A keyspace's size and revision. Only a store with a replica has them, so the call goes to one of those.
    pub async fn statistics(
        &self,
        keyspace: &api::Keyspace,
        stores: &[api::StoreSummary],
    ) -> Option<api::DescribeKeyspaceResponse> {
        let holders = stores.iter().filter(|store| store.alive && keyspace.replicas.contains(&store.store));
        let store = holders.max_by_key(|store| Some(store.store) == keyspace.leader)?;
        let admin = {
            let mut known = self.stores.lock().expect("not poisoned");
            known.retain(|id, _| stores.iter().any(|store| store.store == *id && store.alive));
            match known.get(&store.store) {
                Some(admin) => admin.clone(),
                None => {
                    let client = connect(store.client.rsplit_once(':')?.0, self.port, &self.files).ok()?;
                    known
                        .entry(store.store)
                        .or_insert(client.admin().with_timeout(STATISTICS_TIMEOUT))
                        .clone()
                }
            }
        };
        let described = admin.describe_keyspace(&keyspace.name).await;
        let warn =
            |error: &CallError| tracing::warn!(store = store.name, %error, "cannot read a keyspace's size");
        described.inspect_err(warn).ok().filter(|described| described.size.is_some())
    }
}
