//! The metrics of the last hour, for all stores or for one.

use axum::extract::State;
use futures_util::future::join_all;
use pontoon_proto::v1::{StoreSummary, TrendsRequest, TrendsResponse};
use serde::Serialize;
use tonic::Status;

use super::{ApiRequest, ApiResult, Json, Site, id};
use crate::rpc::{self, Caller};

#[derive(Serialize)]
pub(super) struct Trends {
    interval_ms: u64,
    stores: Vec<StoreSeries>,
    /// The names of the stores that did not respond.
    silent: Vec<String>,
}

/// One store's time series, each with its oldest value first.
#[derive(Serialize)]
struct StoreSeries {
    id: String,
    name: String,
    writes: Vec<f32>,
    reads: Vec<f32>,
    write_p99: Vec<u64>,
    read_p99: Vec<u64>,
    memory: Vec<u64>,
    disk_free: Vec<u64>,
    leaders: Vec<u64>,
    cpu: Vec<f32>,
    disk_write: Vec<f32>,
    network_in: Vec<f32>,
    network_out: Vec<f32>,
}

async fn of_store(site: &Site, caller: &Caller, store: &StoreSummary) -> Result<TrendsResponse, Status> {
    let service = site.connect(caller, store).await?;
    let request = caller.admin(TrendsRequest { points_max: 0 });
    rpc::with_timeout(async { rpc::console(&service).trends(request).await })
        .await
        .map(tonic::Response::into_inner)
}

pub(super) async fn trends(State(site): State<Site>, req: ApiRequest) -> ApiResult<Trends> {
    let wanted = req.query.store("store")?;
    let mut stores = site.stores(&req.caller).await?;
    stores.retain(|store| wanted.is_none_or(|wanted| wanted == store.store));
    let reported = join_all(stores.iter().map(|store| of_store(&site, &req.caller, store))).await;
    let mut all = Trends { interval_ms: 0, stores: Vec::new(), silent: Vec::new() };
    for (store, reported) in stores.into_iter().zip(reported) {
        if let Ok(reported) = &reported {
            all.interval_ms = reported.interval_ms;
        }
        match reported {
            Ok(reported) => all.stores.push(StoreSeries {
                id: id(store.store),
                name: store.name,
                writes: reported.writes_per_second,
                reads: reported.reads_per_second,
                write_p99: reported.write_p99_us,
                read_p99: reported.read_p99_us,
                memory: reported.resident_bytes,
                disk_free: reported.disk_free_bytes,
                leaders: reported.leaders,
                cpu: reported.cpu_cores,
                disk_write: reported.disk_write_bytes_per_second,
                network_in: reported.network_in_bytes_per_second,
                network_out: reported.network_out_bytes_per_second,
            }),
            Err(_) => all.silent.push(store.name),
        }
    }
    Ok(Json(all))
}
