//! Connects `pontoon-archive` to the global flags, to standard error, and to the console's list of running commands.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_archive::session::{Channel, Connector};
use pontoon_archive::{Event, Operation, Session};
use pontoon_common::Endpoint;
use tonic::Status;

use crate::client::work_report::WorkReporter;
use crate::connect::{Dialer, refusal};
use crate::login::Login;
use crate::output::note;
use crate::{Global, consent};

/// The stores of `--endpoints`, or the members of an etcd.
pub(crate) struct Endpoints {
    pub(crate) dialer: Dialer,
    pub(crate) addresses: Vec<Endpoint>,
}

impl Connector for Endpoints {
    fn endpoints(&self) -> usize {
        self.addresses.len()
    }

    fn address(&self, endpoint: usize) -> String {
        self.addresses[endpoint].to_string()
    }

    fn connect(&self, endpoint: usize) -> BoxFuture<'_, Result<Channel, String>> {
        let connecting = self.dialer.channel(&self.addresses[endpoint]);
        connecting.map(|line| line.map(Channel::new).map_err(|error| error.to_string())).boxed()
    }

    fn explain(&self, endpoint: usize, status: &Status) -> String {
        refusal(&self.dialer, &self.addresses[endpoint], status).to_string()
    }
}

/// Like [`session`], with the user's consent to an operation that omits data, loses data or may create a second writer.
pub(crate) fn asking_session(global: &Global, yes: bool) -> anyhow::Result<Session> {
    Ok(session(global)?.on_loss(move |loss| consent::require(yes, loss, "nothing is changed")))
}

/// Returns a session with the endpoints, credentials and timeout of the global flags.
pub(crate) fn session(global: &Global) -> anyhow::Result<Session> {
    let endpoints = Endpoints { dialer: Dialer::new(global)?, addresses: global.endpoints.clone() };
    let mut session = Session::with_connector(endpoints).timeout(global.timeout).failures(global.failures());
    let token_id = Login::new(global)?.token_id();
    if token_id.is_some() || global.cert.is_some() {
        session = session.credentials(token_id);
    }
    let (global, running) = (global.clone(), Mutex::new(HashMap::<Operation, WorkReporter>::new()));
    Ok(session.on_event(move |event| {
        let running = || running.lock().unwrap_or_else(PoisonError::into_inner);
        match event {
            Event::Note(text) => note(text),
            Event::Progress { operation, done, total, unit } => {
                let begin =
                    || WorkReporter::begin(&global, operation.kind, &operation.keyspace, &operation.location);
                running().entry(operation.clone()).or_insert_with(begin).at(done, total, unit);
            }
            Event::Finished(operation) => drop(running().remove(operation)),
            _ => {}
        }
    }))
}
