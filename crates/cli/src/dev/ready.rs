//! Waits until the cluster serves.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::time::Duration;

use anyhow::bail;
use pontoon_cluster::HostPort;
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;

use super::plan::{Plan, StorePlan};
use crate::connect::Dialer;
use crate::made::create_keyspaces;
use crate::output::note;

/// Pause between two attempts: short beside an election, and cheap.
const RETRY: Duration = Duration::from_millis(50);

/// How long the stores may take until they serve. Far more than they need, even on a busy machine.
const READY_WITHIN: Duration = Duration::from_secs(60);

/// How often stores are asked for keyspaces, and the pause after one that has not made all: an election takes as long.
const TRIES: usize = 12;
const TRY_PAUSE: Duration = Duration::from_secs(1);

/// Waits until every store answers a linearizable read, which takes a leader and a majority, exactly as a
/// write does.
pub(super) async fn all_answer(plan: &Plan, dialer: &Dialer) -> anyhow::Result<()> {
    let all_answer = async {
        for store in &plan.stores {
            while !(has_said_so(store) && answers(&store.client, dialer).await) {
                tokio::time::sleep(RETRY).await;
            }
        }
    };
    if tokio::time::timeout(READY_WITHIN, all_answer).await.is_err() {
        let logs = plan.log_pattern();
        bail!("the cluster does not take requests after {READY_WITHIN:?}; see the logs in {logs}");
    }
    Ok(())
}

/// Makes those keyspaces that do not exist. A store may die meanwhile: another one is asked then.
pub(super) async fn make_keyspaces(plan: &Plan, names: &[String], dialer: &Dialer) -> anyhow::Result<()> {
    let mut stores = plan.stores.iter().cycle().take(TRIES).peekable();
    while let Some(store) = stores.next() {
        let made = create_keyspaces(dialer, &store.client.clone().into(), names).await;
        match made {
            Err(error) if stores.peek().is_some() => {
                note(&format!("{error:#}; the next store is asked for the rest"));
                tokio::time::sleep(TRY_PAUSE).await;
            }
            made => return made.map(drop),
        }
    }
    Ok(())
}

/// Whether this store's own process says that it is ready. Whoever answers at its ports may be another one, which was a moment
/// faster: the store waits for them then.
fn has_said_so(store: &StorePlan) -> bool {
    let said = || -> io::Result<Vec<u8>> {
        let mut log = File::open(&store.log)?;
        log.seek(SeekFrom::Start(store.log_begin))?;
        let mut said = Vec::new();
        log.read_to_end(&mut said)?;
        Ok(said)
    };
    said().is_ok_and(|said| said.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"ready name=")))
}

async fn answers(address: &HostPort, dialer: &Dialer) -> bool {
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
    fn what_a_store_said_in_an_earlier_run_does_not_count() {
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
        assert!(!has_said_so(&store));
        std::fs::write(&store.log, "a line\nready name=n1 store=1\n").expect("a written file");
        assert!(has_said_so(&store));
        store.log_begin = 10;
        assert!(!has_said_so(&store));
    }
}
