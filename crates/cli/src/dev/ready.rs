//! Waits until the cluster serves requests, and creates its keyspaces.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::time::Duration;

use anyhow::bail;
use pontoon_common::HostPort;
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;

use super::plan::{Plan, StorePlan};
use crate::client::temp_keyspaces::create_keyspaces;
use crate::connect::Dialer;
use crate::output::note;

/// The delay between two readiness checks, short compared with an election.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The timeout for all stores to become ready, with a wide margin for a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of attempts to create the keyspaces, and the delay after a failed attempt, which allows for an election.
const ATTEMPTS_MAX: usize = 12;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Waits until every store serves a linearizable read, which needs a leader and a quorum, as a write does.
pub(super) async fn all_ready(plan: &Plan, dialer: &Dialer) -> anyhow::Result<()> {
    let all_ready = async {
        for store in &plan.stores {
            while !(has_logged_ready(store) && serves_reads(&store.client, dialer).await) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    };
    if tokio::time::timeout(READY_TIMEOUT, all_ready).await.is_err() {
        let logs = plan.log_pattern();
        bail!("the cluster does not take requests after {READY_TIMEOUT:?}; see the logs in {logs}");
    }
    Ok(())
}

/// Creates the keyspaces that do not exist. If a store fails meanwhile, retries at the next store.
pub(super) async fn ensure_keyspaces(plan: &Plan, names: &[String], dialer: &Dialer) -> anyhow::Result<()> {
    let mut stores = plan.stores.iter().cycle().take(ATTEMPTS_MAX).peekable();
    while let Some(store) = stores.next() {
        let made = create_keyspaces(dialer, &store.client.clone().into(), names).await;
        match made {
            Err(error) if stores.peek().is_some() => {
                note(&format!("{error:#}; retrying the remaining keyspaces at the next store"));
                tokio::time::sleep(RETRY_DELAY).await;
            }
            made => return made.map(drop),
        }
    }
    Ok(())
}

/// Whether this store's process has logged its `ready` line. A response on its port is not enough: another process may have
/// bound the port first, in which case the store is still waiting for it.
fn has_logged_ready(store: &StorePlan) -> bool {
    let output = || -> io::Result<Vec<u8>> {
        let mut log = File::open(&store.log)?;
        log.seek(SeekFrom::Start(store.log_begin))?;
        let mut output = Vec::new();
        log.read_to_end(&mut output)?;
        Ok(output)
    };
    output()
        .is_ok_and(|output| output.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"ready name=")))
}

async fn serves_reads(address: &HostPort, dialer: &Dialer) -> bool {
    let read = async {
        let mut client = KvClient::new(dialer.channel(&address.clone().into()).await.ok()?);
        client.range(RangeRequest { key: "pontoon-dev".into(), ..RangeRequest::default() }).await.ok()
    };
    matches!(tokio::time::timeout(dialer.timeout(), read).await, Ok(Some(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ready_line_from_an_earlier_run_is_ignored() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let address = HostPort::loopback(1);
        let mut store = StorePlan {
            name: "n1".to_owned(),
            client: address.clone(),
            peer: address.clone(),
            metrics: address,
            data_dir: dir.path().to_owned(),
            log: dir.path().join("n1.log"),
            log_begin: 0,
            args: Vec::new(),
        };
        assert!(!has_logged_ready(&store));
        std::fs::write(&store.log, "a line\nready name=n1 store=1\n").expect("a written file");
        assert!(has_logged_ready(&store));
        store.log_begin = 10;
        assert!(!has_logged_ready(&store));
    }
}
