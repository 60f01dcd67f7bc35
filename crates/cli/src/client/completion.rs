//! Repeats a call while the stores report that its change is pending.

use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use pontoon_kv::pending::PENDING_WORK;
use pontoon_proto::metadata::PENDING;
use tonic::{Code, Request, Response, Status};

use crate::Global;
use crate::connect::{Retry, StoreChannel, Unanswered, ask_any};
use crate::output::note;

/// The wait of a command that has no `--wait`, and the default of that flag.
pub(crate) const WAIT_DEFAULT: Duration = Duration::from_secs(600);
/// The shortest timeout of a call, which must at least record the change.
const CALL_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// The pause before a call is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Sends `message` with the idempotent `call` until its change holds, and prints what is pending meanwhile.
///
/// # Errors
/// The first call gets no response, a store refuses a call, or the change is still pending after `wait`.
pub(crate) async fn until_done<M: Clone, T>(
    global: &Global,
    wait: Duration,
    message: M,
    call: impl AsyncFn(StoreChannel, Request<M>) -> Result<Response<T>, Status>,
) -> anyhow::Result<T> {
    let (started, mut pending) = (Instant::now(), None);
    loop {
        // The store must respond before `ask_any` gives it up.
        let timeout =
            wait.saturating_sub(started.elapsed()).max(CALL_TIMEOUT_MIN).min(global.timeout.mul_f32(0.95));
        let attempt = ask_any(global, Retry::Always, async |channel| {
            let mut request = Request::new(message.clone());
            request.set_timeout(timeout);
            match call(channel, request).await {
                Err(status) if status.metadata().get(PENDING).is_some_and(|kind| kind == PENDING_WORK) => {
                    Ok(Response::new(Err(status)))
                }
                // tonic reports its own timeout with this code.
                Err(status) if status.code() == Code::Cancelled => {
                    Err(Status::deadline_exceeded(status.message()))
                }
                result => result.map(|response| response.map(Ok)),
            }
        });
        let is_over = || started.elapsed() >= wait;
        match attempt.await {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(status)) => {
                let reason = status.message().trim_start_matches("pontoon: ").to_owned();
                if is_over() {
                    bail!(reason);
                }
                if pending.as_ref() != Some(&reason) {
                    note(&reason);
                }
                pending = Some(reason);
            }
            // Elections and restarts cause transient errors.
            Err(error) => match pending.as_ref().filter(|_| error.is::<Unanswered>()) {
                None => return Err(error),
                Some(reason) if is_over() => return Err(anyhow!("{reason}; now {error}")),
                Some(_) => {}
            },
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
