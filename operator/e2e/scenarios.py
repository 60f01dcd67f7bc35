"""The controller's behaviour, one function for each topic."""

import hashlib
import json
import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from launcher import Failed, run, until
from rig import STORE_LABELS, STORES, Object, Rig, decode, sign
from tenant import API, Client, EtcdctlClient, Keyspace

SECRETS = "/api/v1/namespaces/team-a/secrets"


def keyspace_names(rig: Rig) -> set[str]:
    return {keyspace["name"] for keyspace in rig.pontoon("keyspace", "list")["keyspaces"]}


def valid_certificates(rig: Rig, keyspace: str) -> list[Object]:
    return [it for it in rig.pontoon("keyspace", "certificates", "list", keyspace)["certificates"] if it["state"] == "valid"]


def is_refused(attempt: Callable[[], object], message: str) -> bool:
    try:
        attempt()
    except Failed as error:
        assert message in str(error), error
        return True
    return False


def settings(rig: Rig) -> None:
    limits = {"requestsPerSecond": 5000, "requestsBurst": 9000, "bytesPerSecond": "10Mi", "bytesBurst": 20_000_000}
    limits |= {"listBytes": "1.5Gi", "watches": 100, "leases": 200, "connections": 300, "class": "Gold"}
    resource = Keyspace(rig, "settings", replicas=1, quota="1Gi", limits=limits, compaction="1000rev")
    resource.client().put("k", "v" * 1000)
    described = resource.describe()
    assert described["closed"] and described["replicas_wanted"] == 1, described
    assert {1 << 30, 5000, 9000, 10 << 20, 20_000_000, 3 << 29, 100, 200, 300, "gold"} <= set(described["limits"].values()), described
    status = until("the size", lambda: status if (status := resource.status()).get("sizeBytes", 0) > 1000 else None)
    assert status["keys"] == 1

    resource.change(replicas=3, quota="2Gi", limits=None, compaction="5m", leaderZone="b", access="Public")
    resource.wait("Applied", "Configured")
    until("three replicas", lambda: resource.status()["liveReplicas"] == 3)
    described = resource.describe()
    assert "closed" not in described and described["leader_zone"] == "b" and described["auto_compaction"] == "5m", described
    assert {value for value in described["limits"].values() if isinstance(value, int) and value} == {2 << 30}, described

    resource.change(leaderZone="nowhere", access="Private")
    assert "no store is in the zone" in json.dumps(resource.wait("Rejected", "Configured"))
    assert resource.wait() and resource.describe()["closed"]
    assert is_refused(lambda: resource.change(quota="much"), "spec.quota")
    assert is_refused(lambda: resource.change(source={"clone": {"name": "x"}}), "source cannot be added")
    assert is_refused(lambda: resource.change(credentials={"secretName": "x"}), "secretName is immutable")


def renewal(rig: Rig) -> None:
    resource = Keyspace(rig, "renewal", credentials={"lifetime": "30s", "overlap": "1h"}, deletionPolicy="Delete")
    first = resource.client()
    until("a renewal", lambda: decode(rig.api.call("GET", f"{SECRETS}/renewal-etcd-client")) != first.data, 0.5)

    resource.change(credentials={"lifetime": "1h"})
    old = resource.client()
    rig.api.call("DELETE", f"{SECRETS}/renewal-etcd-client")
    new = until("a new Secret", resource.client)
    assert new.data["tls.key"] != old.data["tls.key"] and old.is_accepted()
    resource.change(credentials={"overlap": "0s"})
    until("the revocation", lambda: not old.is_accepted())
    assert new.is_accepted()
    resource.delete()


def deletion(rig: Rig) -> None:
    first = Keyspace(rig, "kept")
    client, name = first.client(), first.status()["keyspaceName"]
    client.put("k", "old")
    adopter = Keyspace(rig, "adopter", source={"existing": {"keyspaceName": name}}, deletionPolicy="Delete")
    adopter.wait("InUse")
    adopter.delete()
    assert client.get("k") == "old"
    first.delete()
    assert name in keyspace_names(rig) and not valid_certificates(rig, name)
    assert not rig.api.find(f"{SECRETS}/kept-etcd-client") and not rig.api.find(f"/api/v1/namespaces/{STORES}/services/{name}")

    assert Keyspace(rig, "kept").client().get("k") is None
    adopter = Keyspace(rig, "adopter", source={"existing": {"keyspaceName": name}}, deletionPolicy="Delete")
    assert adopter.client().get("k") == "old"
    adopter.delete()
    assert name not in keyspace_names(rig) and name in json.dumps(rig.pontoon("keyspace", "list", "--deleted"))


def replaced_keyspace(rig: Rig) -> None:
    spared, accepted = (Keyspace(rig, name, deletionPolicy="Delete") for name in ["spared", "accepted"])
    for resource in (spared, accepted):
        name = resource.wait()["keyspaceName"]
        rig.pontoon("keyspace", "delete", name, "--yes")
        resource.wait("KeyspaceMissing")
        rig.pontoon("keyspace", "create", name)
        resource.wait("KeyspaceReplaced")
        assert not valid_certificates(rig, name)
    name = spared.status()["keyspaceName"]
    spared.delete()
    assert name in keyspace_names(rig)
    message = next(it["message"] for it in accepted.status()["conditions"] if it["type"] == "Ready")
    run("kubectl", "annotate", "keyspace", "accepted", "--namespace=team-a", message.split()[-1])
    accepted.client().put("k", "v")


def tenancy(rig: Rig) -> None:
    ours, theirs = Keyspace(rig, "same"), Keyspace(rig, "same", "team-b")
    client, name = ours.client(), ours.status()["keyspaceName"]
    client.put("k", "team-a")
    other = theirs.client()
    assert other.get("k") is None
    other.endpoint = client.endpoint
    assert not other.is_accepted()
    for kind in ["existing", "clone", "backup"]:
        resource = Keyspace(rig, kind, "team-b", source={kind: {"keyspaceName": name}}, deletionPolicy="Delete")
        resource.wait("Forbidden")
        resource.delete()
    assert client.get("k") == "team-a"
    Keyspace(rig, "plain", "team-b", source={"etcd": {"endpoints": ["http://127.0.0.1:12379"]}}).wait("Forbidden")
    rig.pontoon("keyspace", "create", "granted")
    Keyspace(rig, "granted", "team-a", source={"existing": {"keyspaceName": "granted"}}).wait("Forbidden")

    services = f"/api/v1/namespaces/{STORES}/services"
    service = {"metadata": {"name": "granted"}, "spec": {"selector": {"app": "other"}, "ports": [{"port": 80}]}}
    before = rig.api.call("POST", services, service)
    # The Service stands for a resource of another namespace. A second adopter must neither configure nor delete the keyspace.
    second = Keyspace(rig, "second", "team-b", source={"existing": {"keyspaceName": "granted"}}, deletionPolicy="Delete")
    second.wait("NameConflict")
    assert "keyspaceId" not in second.status()
    second.delete()
    assert "granted" in keyspace_names(rig)
    granted = Keyspace(rig, "granted", "team-b", source={"existing": {"keyspaceName": "granted"}})
    granted.wait("NameConflict")
    assert rig.api.call("DELETE", f"{services}/granted")["spec"] == before["spec"]
    granted.client().put("k", "v")

    before = rig.api.call("POST", SECRETS, {"metadata": {"name": "taken"}, "stringData": {"password": "dummy"}})
    resource = Keyspace(rig, "conflict", credentials={"secretName": "taken"})
    resource.wait("NameConflict")
    resource.delete()
    assert rig.api.call("GET", f"{SECRETS}/taken") == before


def layouts(rig: Rig) -> None:
    names = {"kamaji": "Kamaji", "hypershift": "HyperShift", "capi": "ClusterAPI", "vcluster": "VCluster"}
    kamaji, hypershift, capi, vcluster = (Keyspace(rig, name, credentials={"layout": layout}) for name, layout in names.items())

    client = Client(rig, "team-a", hypershift.wait()["secretName"], ("etcd-client-ca.crt", "etcd-client.crt", "etcd-client.key"))
    until("HyperShift's Secret", lambda: client.etcdctl("put", "k", "v"))

    client = capi.client()
    assert rig.api.find(f"{SECRETS}/capi-apiserver-etcd-client")
    client.ca.write_text(decode(rig.api.call("GET", f"{SECRETS}/capi-etcd"))["tls.crt"])
    client.etcdctl("put", "k", "v")

    client = vcluster.client()
    external = json.loads(client.data["values.yaml"])["controlPlane"]["backingStore"]["etcd"]["external"]
    assert f"https://{external['endpoint']}" == client.endpoint
    client.etcdctl("member", "list")

    root = kamaji.client(EtcdctlClient)
    path = f"/apis/kamaji.clastix.io/v1alpha1/datastores/{kamaji.status()['dataStore']}"
    assert [f"https://{it}" for it in rig.api.call("GET", path)["spec"]["endpoints"]] == [root.endpoint]
    assert kamaji.describe()["auto_compaction"] == "5m"
    root.etcdctl("user", "add", "tcp", "--no-password")
    root.etcdctl("role", "add", "tcp")
    root.etcdctl("role", "grant-permission", "tcp", "readwrite", "--prefix", "/tcp/")
    root.etcdctl("user", "grant-role", "tcp", "tcp")
    # Kamaji signs each control plane's certificate itself.
    user = kamaji.client(EtcdctlClient)
    sign(user.directory, "tls", "tcp", user.ca, user.directory / "ca.key")
    user.etcdctl("put", "/tcp/k", "v")
    assert is_refused(lambda: user.etcdctl("put", "/other/k", "v"), "permission denied")
    # Kamaji's finalizer keeps a DataStore while control planes use it.
    rig.api.call("PATCH", path, {"metadata": {"finalizers": ["kamaji.clastix.io/TenantControlPlane"]}})
    rig.api.call("DELETE", kamaji.path)
    kamaji.wait("InUse")
    user.etcdctl("put", "/tcp/k", "v")
    rig.api.call("PATCH", path, {"metadata": {"finalizers": None}})
    kamaji.wait_until_gone()


def kamaji_namespace(rig: Rig) -> None:
    namespace = "/api/v1/namespaces/leaving"
    rig.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": "leaving"}})
    resource, secret = Keyspace(rig, "control", "leaving", credentials={"layout": "Kamaji"}), f"{namespace}/secrets/control-etcd-client"
    first = resource.client(EtcdctlClient)
    rig.api.call("DELETE", secret)
    until("a new Secret", lambda: decode(rig.api.call("GET", secret)) != first.data)
    client = resource.client(EtcdctlClient)

    data_store = "/apis/kamaji.clastix.io/v1alpha1/datastores/leaving.control"
    rig.api.call("PATCH", data_store, {"metadata": {"finalizers": ["kamaji.clastix.io/TenantControlPlane"]}})
    rig.api.call("DELETE", namespace)
    probe = {"metadata": {"name": "probe"}}
    until("the admission", lambda: is_refused(lambda: rig.api.call("POST", f"{namespace}/secrets?dryRun=All", probe), "being terminated"))
    # The namespace controller may delete the Secret first, and a whole pass may run before it deletes the resource.
    rig.api.call("DELETE", secret)
    resource.change(quota="1Gi")
    resource.wait()
    rig.api.call("DELETE", resource.path)
    resource.wait("InUse")
    assert decode(rig.api.call("GET", secret)) == client.data
    client.put("k", "v")
    rig.api.call("PATCH", data_store, {"metadata": {"finalizers": None}})
    resource.wait_until_gone()
    assert not rig.api.find(secret)


def recreated_namespace(rig: Rig) -> None:
    """A namespace inherits nothing from an earlier one of its name, until an administrator grants it that one's tag."""
    path, namespace = "/api/v1/namespaces/reused", {"metadata": {"name": "reused"}}
    rig.api.call("POST", "/api/v1/namespaces", namespace)
    first = Keyspace(rig, "control", "reused")
    client, name = first.client(), first.status()["keyspaceName"]
    client.put("k", "first tenant")
    first.delete()
    legacy = f"reused-old-{hashlib.sha256(b'reused').hexdigest()[:16]}-11111111"
    rig.pontoon("keyspace", "create", legacy)
    rig.api.call("DELETE", path)
    rig.api.call("PUT", f"{path}/finalize", rig.api.call("GET", path) | {"spec": {"finalizers": []}})
    until("the new namespace", lambda: rig.api.call("POST", "/api/v1/namespaces", namespace))

    for kind, keyspace in [("existing", name), ("clone", name), ("backup", name), ("existing", legacy)]:
        resource = Keyspace(rig, kind, "reused", source={kind: {"keyspaceName": keyspace}}, deletionPolicy="Delete")
        resource.wait("Forbidden")
        resource.delete()
    assert {name, legacy} <= keyspace_names(rig) and Keyspace(rig, "control", "reused").client().get("k") is None

    # A resource keeps the keyspace that release 0.4 gave it, which the owner of the keyspace's Service shows.
    holder = Keyspace(rig, "holder", "reused", source={"existing": {"keyspaceName": legacy}})
    labels = {"pontoon.dev/owner-uid": rig.api.call("GET", holder.path)["metadata"]["uid"]}
    service = {"metadata": {"name": legacy, "labels": labels}, "spec": {"selector": STORE_LABELS, "ports": [{"name": "client", "port": 2379}]}}
    rig.api.call("POST", f"/api/v1/namespaces/{STORES}/services", service)
    holder.change(quota="1Gi")
    holder.client().put("k", "kept")
    assert Keyspace(rig, "copy", "reused", source={"clone": {"name": "holder"}}).client().get("k") == "kept"

    adopter = Keyspace(rig, "adopter", "reused", source={"existing": {"keyspaceName": name}})
    message = next(it["message"] for it in adopter.wait("Forbidden")["conditions"] if it["type"] == "Ready")
    rig.helm("upgrade", message.split()[-1])
    rig.controller.kill()
    rig.start_controller()
    assert adopter.client().get("k") == "first tenant"


def restored_cluster(rig: Rig) -> None:
    """Recreates resources as Velero does: with new UIDs and no status, and with the objects that they owned."""
    resources = [Keyspace(rig, name) for name in ["annotated", "bare"]]
    names = [resource.wait()["keyspaceName"] for resource in resources]
    clients = [resource.client() for resource in resources]
    for client in clients:
        client.put("k", "old")
    rig.controller.kill()
    for resource in resources:
        saved = rig.api.call("PATCH", resource.path, {"metadata": {"finalizers": None}})
        rig.api.call("DELETE", resource.path)
        saved["metadata"] = {"name": resource.name, "annotations": saved["metadata"]["annotations"] if resource.name == "annotated" else {}}
        rig.api.call("POST", resource.path.rpartition("/")[0], saved)
    rig.restart_controller()

    message = next(it["message"] for it in resources[1].wait("EarlierKeyspace")["conditions"] if it["type"] == "Ready")
    run("kubectl", "annotate", "keyspace", "bare", "--namespace=team-a", message.split()[-1])
    for resource, name, old_client in zip(resources, names, clients, strict=True):
        assert resource.wait()["keyspaceName"] == name
        assert resource.client().get("k") == old_client.get("k") == "old"
        assert [it for it in keyspace_names(rig) if it.startswith(f"team-a-{resource.name}-")] == [name]
        resource.delete()
        assert name in keyspace_names(rig) and not rig.api.find(f"{SECRETS}/{resource.name}-etcd-client")


def clone_and_backup(rig: Rig) -> None:
    original = Keyspace(rig, "original", deletionPolicy="Delete")
    client = original.client()
    revision = client.put("k", "first")
    written = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 2))
    restorable = until("the backup", lambda: at if (at := original.status().get("lastRestorableTime", "")) > written else None)
    client.put("k", "second")

    clone = Keyspace(rig, "clone", source={"clone": {"name": "original"}}, deletionPolicy="Delete")
    assert clone.client().get("k") == "second"
    client.endpoint = clone.status()["endpoint"]
    assert not client.is_accepted()

    failing = Keyspace(rig, "future", source={"backup": {"name": "original", "revision": 999}})
    restored = Keyspace(rig, "by-revision", source={"backup": {"name": "original", "revision": revision}}, deletionPolicy="Delete")
    assert restored.client().get("k") == "first"
    restored.delete()
    assert "secretName" not in failing.wait("SourceFailed")
    failing.delete()
    assert not any(name.startswith("team-a-future") for name in keyspace_names(rig))
    assert original.client().get("k") == "second", "deleting a copy leaves the original's certificate alone"

    name = original.status()["keyspaceName"]
    original.delete()
    assert Keyspace(rig, "by-time", source={"backup": {"keyspaceName": name, "time": restorable}}).client().get("k") == "first"


def import_etcd(rig: Rig) -> None:
    ca, certificate, key = (rig.directory / file for file in ["ca.crt", "tls.crt", "tls.key"])
    rig.etcd("source", "https", 22379, f"--trusted-ca-file={ca}", f"--cert-file={certificate}", f"--key-file={key}", "--client-cert-auth")
    # This certificate is no user of the etcd, so the import must also use the password.
    sign(rig.directory, "import", "import", ca, rig.directory / "ca.key")
    data = {"ca.crt": ca.read_text(), "endpoints": "https://127.0.0.1:22379", "username": "root", "password": "dummy"}
    data |= {f"tls.{suffix}": (rig.directory / f"import.{suffix}").read_text() for suffix in ["crt", "key"]}
    rig.api.call("POST", SECRETS, {"metadata": {"name": "old-etcd"}, "stringData": data})
    etcd = Client(rig, "team-a", "old-etcd")
    until("the etcd", lambda: etcd.etcdctl("put", "before", "1"))
    etcd.etcdctl("user", "add", "root:dummy")
    etcd.etcdctl("auth", "enable")

    source = {"endpoints": [etcd.endpoint], "secretName": "old-etcd", "quietFor": "1s"}
    resource = Keyspace(rig, "imported", source={"etcd": source}, credentials={"layout": "Kamaji"})
    assert "secretName" not in resource.wait("Following")
    rig.restart_controller()
    revision = json.loads(etcd.etcdctl("--user=root:dummy", "put", "after", "2", "--write-out=json"))["header"]["revision"]
    resource.change(source={"etcd": {"cutOver": True}})
    client = resource.client(EtcdctlClient)
    assert (client.get("before"), client.get("after"), client.put("next", "3")) == ("1", "2", revision + 1)


def kills(rig: Rig) -> None:
    """Kills the controller at random times while it creates, clones and deletes."""

    def kill_until(what: str, holds: Callable[[list[Object]], bool]) -> int:
        count = 0

        def attempt() -> bool:
            nonlocal count
            count += 1
            rig.restart_controller()
            # The intervals grow, so that a slow machine finishes too.
            time.sleep(random.uniform(0.02, 0.1 + 0.06 * count))
            return holds(rig.api.call("GET", f"{API}/namespaces/kills/keyspaces")["items"])

        until(what, attempt, 0)
        return count

    rig.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": "kills"}})
    original = Keyspace(rig, "original", "kills", deletionPolicy="Delete")
    original.client().put("k", "v")
    sources: list[Object] = [{}] * 5 + [{"source": {"clone": {"name": "original"}}}] * 2
    resources = [Keyspace(rig, f"n{n}", "kills", deletionPolicy="Delete", **source) for n, source in enumerate(sources)]
    count = kill_until("the creations", lambda items: all("secretName" in item.get("status", {}) for item in items))
    for resource, source in zip(resources, sources, strict=True):
        assert resource.client().get("k") == ("v" if source else None)
        assert len(valid_certificates(rig, resource.status()["keyspaceName"])) == 1
    assert sum(name.startswith("kills-") for name in keyspace_names(rig)) == len(resources) + 1
    rig.api.call("DELETE", f"{API}/namespaces/kills/keyspaces")
    count += kill_until("the deletions", lambda items: not items)
    assert not any(name.startswith("kills-") for name in keyspace_names(rig))
    assert not rig.api.call("GET", "/api/v1/namespaces/kills/secrets")["items"]
    print(f"  the controller was killed {count} times")


def scaling(rig: Rig) -> None:
    def stores() -> dict[str, Object]:
        return {store["name"]: store for store in rig.pontoon("store", "list")["stores"] if store["state"] != "left"}

    def grow(replicas: int) -> None:
        rig.helm("upgrade", f"replicas={replicas}")
        rig.sync_stores()
        until(f"{replicas} stores", lambda: [store["state"] for store in stores().values()] == ["member"] * replicas)

    def shrink(verb: str, *values: str) -> None:
        with ThreadPoolExecutor() as pool:
            helm = pool.submit(rig.helm, verb, *values)
            rig.run_job("pontoon-scale-down")
            helm.result()
        rig.sync_stores()
        assert list(stores()) == sorted(rig.stores) == ["pontoon-z0-0", "pontoon-z1-0", "pontoon-z2-0"]

    grow(5)
    resource = Keyspace(rig, "single", replicas=1)
    client = resource.client()
    client.put("k", "v")
    # The keyspace's only replica is on a store that will go.
    name = resource.status()["keyspaceName"]
    if resource.describe()["replicas"] != [stores()["pontoon-z1-1"]["store"]]:
        until("the move", lambda: rig.pontoon("keyspace", "move", name, "--to=pontoon-z1-1"))

    # With two of five stores down, removing a third would cost the registry its quorum.
    down = ["pontoon-z0-1", "pontoon-z2-0"]
    for pod in down:
        rig.stores.pop(pod).kill()
    until("two dead stores", lambda: [name for name, store in stores().items() if not store["alive"]] == down)
    assert is_refused(lambda: shrink("upgrade", "replicas=3"), "pre-upgrade hooks failed")
    assert "cannot be removed now" in (rig.directory / "pontoon-scale-down.log").read_text()
    rig.sync_stores()
    until("five stores", lambda: [store["alive"] for store in stores().values()] == [True] * 5)

    shrink("upgrade", "replicas=3")
    assert until("the key", lambda: client.get("k")) == "v"
    grow(4)
    shrink("rollback")


ALL = [settings, renewal, deletion, replaced_keyspace, tenancy, layouts, kamaji_namespace, clone_and_backup, import_etcd]
# These affect every resource, so they run alone.
EXCLUSIVE = [recreated_namespace, restored_cluster, kills, scaling]
