//! Leads each keyspace's Service to the stores that hold its replicas, so that no call is forwarded.
//!
//! A *narrowed* Service has an EndpointSlice of this controller, and a selector that matches no pod. Removing the selector instead
//! would leave Kubernetes' own endpoints behind. Any other Service selects all stores, and does not depend on the controller.
//!
//! Every store serves every keyspace. So an outdated placement only costs forwarding, and the pods' readiness alone must be current.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::StreamExt as _;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Patch, PatchParams};
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Resource, ResourceExt as _};
use pontoon_client::proto::v1::{Keyspace, ListKeyspacesResponse, StoreState, StoreSummary};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::failure::Result;
use crate::objects::{MANAGED_BY, MANAGER};
use crate::pass::{CLIENT_PORT, Shared};
use crate::rollout::is_ready;

/// The label in a narrowed Service's selector. No pod has it.
const NARROWED_LABEL: &str = "pontoon.dev/routed-to-replicas";
const SERVICE_LABEL: &str = "kubernetes.io/service-name";
const SLICE_MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
/// The longest interval between two readings of the placement.
const PLACEMENT_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after each update of the Services, which coalesces the changes of the watched objects.
const UPDATE_PAUSE: Duration = Duration::from_millis(200);
const UPDATE_TIMEOUT: Duration = Duration::from_secs(30);
const CONCURRENT_UPDATES_MAX: usize = 16;

/// The stores that hold each keyspace's replicas, by name. A store's value is whether it is up, stays in the cluster, and
/// has a replica that can serve.
type Placement = HashMap<String, BTreeMap<String, bool>>;

/// Returns no placement if the reporting store reaches fewer than half of the stores, because it may be the one that is cut off.
fn placement(stores: &[StoreSummary], list: ListKeyspacesResponse) -> Placement {
    if 2 * stores.iter().filter(|store| store.alive).count() < stores.len() {
        return Placement::new();
    }
    let unserving: BTreeSet<_> = list.unserving.iter().map(|it| (it.keyspace, it.store)).collect();
    let holders = |keyspace: &Keyspace| {
        let is_fit = |it: &StoreSummary| {
            let stays = !it.draining && it.state() == StoreState::Member;
            it.alive && stays && !unserving.contains(&(keyspace.id, it.store))
        };
        let stores = stores.iter().filter(|store| keyspace.replicas.contains(&store.store));
        stores.map(|it| (it.name.clone(), is_fit(it))).collect()
    };
    list.keyspaces.iter().map(|keyspace| (keyspace.name.clone(), holders(keyspace))).collect()
}

/// Returns the pods to which a keyspace's Service is narrowed. `None` if every pod has a replica, or no replica can take clients.
fn narrowed<'a>(holders: &BTreeMap<String, bool>, pods: &[&'a Pod]) -> Option<Vec<&'a Pod>> {
    let is_chosen = |pod: &&Pod| is_ready(pod) && holders.get(&pod.name_any()) == Some(&true);
    let chosen: Vec<_> = pods.iter().copied().filter(is_chosen).collect();
    (!chosen.is_empty() && pods.iter().any(|pod| !holders.contains_key(&pod.name_any()))).then_some(chosen)
}

/// Returns the EndpointSlice that leads `service` to `pods`.
fn slice_of(service: &Service, name: &str, pods: &[&Pod]) -> Value {
    let family = service.spec.as_ref().and_then(|spec| spec.ip_families.as_ref()?.first());
    let family = family.map_or("IPv4", String::as_str);
    let endpoint = |pod: &&Pod| {
        let mut addresses = pod.status.as_ref()?.pod_ips.iter().flatten().map(|it| &it.ip);
        Some(json!({
            "addresses": [addresses.find(|ip| ip.contains(':') == (family == "IPv6"))?],
            "conditions": { "ready": true },
            "nodeName": pod.spec.as_ref()?.node_name,
            "targetRef": { "kind": "Pod", "namespace": pod.namespace(), "name": pod.name_any() },
        }))
    };
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": name,
            "labels": { SERVICE_LABEL: service.name_any(), SLICE_MANAGER_LABEL: MANAGER, MANAGED_BY: MANAGER },
            "ownerReferences": [service.owner_ref(&())],
        },
        "addressType": family,
        "ports": [{ "name": "client", "port": CLIENT_PORT }],
        "endpoints": pods.iter().filter_map(endpoint).collect::<Vec<_>>(),
    })
}

fn addresses(slice: &EndpointSlice) -> BTreeSet<&String> {
    slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses).collect()
}

struct Router {
    services: Api<Service>,
    slices: Api<EndpointSlice>,
}

impl Router {
    /// Takes the next step for one Service, which has `slices`. The order of the steps never leaves it without endpoints.
    async fn update(
        &self,
        service: &Service,
        slices: &[&EndpointSlice],
        pods: &[&Pod],
        chosen: Option<Vec<&Pod>>,
    ) -> Result<()> {
        let name = format!("{}-replicas", service.name_any());
        let own = slices.iter().find(|slice| slice.name_any() == name);
        let is_narrowed = selector_of(service).is_some_and(|labels| labels.contains_key(NARROWED_LABEL));
        let must_narrow = chosen.is_some();
        let has_other_endpoints = slices.iter().any(|it| it.name_any() != name && !it.endpoints.is_empty());
        if !must_narrow && !is_narrowed && own.is_some() && has_other_endpoints {
            self.slices.delete_opt(&name, &Default::default()).await?;
        } else if must_narrow || own.is_some() {
            let pods = chosen.unwrap_or_else(|| pods.iter().copied().filter(|pod| is_ready(pod)).collect());
            let wanted: EndpointSlice = serde_json::from_value(slice_of(service, &name, &pods))?;
            // A slice of an earlier Service of this name is about to be garbage-collected.
            let is_current = |own: &&EndpointSlice| {
                addresses(own) == addresses(&wanted) && own.owner_references() == wanted.owner_references()
            };
            if !own.is_some_and(is_current) {
                self.slices
                    .patch(&name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(&wanted))
                    .await?;
            }
        }
        if must_narrow != is_narrowed {
            let patch = json!({ "spec": { "selector": { NARROWED_LABEL: must_narrow.then_some("true") } } });
            self.services.patch(&service.name_any(), &Default::default(), &Patch::Merge(patch)).await?;
        }
        Ok(())
    }
}

fn selector_of(service: &Service) -> Option<&BTreeMap<String, String>> {
    service.spec.as_ref()?.selector.as_ref()
}

/// Returns a cache of the objects with these labels, and the future that keeps it current and signals each change.
fn cache<K>(api: Api<K>, labels: String, changed: &Notify) -> (Store<K>, impl Future<Output = ()>)
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let (store, writer) = reflector::store();
    let events = watcher(api, watcher::Config::default().labels(&labels)).default_backoff().reflect(writer);
    let watching = events.for_each(move |event| {
        match event {
            Ok(_) => changed.notify_one(),
            Err(error) => tracing::warn!(%error, "cannot watch {} objects", K::kind(&())),
        }
        std::future::ready(())
    });
    (store, watching)
}

async fn read_placement(shared: &Shared) -> Result<Placement> {
    if !shared.config.route_to_replicas {
        return Ok(Placement::new());
    }
    let cluster = shared.connector.get()?;
    Ok(placement(&cluster.stores().await?, cluster.keyspaces().await?))
}

/// Keeps the Services current. Without `--route-to-replicas`, it widens those that an earlier run has narrowed. Returns only if a
/// watch has ended.
pub async fn run(shared: &Shared, selector: &BTreeMap<&str, &str>) {
    let (kube, namespace, changed) = (&shared.kube, &shared.config.store_namespace, Notify::new());
    let router = Router {
        services: Api::namespaced(kube.clone(), namespace),
        slices: Api::namespaced(kube.clone(), namespace),
    };
    let store_labels =
        selector.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",");
    let (pods, watch_pods) = cache(Api::<Pod>::namespaced(kube.clone(), namespace), store_labels, &changed);
    // Kubernetes copies a Service's labels to its own slices, so the second cache has those too.
    let managed = format!("{MANAGED_BY}={MANAGER}");
    let (services, watch_services) = cache(router.services.clone(), managed.clone(), &changed);
    let (slices, watch_slices) = cache(router.slices.clone(), managed, &changed);

    let known = Mutex::new(Placement::new());
    let follow_placement = async {
        loop {
            // This also retries failed updates.
            changed.notify_one();
            tokio::time::sleep(PLACEMENT_INTERVAL.min(shared.config.resync)).await;
            match read_placement(shared).await {
                Ok(placement) => *known.lock().expect("not poisoned") = placement,
                Err(failure) => tracing::warn!("cannot read the replicas' placement: {failure}"),
            }
        }
    };
    let update_all = async || {
        let (pods, services, slices) = (pods.state(), services.state(), slices.state());
        let pods: Vec<&Pod> = pods.iter().map(AsRef::as_ref).collect();
        let mut slices_of = HashMap::<_, Vec<&EndpointSlice>>::new();
        for slice in &slices {
            slices_of.entry(slice.labels().get(SERVICE_LABEL).cloned()).or_default().push(slice);
        }
        // Another release in this namespace has Services with the same labels.
        let is_ours = |labels: &BTreeMap<String, String>| {
            selector.iter().all(|(key, value)| labels.get(*key).is_some_and(|it| it == value))
        };
        let (router, pods, slices_of, known) = (&router, &pods, &slices_of, &known);
        let ours = services.iter().filter(|service| selector_of(service).is_some_and(is_ours));
        let updates = futures_util::stream::iter(ours).for_each_concurrent(
            CONCURRENT_UPDATES_MAX,
            |service| async move {
                let name = service.name_any();
                let chosen = known
                    .lock()
                    .expect("not poisoned")
                    .get(&name)
                    .and_then(|holders| narrowed(holders, pods));
                let slices = slices_of.get(&Some(name.clone())).map_or(&[][..], Vec::as_slice);
                if let Err(failure) = router.update(service, slices, pods, chosen).await {
                    tracing::warn!(service = name, "cannot update the endpoints: {failure}");
                }
            },
        );
        updates.await;
    };
    let follow_changes = async {
        let synced =
            tokio::try_join!(pods.wait_until_ready(), services.wait_until_ready(), slices.wait_until_ready());
        while synced.is_ok() {
            changed.notified().await;
            if tokio::time::timeout(UPDATE_TIMEOUT, update_all()).await.is_err() {
                tracing::warn!("the update of the endpoints timed out");
            }
            tokio::time::sleep(UPDATE_PAUSE).await;
        }
    };
    let follow_all = async {
        // Without the first reading, a restart would widen every Service for a moment.
        if let Ok(Ok(placement)) = tokio::time::timeout(PLACEMENT_INTERVAL, read_placement(shared)).await {
            *known.lock().expect("not poisoned") = placement;
        }
        tokio::select! {
            () = follow_placement => {}
            () = follow_changes => {}
        }
    };
    tokio::select! {
        () = watch_pods => {}
        () = watch_services => {}
        () = watch_slices => {}
        () = follow_all => {}
    }
}

#[cfg(test)]
mod tests {
    use pontoon_client::proto::v1::UnservingReplica;

    use super::*;

    fn pod(name: &str, is_ready: bool) -> Pod {
        let status = json!({
            "conditions": [{ "type": "Ready", "status": if is_ready { "True" } else { "False" } }],
            "podIPs": [{ "ip": "10.0.0.1" }, { "ip": "fd00::1" }],
        });
        serde_json::from_value(
            json!({ "metadata": { "name": name }, "spec": { "containers": [] }, "status": status }),
        )
        .unwrap()
    }

    #[test]
    fn a_service_is_narrowed_to_the_ready_replicas_that_stay() {
        let store = |store, name: &str, draining| StoreSummary {
            store,
            name: name.into(),
            alive: true,
            draining,
            state: StoreState::Member.into(),
            ..StoreSummary::default()
        };
        let stores = [
            store(1, "a", false),
            store(2, "b", false),
            store(3, "draining", true),
            store(4, "unready", false),
        ];
        let pods = [pod("a", true), pod("b", true), pod("draining", true), pod("unready", false)];
        let chosen_by = |stores: &[StoreSummary], replicas: &[u64], unserving: &[u64]| {
            let list = ListKeyspacesResponse {
                keyspaces: vec![Keyspace { replicas: replicas.into(), ..Keyspace::default() }],
                unserving: unserving.iter().map(|&store| UnservingReplica { keyspace: 0, store }).collect(),
            };
            let pods = narrowed(placement(stores, list).get("")?, &Vec::from_iter(&pods))?;
            Some(pods.into_iter().map(Pod::name_any).collect::<String>())
        };
        let chosen = |replicas: &[u64]| chosen_by(&stores, replicas, &[]);
        assert_eq!(chosen_by(&stores, &[1, 2, 3], &[1]).as_deref(), Some("b"));
        let isolated = stores.clone().map(|it| StoreSummary { alive: it.store == 1, ..it });
        assert_eq!(chosen_by(&isolated, &[1, 2, 3], &[]), None, "the reporting store is cut off");
        assert_eq!(chosen(&[1, 2, 3]).as_deref(), Some("ab"));
        assert_eq!(chosen(&[2, 3, 4]).as_deref(), Some("b"));
        assert_eq!(chosen(&[3, 4]), None, "no replica takes clients");
        assert_eq!(chosen(&[1, 2, 3, 4]), None, "no store forwards");
    }

    #[test]
    fn a_slice_has_the_addresses_of_its_services_family() {
        for (family, address) in [("IPv4", "10.0.0.1"), ("IPv6", "fd00::1")] {
            let service = serde_json::from_value(
                json!({ "metadata": { "name": "s" }, "spec": { "ipFamilies": [family] } }),
            );
            let slice = slice_of(&service.unwrap(), "s-replicas", &[&pod("a", true)]);
            assert_eq!(slice["addressType"], family);
            assert_eq!(slice["endpoints"][0]["addresses"], json!([address]));
        }
    }
}
