//! Background jobs, for operations that outlast an HTTP request. The page polls for the result.
//!
//! Jobs live in this store's memory. A restart aborts them and discards their results.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use pontoon_gateway::Caller as Operator;
use pontoon_registry::OperatorRole;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tonic::Status;

use crate::error::ApiError;

/// The maximum number of background jobs (restores and rewinds) that a store's console runs concurrently.
/// Each takes a thread, and memory or temporary disk space.
const RUNNING_MAX: usize = 2;
/// The most jobs, running or finished, that a store remembers.
const JOBS_MAX: usize = 64;
/// How long the result of a finished job is kept.
const RESULT_TTL: Duration = Duration::from_secs(15 * 60);

/// The jobs of one store, oldest first. `T` is the result of a successful job.
pub(crate) struct Jobs<T>(Arc<Mutex<VecDeque<Job<T>>>>);

struct Job<T> {
    id: u64,
    /// The name of the operator who started the job. No other operator can see it.
    operator: Arc<str>,
    finished: Option<(Instant, Result<T, ApiError>)>,
}

impl<T> Default for Jobs<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T> fmt::Debug for Jobs<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jobs").finish_non_exhaustive()
    }
}

impl<T: Clone + Send + 'static> Jobs<T> {
    /// Locks the list of jobs, and drops the finished jobs whose results have expired.
    fn lock(&self) -> MutexGuard<'_, VecDeque<Job<T>>> {
        let mut jobs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        jobs.retain(|job| job.finished.as_ref().is_none_or(|(at, _)| at.elapsed() < RESULT_TTL));
        jobs
    }

    /// Starts a job on a blocking thread, so `work` may do file I/O and its future need not be `Send`. Returns the job's random id.
    pub(crate) fn start<F>(
        &self,
        operator: &Operator,
        work: impl FnOnce() -> F + Send + 'static,
    ) -> Result<u64, ApiError>
    where
        F: Future<Output = Result<T, ApiError>>,
    {
        // Keyspace owners cannot take the last job slot, which keeps them from blocking the cluster's
        // operators.
        self.start_within(
            &operator.name,
            RUNNING_MAX - usize::from(operator.role == OperatorRole::Owner),
            work,
        )
    }

    fn start_within<F>(
        &self,
        operator: &Arc<str>,
        running_max: usize,
        work: impl FnOnce() -> F + Send + 'static,
    ) -> Result<u64, ApiError>
    where
        F: Future<Output = Result<T, ApiError>>,
    {
        let id = pontoon_common::random_id().map_err(|error| Status::internal(error.to_string()))?;
        let mut jobs = self.lock();
        if jobs.iter().filter(|job| job.finished.is_none()).count() >= running_max {
            let message = "this store is busy with other restores or rewinds; try again later, or use another store's console";
            return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, message));
        }
        if jobs.len() >= JOBS_MAX
            && let Some(oldest) = jobs.iter().position(|job| job.finished.is_some())
        {
            jobs.remove(oldest);
        }
        jobs.push_back(Job { id, operator: Arc::clone(operator), finished: None });
        let (all, runtime) = (Self(Arc::clone(&self.0)), Handle::current());
        tokio::spawn(async move {
            // If the runtime shuts down, it drops this task and `_running`. The blocking thread then sees
            // `shut_down` and exits.
            let (_running, shut_down) = oneshot::channel::<()>();
            let run = move || {
                runtime.block_on(async {
                    tokio::select! {
                        biased;
                        _ = shut_down => Err(Status::unavailable("the store is stopping").into()),
                        result = work() => result,
                    }
                })
            };
            let result = tokio::task::spawn_blocking(run).await;
            let result = result.unwrap_or_else(|panic| Err(Status::internal(panic.to_string()).into()));
            if let Some(job) = all.lock().iter_mut().find(|job| job.id == id) {
                job.finished = Some((Instant::now(), result));
            }
        });
        Ok(id)
    }

    /// Returns a job's result or its error; `None` while it runs.
    pub(crate) fn result(&self, operator: &str, id: u64) -> Result<Option<T>, ApiError> {
        let jobs = self.lock();
        let Some(job) = jobs.iter().find(|job| job.id == id && *job.operator == *operator) else {
            let message =
                "this store has no such job: its result has expired, or the store has restarted; start again";
            return Err(ApiError::new(StatusCode::NOT_FOUND, message));
        };
        job.finished.as_ref().map(|(_, result)| result.clone()).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn finished(jobs: &Jobs<u8>, id: u64) -> Result<u8, ApiError> {
        loop {
            match jobs.result("ann", id)? {
                Some(result) => return Ok(result),
                None => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn jobs_are_bounded_and_private_and_a_failure_frees_the_slot() {
        let (jobs, ann) = (Jobs::<u8>::default(), Arc::from("ann"));
        let (release, released) = oneshot::channel();
        let first = jobs.start_within(&ann, 1, async || released.await.map_err(|_| ApiError::bad("failed")));
        let first = first.expect("starts");
        assert_eq!(jobs.result("ann", first).expect("is known"), None);
        assert_eq!(jobs.result("bob", first).expect_err("is private").code, StatusCode::NOT_FOUND);
        let refused = jobs.start_within(&ann, 1, async || Ok(0)).expect_err("the slot is taken");
        assert_eq!(refused.code, StatusCode::TOO_MANY_REQUESTS);
        drop::<oneshot::Sender<u8>>(release);
        assert_eq!(finished(&jobs, first).await.expect_err("fails").message, "failed");
        for _ in 0..JOBS_MAX {
            let id = jobs.start_within(&ann, 1, async || Ok(7)).expect("starts");
            assert_eq!(finished(&jobs, id).await.expect("succeeds"), 7);
        }
        assert_eq!(jobs.result("ann", first).expect_err("was evicted").code, StatusCode::NOT_FOUND);
    }
}
