//! The requests of the tenants' clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pontoon_harness::{addressed, noise, put_request, retry};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RequestOp, TxnRequest};
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::Run;
use super::model::{MAIN, TenantId, keyspace_name};
use super::sites::Site;

const TIMEOUT: Duration = Duration::from_secs(20);
/// The most earlier revisions of a tenant that the model keeps.
const HISTORY_MAX: usize = 3;

pub(super) async fn in_time<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, String> {
    let response = tokio::time::timeout(TIMEOUT, call).await.map_err(|_| "no response".to_owned())?;
    response.map(Response::into_inner).map_err(|status| format!("{:?}: {}", status.code(), status.message()))
}

/// Makes a write that changes nothing.
pub(super) async fn probe(mut client: KvClient<Channel>, keyspace: &str) -> Result<(), String> {
    let delete = DeleteRangeRequest { key: "absent".into(), ..DeleteRangeRequest::default() };
    in_time(client.delete_range(addressed(delete, keyspace))).await.map(drop)
}

/// One write of a [`Writer`].
struct Attempt {
    part: &'static str,
    key: String,
    site: Site,
    /// The revision, if the write was acknowledged.
    revision: Option<i64>,
}

/// A client that writes a tenant's keyspaces at both clusters while they change their owner.
pub(super) struct Writer {
    id: TenantId,
    stop: Arc<AtomicBool>,
    task: JoinHandle<Vec<Attempt>>,
}

impl Run {
    pub(super) fn start_writer(&mut self, id: TenantId, to: Site) -> Writer {
        let (tenant, stop) = (&self.model.tenants[id], Arc::new(AtomicBool::new(false)));
        let (keyspaces, is_stopped) = (tenant.keyspaces(), Arc::clone(&stop));
        let mut clients = [to, tenant.site].map(|site| (site, self.sites.admin(site)));
        let prefix = self.random.below(1 << 30);
        let task = tokio::spawn(async move {
            let mut attempts = Vec::new();
            for (part, keyspace) in keyspaces.iter().cycle() {
                if is_stopped.load(Ordering::Relaxed) {
                    break;
                }
                for (site, client) in &mut clients {
                    let key = format!("during/{prefix}/{}", attempts.len());
                    let written = in_time(client.put(addressed(put_request(&key, ""), keyspace))).await;
                    let revision = written.ok().and_then(|it| it.header).map(|it| it.revision);
                    attempts.push(Attempt { part, key, site: *site, revision });
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            attempts
        });
        Writer { id, stop, task }
    }

    /// Adds a writer's writes to the model.
    pub(super) async fn stop_writer(&mut self, writer: Writer) {
        writer.stop.store(true, Ordering::Relaxed);
        let tenant = &mut self.model.tenants[writer.id];
        let mut taken_over = Vec::new();
        for Attempt { part: name, key, site, revision } in writer.task.await.expect("it writes") {
            let part = tenant.parts.get_mut(name).expect("a part");
            let Some(revision) = revision else {
                part.unsure.insert(key.into());
                continue;
            };
            assert!(
                revision > part.revision && (site != tenant.site || !taken_over.contains(&name)),
                "two owners: cluster {site} acknowledges revision {revision} of {} {name} after revision {}",
                tenant.name,
                part.revision
            );
            taken_over.extend((site != tenant.site).then_some(name));
            part.revision = revision;
            part.contents.insert(key.into(), Bytes::new());
        }
    }

    /// Executes a transaction that may be repeated, and checks that the revision grows.
    async fn execute(&mut self, id: TenantId, part: &'static str, requests: Vec<Request>) {
        let tenant = &mut self.model.tenants[id];
        let (keyspace, client) = (keyspace_name(&tenant.name, part), self.sites.admin(tenant.site));
        let success = requests.iter().map(|it| RequestOp { request: Some(it.clone()) }).collect();
        let txn = TxnRequest { success, ..TxnRequest::default() };
        let what = format!("cluster {} does not serve {keyspace}", tenant.site);
        let response =
            retry(&what, || async { in_time(client.clone().txn(addressed(txn.clone(), &keyspace))).await });
        let revision = response.await.header.expect("a header").revision;
        let part = tenant.parts.get_mut(part).expect("a part");
        assert!(
            revision > part.revision,
            "{keyspace} goes back from revision {} to {revision}",
            part.revision
        );
        part.revision = revision;
        for request in requests {
            match request {
                Request::RequestPut(put) => _ = part.contents.insert(put.key, put.value),
                Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, .. }) => {
                    part.contents.retain(|stored, _| !(&key..&range_end).contains(&stored));
                }
                _ => unreachable!("the model makes no other request"),
            }
        }
    }

    fn remember(&mut self, id: TenantId) {
        let tenant = &mut self.model.tenants[id];
        let point = (tenant.main().revision, tenant.main().contents.clone());
        tenant.history.push(point);
        tenant.history.drain(..tenant.history.len().saturating_sub(HISTORY_MAX));
    }

    /// Writes a value that no other keyspace has to each keyspace of a tenant.
    pub(super) async fn write(&mut self, id: TenantId) {
        for (part, keyspace) in self.model.tenants[id].keyspaces() {
            let (key, value) = (self.random.below(4), self.random.below(1 << 30));
            let put = put_request(&format!("key/{key}"), format!("tenant {id}, {keyspace}, {value}"));
            self.execute(id, part, vec![Request::RequestPut(put)]).await;
        }
        self.remember(id);
    }

    /// Writes many large values and deletes them, so that a rewind by one revision is large.
    pub(super) async fn write_and_delete_bulk(&mut self, id: TenantId) {
        self.sites.note(format!(
            "    {} gets {} large values, and loses them",
            self.model.tenants[id].name, self.bulk_values
        ));
        let put = |n| Request::RequestPut(put_request(&format!("bulk/{n}"), noise(10_000)));
        for first in (0..self.bulk_values).step_by(75) {
            self.execute(id, MAIN, (first..first + 75).map(put).collect()).await;
        }
        self.remember(id);
        let all = DeleteRangeRequest { key: "bulk/".into(), range_end: "bulk0".into(), ..Default::default() };
        self.execute(id, MAIN, vec![Request::RequestDeleteRange(all)]).await;
    }

    pub(super) async fn compact(&mut self, id: TenantId) {
        self.write(id).await;
        let tenant = &mut self.model.tenants[id];
        self.sites.note(format!("    {} is compacted", tenant.name));
        let request = CompactionRequest { revision: tenant.main().revision, physical: true };
        let mut client = self.sites.admin(tenant.site);
        // The call may be lost with its connection, which changes nothing in the model.
        let _ = in_time(client.compact(addressed(request, &tenant.name))).await;
        tenant.history.clear();
    }
}
