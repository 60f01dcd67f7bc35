//! Watches the `Keyspace` resources and schedules their reconciliations (*passes*).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use kube::core::PartialObjectMeta;
use kube::runtime::controller::{self, Action, Controller};
use kube::runtime::reflector::Store;
use kube::{Api, ResourceExt as _};
use tokio::signal::unix::{SignalKind, signal};

use crate::cluster::Connector;
use crate::config::Config;
use crate::failure::{Failure, Reason};
use crate::jobs::Jobs;
use crate::pass::Shared;
use crate::reconcile::reconcile;
use crate::resource::Keyspace;
use crate::routing;

const CONCURRENT_PASSES_MAX: u16 = 32;
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The timeout of one reconciliation, in case its connection to the Kubernetes API server hangs.
const PASS_TIMEOUT: Duration = Duration::from_secs(120);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(30);

/// The watched form of a `Keyspace` resource. It has only metadata, so that one resource that cannot be
/// decoded does not stop the watch for all.
type Watched = PartialObjectMeta<Keyspace>;

/// The generation, the annotations, and whether the resource is being deleted. A write of the status changes none of them.
type Inputs = (Option<i64>, BTreeMap<String, String>, bool);

/// The reconciliation schedule of one `Keyspace` resource.
struct Timer {
    inputs: Inputs,
    due: Instant,
    failures: u32,
}

struct Context {
    shared: Shared,
    /// The reconciliation schedule of each resource, by the resource's UID.
    timers: Mutex<HashMap<String, Timer>>,
}

impl Context {
    fn timers(&self) -> MutexGuard<'_, HashMap<String, Timer>> {
        self.timers.lock().expect("not poisoned")
    }
}

/// Reconciles the resource only if its inputs have changed or its timer is due. Without this filter, the
/// status that one reconciliation writes would trigger the next.
async fn on_event(resource: Arc<Watched>, context: Arc<Context>) -> Result<Action, Infallible> {
    let (uid, metadata) = (resource.uid().unwrap_or_default(), &resource.metadata);
    let inputs = (metadata.generation, resource.annotations().clone(), metadata.deletion_timestamp.is_some());
    let failures = match context.timers().get(&uid).filter(|timer| timer.inputs == inputs) {
        Some(timer) if timer.due > Instant::now() => return Ok(Action::requeue(timer.due - Instant::now())),
        timer => timer.map_or(0, |timer| timer.failures),
    };
    let (namespace, name) = (resource.namespace().unwrap_or_default(), resource.name_any());
    let result = tokio::time::timeout(PASS_TIMEOUT, reconcile(&context.shared, &namespace, &name)).await;
    let (delay, failures) = match result.unwrap_or_else(|_| Err(Failure::internal("the pass timed out"))) {
        Ok(None) => return Ok(Action::await_change()),
        Ok(Some(delay)) => (delay, 0),
        Err(failure) if failure.reason == Reason::Stale => (BACKOFF_MIN, failures),
        Err(failure) => {
            tracing::warn!("{failure}");
            let backoff = BACKOFF_MIN * (1 << failures.min(10));
            // Use the maximum back-off after a failed import or restore. Exponential back-off would not work
            // here: the reconciliation that starts the next attempt succeeds, which resets the failure count.
            let backoff = if failure.reason == Reason::SourceFailed { BACKOFF_MAX } else { backoff };
            (backoff.min(BACKOFF_MAX).min(context.shared.config.resync), failures.saturating_add(1))
        }
    };
    context.timers().insert(uid, Timer { inputs, due: Instant::now() + delay, failures });
    Ok(Action::requeue(delay))
}

/// Drops the timers and jobs of resources that are gone, including those whose finalizer was removed by hand.
async fn clean_up(context: &Context, caches: Vec<Store<Watched>>) {
    loop {
        tokio::time::sleep(CLEANUP_INTERVAL).await;
        let live: HashSet<_> =
            caches.iter().flat_map(Store::state).filter_map(|resource| resource.uid()).collect();
        let gone: Vec<_> = context.timers().extract_if(|uid, _| !live.contains(uid)).collect();
        for (uid, _) in gone {
            context.shared.jobs.stop(&uid).await;
        }
    }
}

pub async fn run(kube: kube::Client, config: Config) -> anyhow::Result<()> {
    let mut apis: Vec<Api<Watched>> =
        config.namespaces.iter().map(|it| Api::namespaced(kube.clone(), it)).collect();
    if apis.is_empty() {
        apis.push(Api::all(kube.clone()));
    }
    let connector = Connector::new(config.connection.clone());
    connector.get()?;
    let shared = Shared { kube, config, connector, jobs: Jobs::default(), adoption: Default::default() };
    let context = Arc::new(Context { shared, timers: Mutex::default() });
    let selector = context.shared.config.selector().map_err(anyhow::Error::msg)?;

    let concurrency = controller::Config::default().concurrency(CONCURRENT_PASSES_MAX);
    let controllers: Vec<_> = apis
        .into_iter()
        .map(|api| Controller::new(api, Default::default()).with_config(concurrency.clone()))
        .collect();
    let caches = controllers.iter().map(Controller::store).collect();
    let running = controllers.into_iter().map(|controller| {
        controller.run(on_event, |_, never, _| match *never {}, Arc::clone(&context)).for_each(
            async |result| {
                if let Err(controller::Error::QueueError(error)) = result {
                    tracing::warn!(%error, "cannot watch Keyspace resources");
                }
            },
        )
    });
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    tracing::info!("watching Keyspace resources");
    // Shut down without waiting for running reconciliations, because they are safe to interrupt at any step.
    tokio::select! {
        _ = join_all(running) => anyhow::bail!("the watch has ended"),
        () = routing::run(&context.shared, &selector) => anyhow::bail!("the watch of the stores' endpoints has ended"),
        () = clean_up(&context, caches) => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}
