//! Resolves the host names that clients dial against the registry, and picks the member addresses that lead to the same keyspace.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::time::Duration;

use pontoon_kv::keyspace::{HostMeaning, keyspace_of_host};
use pontoon_node::internal::LogDigest;
use pontoon_registry::internal::SERVICE_NAMES;
use pontoon_registry::{DEFAULT_NAME, GroupRecord, Registry, StoreRecord, canonical_host};
use tokio::sync::Semaphore;

use pontoon_common::HostPort;

/// The time limit of one DNS lookup, including its wait for a permit.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Bounds the threads that clients can block in DNS lookups.
static LOOKUPS: Semaphore = Semaphore::const_new(4);
static REPEATED: LogDigest = LogDigest::new("more member lists repeat one address");

/// Returns the meaning of a host name, or `None` if the usual rule applies: the first of several labels names the keyspace.
#[must_use]
pub fn meaning(registry: &Registry, host: &str) -> Option<HostMeaning> {
    if host.starts_with('[') || host.parse::<std::net::Ipv4Addr>().is_ok() {
        return None;
    }
    let host = canonical_host(host);
    if registry.is_store_host(&host) {
        return Some(HostMeaning::Cluster);
    }
    if let Some(group) = registry.groups.aliased(&host) {
        // If the alias belongs to a soft-deleted keyspace, another keyspace may have taken its name by now.
        // Append a suffix, so that the alias cannot select that other keyspace.
        let name =
            if group.retired.is_some() { format!("{} (deleted)", group.name) } else { group.name.clone() };
        return Some(HostMeaning::Keyspace(name.into()));
    }
    if !host.contains('.') {
        return is_short_name_ambiguous(registry, &host).then_some(HostMeaning::Ambiguous);
    }
    let label = keyspace_of_host(&host).filter(|label| registry.group_named(label).is_none())?;
    let is_cluster = extends_store_host(registry, &host)
        || is_service(label, &host) && !registry.is_tenant_host(&host)
        || is_presumed_default(registry, &host);
    is_cluster.then_some(HostMeaning::Cluster)
}

/// Matches a store's host name followed by a DNS search domain, such as `pontoon-0.pontoon-peers.NAMESPACE.svc`.
fn extends_store_host(registry: &Registry, host: &str) -> bool {
    registry.store_hosts().any(|own| {
        own.contains('.')
            && host.strip_prefix(&own.to_ascii_lowercase()).is_some_and(|rest| rest.starts_with('.'))
    })
}

/// Matches the name of a Service in front of all stores, such as `etcd.NAMESPACE.svc`.
fn is_service(label: &str, host: &str) -> bool {
    SERVICE_NAMES.contains(&label) && host.split('.').nth(2) == Some("svc")
}

/// Returns whether a host name means `default` only because the cluster has no other keyspace. Its first label would otherwise
/// select one, so that the clients of a mistyped or deleted tenant get an error.
#[must_use]
pub fn is_presumed_default(registry: &Registry, host: &str) -> bool {
    if keyspace_of_host(host).is_none() || !registry.has_only_default() {
        return false;
    }
    let host = canonical_host(host);
    keyspace_of_host(&host)
        .is_some_and(|label| registry.group_named(label).is_none() && !is_service(label, &host))
        && registry.knows_all_former_names()
        && !registry.is_tenant_host(&host)
        && registry.groups.aliased(&host).is_none()
        && !registry.is_store_host(&host)
        && !extends_store_host(registry, &host)
}

/// Returns whether a host name without a dot may be meant for a keyspace, as the name of a tenant's Service is.
fn is_short_name_ambiguous(registry: &Registry, host: &str) -> bool {
    let is_of_cluster = || {
        let mut labels = registry.store_hosts().filter_map(|own| own.split('.').next());
        host == DEFAULT_NAME
            || SERVICE_NAMES.contains(&host)
            || labels.any(|label| label.eq_ignore_ascii_case(host))
            || registry.stores.values().any(|store| store.name.eq_ignore_ascii_case(host))
    };
    // Some clients send no host name in this place, but a description of their endpoints.
    let is_name = keyspace_of_host(&format!("{host}.example")).is_some();
    is_name && (registry.is_tenant_host(host) || !is_of_cluster() && !registry.has_only_default())
}

fn client_address(store: &StoreRecord) -> Option<HostPort> {
    store.client_address.parse().ok()
}

/// If `host` names the keyspace at one particular store, as `KEYSPACE.STORE.DOMAIN` or `KEYSPACE.ADVERTISED-HOST` does, returns the
/// corresponding name at `store`.
fn sibling(registry: &Registry, keyspace: &str, host: &str, store: &StoreRecord) -> Option<String> {
    let rest = host.strip_prefix(keyspace)?.strip_prefix('.')?;
    let advertised = || registry.stores.values().filter_map(client_address);
    let hosts: BTreeSet<_> = advertised().map(|address| canonical_host(address.host())).collect();
    if hosts.contains(rest) {
        let own = client_address(store)?;
        return own.host().parse::<IpAddr>().is_err().then(|| format!("{keyspace}.{}", own.host()));
    }
    let (label, domain) = rest.split_once('.')?;
    let is_store = registry.stores.values().any(|other| other.name.eq_ignore_ascii_case(label));
    is_store.then(|| format!("{keyspace}.{}.{domain}", store.name))
}

/// Returns whether `host` is a name that all stores share, and two stores have the same client port. A member
/// list that used `host` for every store would then contain the same address twice.
#[must_use]
pub fn is_ambiguous(registry: &Registry, keyspace: &str, host: &str) -> bool {
    let host = canonical_host(host);
    let mut ports = BTreeSet::new();
    let mut addresses = registry.stores.values().filter_map(client_address);
    let repeats_a_port = addresses.any(|address| !ports.insert(address.port()));
    repeats_a_port
        && registry.stores.values().all(|store| sibling(registry, keyspace, &host, store).is_none())
}

/// Returns the address at which a client can reach the keyspace on `store`, for the client's member list.
/// `dialled` is how the client reached it here: a host name that selects the keyspace, or the `HOST:PORT` of
/// a listener that is bound to the keyspace. Returns `None` if the registry knows of no address but the
/// dialled one.
pub(crate) fn member_address(
    registry: &Registry,
    group: &GroupRecord,
    store: &StoreRecord,
    dialled: &str,
) -> Option<String> {
    let listener = || registry.sites.stores.get(&store.store)?.listeners.get(&group.name).cloned();
    if dialled.parse::<HostPort>().is_ok() {
        return listener();
    }
    let host = canonical_host(dialled);
    match sibling(registry, &group.name, &host, store) {
        Some(host) => Some(format!("{host}:{}", client_address(store)?.port())),
        None => listener().filter(|_| is_ambiguous(registry, &group.name, &host)),
    }
}

/// Resolves a host name with the system's resolver. Returns no addresses on failure or timeout.
pub(crate) async fn resolve(host: String) -> BTreeSet<IpAddr> {
    let lookup = async {
        let permit = LOOKUPS.acquire().await.ok()?;
        // The blocking thread holds the DNS lookup's semaphore permit, because a timeout cannot cancel the
        // blocking call.
        let lookup = tokio::task::spawn_blocking(move || (permit, (host, 0).to_socket_addrs()).1);
        Some(lookup.await.ok()?.ok()?.map(|address| address.ip()).collect())
    };
    tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.ok().flatten().unwrap_or_default()
}

/// Finds a host name that leads to the keyspace on this particular store (`own`), for the member list of a
/// client that dialled a name which all stores share. The name is `KEYSPACE.STORE.DOMAIN` or
/// `KEYSPACE.ADVERTISED-HOST`. Returns `None` if the dialled name already gives each store a distinct
/// address.
///
/// Clients replace their endpoints with the member list, so a wrong guess would cut them off. A name is
/// therefore used only if the store's certificate covers it, and it resolves to an address of this store or
/// of the dialled name.
pub(crate) async fn own_host<F: Future<Output = BTreeSet<IpAddr>>>(
    registry: &Registry,
    group: &GroupRecord,
    own: &StoreRecord,
    dialled: &str,
    is_certified: impl Fn(&str) -> bool,
    resolve: impl Fn(String) -> F,
) -> Option<String> {
    let hosts = || group.replicas.iter().filter_map(|replica| registry.stores.get(&replica.store));
    let are_all_listed = |host: &str| hosts().all(|it| member_address(registry, group, it, host).is_some());
    let is_listener = dialled.parse::<HostPort>().is_ok();
    if is_listener
        || hosts().count() < 2
        || !is_ambiguous(registry, &group.name, dialled)
        || are_all_listed(dialled)
    {
        return None;
    }
    let (dialled, advertised) = (canonical_host(dialled), canonical_host(client_address(own)?.host()));
    let domain = dialled.strip_prefix(&format!("{}.", group.name));
    let in_domain = domain.map(|domain| canonical_host(&format!("{}.{}.{domain}", group.name, own.name)));
    for candidate in in_domain.into_iter().chain([format!("{}.{advertised}", group.name)]) {
        if !is_certified(&candidate) || !are_all_listed(&candidate) {
            continue;
        }
        let addresses = resolve(candidate.clone()).await;
        if addresses.is_empty() {
            continue;
        }
        let leads_here = addresses.is_subset(&resolve(advertised.trim_matches(['[', ']']).to_owned()).await);
        // With one wildcard DNS record, any of the keyspace's per-store host names may lead to any store. So
        // this store's certificate must cover the names of all stores.
        let covers_all = || {
            hosts()
                .filter_map(|it| sibling(registry, &group.name, &candidate, it))
                .all(|it| is_certified(&it))
        };
        if leads_here || (covers_all() && !resolve(dialled.clone()).await.is_disjoint(&addresses)) {
            return Some(candidate);
        }
    }
    if REPEATED.should_log() {
        tracing::warn!(
            keyspace = group.name,
            dialled,
            "the member list repeats the dialled host for every store; add a DNS record and a certificate name *.STORE.DOMAIN \
             for each store, or give the client a certificate from `pontoon keyspace credentials`"
        );
    }
    None
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::SetKeyspaceRequest;
    use pontoon_registry::meta_command::{Change, ConfigureGroup, CreateGroup, RetireGroup};
    use pontoon_registry::{GroupKind, MetaCommand, Retirement};

    use super::*;

    fn cluster(hosts: [&str; 3]) -> Registry {
        Registry::bootstrap((1..).zip(hosts).map(|(id, host)| StoreRecord {
            store: id,
            name: format!("n{id}"),
            client_address: format!("{host}:2379"),
            ..StoreRecord::default()
        }))
    }

    fn apply(registry: &mut Registry, change: Change) -> u64 {
        let reply = registry.apply(&MetaCommand { change: Some(change) }.to_bytes());
        assert!(reply.is_done(), "{}", reply.error);
        reply.group
    }

    fn create(registry: &mut Registry, name: &str) -> u64 {
        let create = CreateGroup { name: name.into(), kind: GroupKind::Kv as i32, replicas: 0, wished: 3 };
        apply(registry, Change::CreateGroup(create))
    }

    #[test]
    fn names_of_stores_and_services_select_no_keyspace() {
        let mut registry = cluster(["pontoon-0.pontoon-peers", "pontoon-1.pontoon-peers", "db"]);
        create(&mut registry, "pontoon-1");
        for host in [
            "pontoon-0.pontoon-peers",
            "Pontoon-1.pontoon-peers.",
            "pontoon-0.pontoon-peers.ns.svc.cluster.local",
            "pontoon.ns.svc",
            "etcd.ns.svc.cluster.local",
        ] {
            assert_eq!(meaning(&registry, host), Some(HostMeaning::Cluster), "{host}");
        }
        for host in ["tenant.ns.svc", "etcd.db.example", "db.example", "pontoon-1.ns.svc", "10.0.0.1"] {
            assert_eq!(meaning(&registry, host), None, "{host}");
        }
        create(&mut registry, "etcd");
        assert_eq!(meaning(&registry, "etcd.ns.svc"), None, "the keyspace of that name keeps its clients");
    }

    #[test]
    fn an_unknown_name_means_default_only_in_a_cluster_without_tenants() {
        let mut registry = cluster(["a.example", "b.example", "c.example"]);
        assert_eq!(meaning(&registry, "bank"), None);
        assert_eq!(meaning(&registry, "db.corp.example"), Some(HostMeaning::Cluster));
        create(&mut registry, "bank");
        assert_eq!(meaning(&registry, "db.corp.example"), None, "it selects the missing keyspace db");
        for host in ["bank", "BANK.", "bank-etcd"] {
            assert_eq!(meaning(&registry, host), Some(HostMeaning::Ambiguous), "{host}");
        }
        for host in ["localhost", "a", "n2", "etcd", "default"] {
            assert_eq!(meaning(&registry, host), None, "{host}");
        }
    }

    #[test]
    fn an_alias_never_leads_to_another_keyspace() {
        let mut registry = cluster(["a", "b", "c"]);
        let group = create(&mut registry, "tenant");
        let change = SetKeyspaceRequest { add_aliases: vec!["etcd.a.svc".into()], ..Default::default() };
        apply(&mut registry, Change::ConfigureGroup(ConfigureGroup { group, change, restores: false }));
        assert_eq!(meaning(&registry, "ETCD.a.svc."), Some(HostMeaning::Keyspace("tenant".into())));
        assert_eq!(meaning(&registry, "etcd.b.svc"), None, "another tenant's name does not mean `default`");

        let retirement = Retirement { at_ms: 1, until_ms: 2 };
        apply(&mut registry, Change::RetireGroup(RetireGroup { name: "tenant".into(), group, retirement }));
        create(&mut registry, "tenant");
        assert_eq!(meaning(&registry, "etcd.a.svc"), Some(HostMeaning::Keyspace("tenant (deleted)".into())));
    }

    #[test]
    fn each_member_gets_its_own_name_of_the_keyspace() {
        let addresses = |hosts, dialled: &str| {
            let mut registry = cluster(hosts);
            let group = create(&mut registry, "t");
            let address = |store| member_address(&registry, &registry.groups[&group], store, dialled);
            let found: Vec<_> = registry.stores.values().filter_map(address).collect();
            (found.join(" "), is_ambiguous(&registry, "t", dialled))
        };
        let by_ip = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
        let expected = "t.n1.db.example:2379 t.n2.db.example:2379 t.n3.db.example:2379";
        assert_eq!(addresses(by_ip, "t.n2.db.example"), (expected.to_owned(), false));
        let expected = "t.a.example:2379 t.b.example:2379 t.c.example:2379";
        assert_eq!(
            addresses(["a.example", "b.example", "c.example"], "t.c.example"),
            (expected.to_owned(), false)
        );
        assert_eq!(addresses(by_ip, "t.db.example"), (String::new(), true));
    }

    /// Returns the name that store `n1` picks for a client of the keyspace `t`. `records` maps host names to the last byte of their
    /// address.
    async fn picked(
        hosts: [&str; 3],
        dialled: &str,
        records: &[(&str, u8)],
        certified: &str,
    ) -> Option<String> {
        let mut registry = cluster(hosts);
        let group = create(&mut registry, "t");
        let resolve = |host: String| {
            let found = records.iter().filter(|(name, _)| *name == host);
            let found = found.map(|(_, last)| IpAddr::from([10, 0, 0, *last]));
            std::future::ready(found.chain(host.parse::<IpAddr>()).collect())
        };
        own_host(
            &registry,
            &registry.groups[&group],
            &registry.stores[&1],
            dialled,
            |host| host.ends_with(certified),
            resolve,
        )
        .await
    }

    #[tokio::test]
    async fn a_shared_name_is_replaced_only_by_a_name_that_leads_to_the_cluster() {
        let (by_ip, shared, own) = (["10.0.0.1", "10.0.0.2", "10.0.0.3"], "t.db.example", "t.n1.db.example");
        let found = Some(own.to_owned());
        assert_eq!(picked(by_ip, shared, &[(own, 1)], ".example").await, found, "a record for each store");
        assert_eq!(
            picked(by_ip, shared, &[(own, 9), (shared, 9)], ".example").await,
            found,
            "one wildcard record"
        );
        assert_eq!(picked(by_ip, shared, &[(shared, 1)], ".example").await, None, "no wildcard record");
        assert_eq!(
            picked(by_ip, shared, &[(own, 8), (shared, 9)], ".example").await,
            None,
            "a foreign wildcard record"
        );
        assert_eq!(picked(by_ip, shared, &[(own, 1)], ".other").await, None, "TLS would fail");
        assert_eq!(picked(by_ip, shared, &[(own, 1)], own).await, found, "a certificate for each store");
        assert_eq!(
            picked(by_ip, shared, &[(own, 9), (shared, 9)], own).await,
            None,
            "TLS would fail at other stores"
        );
        assert_eq!(
            picked(by_ip, "t.n2.db.example", &[(own, 1)], ".example").await,
            None,
            "already one store's name"
        );

        let (by_name, records) =
            (["a.example", "b.example", "c.example"], [("t.a.example", 1), ("a.example", 1)]);
        assert_eq!(
            picked(by_name, "alias.other.example", &records, ".example").await.as_deref(),
            Some("t.a.example")
        );
    }
}
