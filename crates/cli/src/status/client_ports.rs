//! Dials each store's advertised client address from this machine.
//!
//! Stores query each other over their peer links, so their reports say nothing about their client ports. If no address works, this
//! machine may just be outside the clients' network, as behind `kubectl port-forward`. That is a gap, and not a risk.

use std::time::Duration;

use clap::Args;
use futures_util::future::{join_all, select_ok};
use pontoon_common::HostPort;
use pontoon_common::diagnosis::{Evidence, Problem, Severity, listed};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{HealthResponse, IdentityRequest, IdentityResponse, StoreHealth, StoreSummary};
use pontoon_tls::{Certificate, ClientTls};
use tonic::service::interceptor::InterceptedService;

use super::path::Step;
use super::path::connection::{CallError, Connection, connect, resolve};
use crate::Global;
use crate::login::Login;

/// The timeouts for a name and a TCP connection, and for a handshake and a call. A firewall delays the command by the first.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The flag of `status` and `explain` for this check.
#[derive(Args, Debug)]
pub(crate) struct ClientPortArgs {
    /// Do not dial the stores' advertised client addresses from this machine
    #[arg(long)]
    skip_client_ports: bool,
}

/// The result of the check.
#[derive(Debug, Default)]
pub(super) struct ClientPorts {
    dialled: usize,
    /// The names of the stores whose addresses fail, each with the reason.
    failed: Vec<(String, String)>,
}

impl ClientPorts {
    /// Dials the stores that have answered. The others have a problem already.
    pub(super) async fn check(args: &ClientPortArgs, health: &HealthResponse, global: &Global) -> Self {
        let certificate =
            global.cert.clone().zip(global.key.clone()).map(|(chain, key)| Certificate { chain, key });
        let tls = global.cacert.clone().and_then(|ca| ClientTls::load(ca, certificate).ok());
        let dial = async |store: &StoreSummary, report: &StoreHealth| {
            let reason = match identify(&store.client, report, tls.as_ref(), global).await {
                Ok(identity) => impostor(&identity?, store, health)?,
                Err(reason) => reason,
            };
            Some((store.name.clone(), format!("{} advertises {}: {reason}", store.name, store.client)))
        };
        let stores = health.stores.iter().filter(|store| !args.skip_client_ports && !store.client.is_empty());
        let reported = stores
            .filter_map(|store| Some(dial(store, health.reports.iter().find(|it| it.store == store.store)?)));
        let results = join_all(reported).await;
        Self { dialled: results.len(), failed: results.into_iter().flatten().collect() }
    }

    /// Returns whether addresses were dialled, and none works.
    pub(super) fn are_all_unreachable(&self) -> bool {
        self.dialled > 0 && self.failed.len() == self.dialled
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        let (stores, evidence): (Vec<_>, _) = self.failed.iter().cloned().unzip();
        let (severity, what) = match self.are_all_unreachable() {
            true => (Severity::Note, "no store's advertised client address works from here".to_owned()),
            false => (
                Severity::Risk,
                format!("the advertised client address of {} does not work from here", listed(&stores)),
            ),
        };
        let next = "check --advertise-client, --listen-client, the certificate and the firewalls; if clients use another network than \
                    this machine, run the command there, or give --skip-client-ports";
        let (name, next) = ("client-port-unreachable", next.to_owned());
        (!stores.is_empty()).then(|| Problem {
            name,
            severity,
            what,
            evidence,
            next,
            stores,
            groups: Vec::new(),
        })
    }

    pub(super) fn add_to(&self, evidence: &mut Evidence) {
        match self.dialled {
            0 => evidence.gaps.push("the stores' client ports".to_owned()),
            all => evidence
                .checked
                .push(format!("{} of {all} client ports work from here", all - self.failed.len())),
        }
    }
}

/// Connects to a client address, and returns the store that responds, if it tells that. The error is the reason.
async fn identify(
    address: &str,
    report: &StoreHealth,
    tls: Option<&ClientTls>,
    global: &Global,
) -> Result<Option<IdentityResponse>, String> {
    let (endpoint, limit): (HostPort, _) = (address.parse()?, global.timeout.min(CONNECT_TIMEOUT));
    let addresses = resolve(&endpoint, limit).await.map_err(|failure| failure.what)?;
    let connecting = addresses.into_iter().map(|address| Box::pin(connect(address, limit)));
    let (socket, _) = select_ok(connecting).await.map_err(|failure| failure.what)?;
    // A command that uses a Unix socket may lack the files for TLS. A refused handshake would count as a client's.
    let has = |flag: &str, value: &str| report.settings.iter().any(|it| it.name == flag && it.value == value);
    let has_tls = report.certificates.iter().any(|it| it.listener == "client");
    if (has_tls && tls.is_none()) || (has("tls-client-auth", "true") && global.cert.is_none()) {
        return Ok(None);
    }
    let connection = Connection::over(socket, &endpoint, tls, global.timeout.min(CALL_TIMEOUT)).await;
    let connection = connection.map_err(|failure| failure.what)?;
    let login = Login::new(global).unwrap_or_default();
    let mut admin = AdminClient::new(InterceptedService::new(connection.channel.clone(), login));
    match connection.call(Step::Keyspace, admin.identity(IdentityRequest {})).await {
        Ok(identity) => Ok(Some(identity)),
        // The port works, and does not serve the admin API to this caller.
        Err(CallError::Refused(_)) => Ok(None),
        Err(CallError::Broken(failure)) => Err(failure.what),
    }
}

/// Describes the wrong store that responds at the address of `store`. All stores may advertise one load balancer.
fn impostor(identity: &IdentityResponse, store: &StoreSummary, health: &HealthResponse) -> Option<String> {
    if identity.cluster != health.cluster {
        return Some(format!("a store of the cluster {:016x} responds there", identity.cluster));
    }
    let is_shared = health.stores.iter().all(|other| other.client == store.client || other.client.is_empty());
    (identity.store != store.store && !is_shared)
        .then(|| format!("the store {} responds there", identity.name))
}
