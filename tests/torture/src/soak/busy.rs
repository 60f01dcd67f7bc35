//! A busy tenant: it overloads the stores, and must not be starved itself.

use std::time::Duration;

use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::context::Context;
use super::credentials::admin;
use super::recorder::{Check, retry};
use super::session::Session;

/// The busy tenant's keyspace. It has no rate limit.
const KEYSPACE: &str = "busy";
/// The keyspace that gives the reference latency. A throttle on the busy one may outlast its flood.
const QUIET_KEYSPACE: &str = "default";
const CLIENTS: usize = 32;
/// The clients write for the warm-up, in which a throttle would set in, and then for the measurement.
const WARM_UP: Duration = Duration::from_secs(3);
const MEASUREMENT: Duration = Duration::from_secs(2);
/// One slow flood proves nothing, because an operator action or another program can disturb it.
const STARVED_MAX: usize = 3;
/// The number of single writes that measure the latency without overload, and the pause between them.
const PROBES: usize = 9;
const PROBE_PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn create(context: &Context) -> anyhow::Result<()> {
    let (cli, line) = (&context.cli, format!("keyspace create {KEYSPACE} --closed"));
    cli.change(("Create", KEYSPACE), &line, async || cli.exists(KEYSPACE).await).await
}

fn put(client: usize) -> TxnRequest {
    let put = PutRequest { key: client.to_string().into(), value: "busy".into(), ..PutRequest::default() };
    TxnRequest {
        success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
        ..TxnRequest::default()
    }
}

/// Overloads the stores for some seconds. It is a violation if, in `STARVED_MAX` floods in a row, all clients together complete
/// fewer writes than a single one would at the latency of a quiet keyspace.
/// That bound does not depend on the machine's speed, and a store that does not throttle exceeds it several times.
pub(super) async fn overload(context: &Context) -> anyhow::Result<()> {
    let mut rates = Vec::new();
    for _ in 0..STARVED_MAX {
        let (single, all) = retry(async || flood(context).await).await?;
        if all >= single {
            return Ok(());
        }
        rates.push(format!("{all:.0}/s where one would write {single:.0}/s"));
    }
    let text = format!("the busy tenant is starved: {CLIENTS} clients wrote {}", rates.join(", "));
    context.recorder.violate(Check::Progress, text);
    Ok(())
}

/// Returns the writes per second that one client would reach at the latency of a quiet keyspace, and those that all clients reach.
async fn flood(context: &Context) -> anyhow::Result<(f64, f64)> {
    let identity = admin(context).shared();
    let session = |keyspace, store| {
        let mut session = Session::new(&context.stores.hosts, keyspace, &identity, &context.recorder);
        session.switch_to(store);
        session
    };
    let (mut probe, mut latencies) = (session(QUIET_KEYSPACE, 0), Vec::new());
    for _ in 0..PROBES {
        let start = Instant::now();
        probe.txn(put(0)).await?;
        latencies.push(start.elapsed());
        sleep(PROBE_PAUSE).await;
    }
    latencies.sort_unstable();
    let latency = latencies[PROBES / 2];

    let from = Instant::now() + WARM_UP;
    let write = |client| {
        let (mut session, mut done) = (session(KEYSPACE, client), 0_u32);
        async move {
            while Instant::now() < from + MEASUREMENT {
                match session.txn(put(client)).await {
                    Ok(_) => done += u32::from(Instant::now() >= from),
                    Err(_) => sleep(PROBE_PAUSE).await,
                }
            }
            done
        }
    };
    let done: u32 = (0..CLIENTS).map(write).collect::<JoinSet<_>>().join_all().await.into_iter().sum();
    let rates = (1.0 / latency.as_secs_f64(), f64::from(done) / MEASUREMENT.as_secs_f64());
    println!("           busy tenant: {:.0} writes/s; a quiet keyspace's write takes {latency:.1?}", rates.1);
    Ok(rates)
}
