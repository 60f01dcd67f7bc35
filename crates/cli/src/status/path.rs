//! Walks a client's path to a keyspace from this machine, step by step, and reports the first step that fails.
//!
//! The walk only reads, and needs no operator's rights. Its calls do not count as requests of the keyspace's clients.
//!
//! | file | job |
//! |---|---|
//! | `path/client.rs` | the client's endpoints, files and login, from the flags |
//! | `path/connection.rs` | the steps up to an open connection: name, TCP and TLS |
//! | `path/calls.rs` | the steps on an open connection: keyspace, read, and large messages |

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_common::diagnosis::{Problem, Severity};
use pontoon_proto::v1::HealthResponse;
use serde::Serialize;

use self::calls::Calls;
pub(super) use self::client::{Client, PathArgs, Target};
use self::connection::{Connection, resolve};
use crate::paint::{Paint, Tone};

mod calls;
mod client;
pub(super) mod connection;

/// The least number of connections to each address. A load balancer may send each one to another store.
const CONNECTIONS_MIN: usize = 10;
const CONNECTIONS_MAX: usize = 32;

/// The steps of a walk, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Step {
    Files,
    Name,
    Tcp,
    Tls,
    Keyspace,
    Read,
    LargeRequest,
    LargeResponse,
    Repeat,
}

impl Step {
    fn label(self) -> &'static str {
        match self {
            Self::Files => "files",
            Self::Name => "name",
            Self::Tcp => "TCP",
            Self::Tls => "TLS",
            Self::Keyspace => "keyspace",
            Self::Read => "read",
            Self::LargeRequest => "large request",
            Self::LargeResponse => "large response",
            Self::Repeat => "more connections",
        }
    }
}

/// The kinds of failures. Each is a problem of `explain`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Files,
    Name,
    /// The connection is refused, closed or silent.
    Connection,
    Tls,
    NotAStore,
    WrongCluster,
    WrongKeyspace,
    Refused,
    Large,
    Slow,
}

impl Fault {
    fn name(self) -> &'static str {
        match self {
            Self::Files => "client-files-unusable",
            Self::Name => "name-unresolved",
            Self::Connection => "connection-failed",
            Self::Tls => "tls-failed",
            Self::NotAStore => "not-a-store",
            Self::WrongCluster => "wrong-cluster",
            Self::WrongKeyspace => "wrong-keyspace",
            Self::Refused => "call-refused",
            Self::Large => "large-calls-fail",
            Self::Slow => "path-slow",
        }
    }
}

/// A step that has failed.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Failure {
    step: Step,
    #[serde(skip)]
    fault: Fault,
    pub(super) what: String,
    next: String,
    evidence: Vec<String>,
}

impl Failure {
    fn new(step: Step, fault: Fault, what: impl Into<String>, next: impl Into<String>) -> Box<Self> {
        Box::new(Self { step, fault, what: what.into(), next: next.into(), evidence: Vec::new() })
    }

    fn because(mut self: Box<Self>, evidence: impl IntoIterator<Item = String>) -> Box<Self> {
        self.evidence.extend(evidence);
        self
    }

    /// Returns whether the client can use the keyspace, although not for every call.
    fn is_partial(&self) -> bool {
        self.step > Step::Read || self.fault == Fault::Slow
    }
}

type Outcome<T> = Result<T, Box<Failure>>;

#[derive(Clone, Debug, Serialize)]
struct Passed {
    step: Step,
    detail: String,
}

/// The walk to one address of one endpoint.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Walk {
    endpoint: String,
    /// The address to which the endpoint's host resolves; `null` if the walk has ended before that.
    address: Option<SocketAddr>,
    passed: Vec<Passed>,
    failed: Option<Box<Failure>>,
    /// The things that a step could not check, as noun phrases.
    #[serde(skip)]
    gaps: Vec<String>,
    #[serde(skip)]
    cluster: Option<u64>,
}

impl Walk {
    fn pass(&mut self, step: Step, detail: impl Into<String>) {
        self.passed.push(Passed { step, detail: detail.into() });
    }

    fn title(&self) -> String {
        match self
            .address
            .map(|address| address.to_string())
            .filter(|address| !self.endpoint.ends_with(address))
        {
            Some(address) => format!("{} at {address}", self.endpoint),
            None => self.endpoint.clone(),
        }
    }

    fn fails_at(&self, step: Step) -> bool {
        self.failed.as_ref().is_some_and(|failure| failure.step == step)
    }
}

/// The walks to all addresses of a client's endpoints.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(transparent)]
pub(super) struct Path(Vec<Walk>);

impl Path {
    /// Walks the path of `client` to `keyspace`. With the stores' reports, it also checks that the path ends at their cluster.
    pub(super) async fn walk(
        client: &Client,
        keyspace: &str,
        health: Option<&HealthResponse>,
        timeout: Duration,
    ) -> Self {
        let calls = Calls::new(client, keyspace, health, timeout);
        let connections =
            (2 * health.map_or(0, |it| it.stores.len())).clamp(CONNECTIONS_MIN, CONNECTIONS_MAX);
        let walks =
            join_all(client.targets.iter().map(|target| walk_endpoint(&calls, target, connections))).await;
        let mut path = Self(walks.concat());
        path.compare_clusters();
        if let Some(health) = health {
            path.0.iter_mut().for_each(|walk| add_owner_of_address(walk, health));
        }
        path
    }

    /// Fails the walks that end at another cluster than the first one.
    fn compare_clusters(&mut self) {
        let Some((first, cluster)) = self.0.iter().find_map(|walk| Some((walk.title(), walk.cluster?)))
        else {
            return;
        };
        for walk in &mut self.0 {
            if let Some(other) = walk.cluster.filter(|other| *other != cluster) {
                walk.passed.retain(|passed| passed.step < Step::Keyspace);
                walk.failed = Some(calls::wrong_cluster(other, cluster, &first));
            }
        }
    }

    pub(super) fn is_walked(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns the earliest step that has failed, and its problem.
    pub(super) fn problem(&self, keyspace: &str) -> Option<(Step, Problem)> {
        let failed = || self.0.iter().filter_map(|walk| Some((walk, walk.failed.as_deref()?)));
        let (walk, first) = failed().min_by_key(|(_, failure)| failure.step)?;
        let is_usable =
            self.0.iter().any(|walk| walk.failed.as_ref().is_none_or(|failure| failure.is_partial()));
        let share =
            (self.0.len() > 1).then(|| format!("{} of {} addresses fail", failed().count(), self.0.len()));
        let problem = Problem {
            name: first.fault.name(),
            severity: if is_usable { Severity::Risk } else { Severity::Down },
            what: if first.step == Step::Files {
                first.what.clone()
            } else {
                format!("{}: {}", walk.title(), first.what)
            },
            evidence: first.evidence.iter().cloned().chain(share).collect(),
            next: first.next.clone(),
            stores: Vec::new(),
            groups: vec![keyspace.to_owned()],
        };
        Some((first.step, problem))
    }

    /// Returns the things that a step has tried to check, and could not.
    pub(super) fn gaps(&self) -> Vec<String> {
        let mut gaps: Vec<_> = self.0.iter().flat_map(|walk| walk.gaps.clone()).collect();
        gaps.sort();
        gaps.dedup();
        gaps
    }

    /// Formats the steps of the walk that fails first, or else of the first walk, and one line for each other walk.
    pub(super) fn text(&self, paint: Paint) -> String {
        let mut walks: Vec<_> = self.0.iter().collect();
        walks.sort_by_key(|walk| {
            walk.failed.as_ref().map_or((true, Step::Files), |failure| (false, failure.step))
        });
        let Some((first, others)) = walks.split_first() else { return String::new() };
        let mut out = paint.wrapped("", &format!("From here to {}:", first.title()), 2);
        for Passed { step, detail } in &first.passed {
            let _ = write!(out, "\n{}", paint.wrapped(&format!("  {:<16}  ", step.label()), detail, 20));
        }
        if let Some(failure) = &first.failed {
            let _ = write!(out, "\n  {:<16}  {}", failure.step.label(), paint.text(Tone::Bad, "FAILS"));
        }
        for walk in others {
            let result = match &walk.failed {
                Some(failure) if first.failed.as_ref().is_some_and(|it| it.what == failure.what) => {
                    "the same".to_owned()
                }
                Some(failure) => format!("{} fails: {}", failure.step.label(), failure.what),
                None => "no step fails".to_owned(),
            };
            let _ = write!(out, "\n{}", paint.wrapped("", &format!("To {}: {result}", walk.title()), 2));
        }
        out
    }
}

async fn walk_endpoint(calls: &Calls<'_>, target: &Target, connections: usize) -> Vec<Walk> {
    let mut begun = Walk { endpoint: target.to_string(), ..Walk::default() };
    let prepare = async {
        let (tls, detail) = calls.client.files.load(target)?;
        begun.pass(Step::Files, detail);
        Outcome::Ok((tls, resolve(&target.address, calls.timeout).await?))
    };
    let (tls, addresses) = match prepare.await {
        Ok(prepared) => prepared,
        Err(failure) => return vec![Walk { failed: Some(failure), ..begun }],
    };
    let all: Vec<_> = addresses.iter().map(|address| address.ip().to_string()).collect();
    begun.pass(Step::Name, all.join(", "));
    let walk = async |address: SocketAddr| {
        let mut walk = Walk { address: Some(address), ..begun.clone() };
        let open = async |walk: &mut Walk| {
            let connection =
                Connection::open(&target.address, address, tls.as_ref(), calls.timeout, walk).await?;
            calls.identify(&connection, walk).await.map(|alarms| (connection, alarms))
        };
        let first = match open(&mut walk).await {
            Ok((connection, alarms)) => calls.exercise(&connection, alarms, &mut walk).await,
            Err(failure) => Err(failure),
        };
        // A refusal by a store would only be repeated, and would count against the client.
        let repeats =
            if first.as_ref().is_err_and(|it| it.fault != Fault::Connection) { 0 } else { connections - 1 };
        let again = async || {
            let mut other = Walk::default();
            open(&mut other).await?;
            match other.cluster.zip(walk.cluster).filter(|(reached, first)| reached != first) {
                Some((reached, first)) => Err(calls::wrong_cluster(reached, first, "the first connection")),
                None => Ok(()),
            }
        };
        let others = join_all((0..repeats).map(|_| again())).await;
        conclude(walk, first, others)
    };
    let mut walks = join_all(addresses.into_iter().map(walk)).await;
    // Clients fall back from one IP version to the other, so a version in which no address connects is no failure.
    let versions: Vec<_> = walks
        .iter()
        .filter(|it| !it.fails_at(Step::Tcp))
        .map(|it| it.address.map(|it| it.is_ipv4()))
        .collect();
    walks.retain(|walk| versions.is_empty() || versions.contains(&walk.address.map(|it| it.is_ipv4())));
    walks
}

/// Ends a walk with the outcomes of its first connection and of the further ones.
fn conclude(mut walk: Walk, first: Outcome<()>, others: Vec<Outcome<()>>) -> Walk {
    let all = others.len() + 1;
    let mut failures: Vec<_> = [first].into_iter().chain(others).filter_map(Result::err).collect();
    walk.failed = match failures.len() {
        0 => {
            walk.pass(Step::Repeat, format!("{all} of {all} reach the keyspace"));
            None
        }
        count if count == all || failures[0].step > Step::Keyspace => Some(failures.swap_remove(0)),
        count => {
            let Failure { fault, what, next, evidence, .. } = *failures.swap_remove(0);
            let what = format!(
                "{count} of {all} connections fail, as behind a load balancer with a dead or wrong backend: {what}"
            );
            let next = format!(
                "check the load balancer's backends and their health check (/readyz/serving); {next}"
            );
            Some(Failure::new(Step::Repeat, fault, what, next).because(evidence))
        }
    };
    walk
}

/// Adds to a failure whose address this is, by the stores' own account.
fn add_owner_of_address(walk: &mut Walk, health: &HealthResponse) {
    let (Some(address), Some(failure)) = (walk.address.map(|it| it.to_string()), &mut walk.failed) else {
        return;
    };
    let is_dialled =
        |advertised: &str| advertised == address || walk.endpoint.rsplit('/').next() == Some(advertised);
    let owner = health.stores.iter().find_map(|store| {
        let port = [("client", &store.client), ("peer", &store.address)]
            .into_iter()
            .find(|(_, it)| is_dialled(it))?
            .0;
        Some(format!("this is the {port} address of the store {}", store.name))
    });
    if matches!(
        failure.fault,
        Fault::Connection | Fault::Tls | Fault::NotAStore | Fault::WrongCluster | Fault::Large
    ) {
        let advertised: Vec<_> = health.stores.iter().map(|store| store.client.clone()).collect();
        failure.evidence.push(owner.unwrap_or_else(|| {
            format!(
                "no store advertises this address; they advertise {}",
                pontoon_common::diagnosis::listed(&advertised)
            )
        }));
    }
}
