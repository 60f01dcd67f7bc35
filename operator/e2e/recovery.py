#!/usr/bin/env python3
"""Runs the manual's recovery procedures on a secure cluster of three stores, under a real kube-apiserver on a keyspace.

Needs kube-apiserver, kube-controller-manager, openssl, ip, unshare and the Python package nanio.
Everything runs in private network, mount and PID namespaces.
"""

import argparse
import contextlib
import http.client
import itertools
import json
import os
import secrets
import select
import shutil
import socket
import ssl
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from launcher import (
    TIMEOUT_SECONDS,
    Failed,
    Process,
    SecureCluster,
    enter_namespaces,
    run,
    until,
    write_backup_key,
)
from rig import (
    S3_ENVIRONMENT,
    ApiServer,
    Object,
    make_certificates,
    start,
    start_s3,
    timed,
)

STORES = {"n1": "127.0.0.1:12379", "n2": "127.0.0.1:22379", "n3": "127.0.0.1:23379"}
BACKUP = "s3://backup/primary"
KEYSPACE = "control-a"
DEPENDENTS = 100


class Cluster(SecureCluster):
    """Stores from `pontoon init` with an encrypted continuous backup, and their S3 server."""

    def __init__(self, directory: Path, pontoon: Path) -> None:
        super().__init__(pontoon, directory / "cluster", STORES)
        self.work = directory
        self.s3 = start_s3(directory)
        self.key_flag = f"--encryption-key={write_backup_key(directory / 'backup.key')}"
        self.bootstrap()

    def bootstrap(self) -> None:
        self.stores = []
        for name in STORES:
            command = self.serve(name, f"--data-dir={self.work / 'data' / name}", f"--backup-to={BACKUP}", self.key_flag)
            self.stores.append(start(self.work / f"{name}.log", command))
        self.until_ready()

    def destroy(self) -> None:
        for store in self.stores:
            store.kill()
        shutil.rmtree(self.work / "data")

    def start_api_server(self) -> ApiServer:
        files = self.work / "credentials"
        flags = run(*self.admin, "keyspace", "credentials", KEYSPACE, "--create", "--print=flags", f"--out-dir={files}", f"--install-dir={files}")
        return ApiServer(self.work, 6443, [word for word in flags.split() if word.startswith("--")])

    def backed_up_revision(self) -> int:
        groups = self.json("backup", "list", BACKUP, self.key_flag)["groups"]
        return max((int(part["last_revision"]) for group in groups if group["name"] == KEYSPACE for part in group["ranges"]), default=0)


class Namespace:
    """A Kubernetes namespace, which the constructor creates, and its ConfigMaps."""

    def __init__(self, api: ApiServer, name: str) -> None:
        self.api, self.name, self.path = api, name, f"/api/v1/namespaces/{name}"
        api.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})

    def create(self, name: str, owner: Object | None = None) -> Object:
        """Returns the new ConfigMap's metadata."""
        owners = [{"apiVersion": "v1", "kind": "ConfigMap", "name": owner["name"], "uid": owner["uid"]}] if owner else []
        created = self.api.call("POST", f"{self.path}/configmaps", {"metadata": {"name": name, "ownerReferences": owners}})
        metadata: Object = created["metadata"]
        return metadata

    def uids(self, query: str = "") -> dict[str, str]:
        found = (item["metadata"] for item in self.api.call("GET", f"{self.path}/configmaps?{query}")["items"])
        return {it["name"]: it["uid"] for it in found if it["name"] != "kube-root-ca.crt"}

    def wait_for_garbage_collector(self) -> None:
        """Returns when the garbage collector has deleted an orphan that is newer than all other ConfigMaps."""
        self.create("orphan", {"name": "missing", "uid": secrets.token_hex(16)})
        until("the garbage collector", lambda: "orphan" not in self.uids(), 0.5)


def rewind(cluster: Cluster, api: ApiServer) -> None:
    """A deleted namespace comes back with an owner and its dependents. The controller manager is stopped only for the rewind."""
    start_controllers = partial(api.component, "kube-controller-manager", "--leader-elect=false")
    controllers = start_controllers()
    shop, other = Namespace(api, "shop"), Namespace(api, "other")
    # The owner's key sorts last, so a rewind in several steps would restore the dependents without it.
    owner = shop.create("z-owner")
    revision = [shop.create(f"dependent-{n}", owner) for n in range(DEPENDENTS)][-1]["resourceVersion"]
    before = shop.uids()
    api.call("DELETE", f"{shop.path}/configmaps/z-owner")
    until("the deletion of the dependents", lambda: not shop.uids(), 0.5)
    api.call("DELETE", shop.path)
    until("the deletion of the namespace", lambda: not api.find(shop.path), 0.5)
    later = other.create("later")

    controllers.kill()
    cluster.json("keyspace", "rewind", KEYSPACE, f"--at={revision}", f"--kubernetes-namespace={shop.name}")
    controllers = start_controllers()
    # The first orphan may be queued among the restored objects. The second one is queued after all of them.
    for _ in range(2):
        shop.wait_for_garbage_collector()
    assert shop.uids() == before, f"{len(shop.uids())} of {len(before)} ConfigMaps survived"
    assert api.call("GET", shop.path)["status"]["phase"] == "Active"
    assert other.uids() == {"later": later["uid"]}
    controllers.kill()


@contextlib.contextmanager
def repeating(action: Callable[[], object]) -> Iterator[None]:
    """Repeats a client's action in the background, also after a failed request. Any other error fails the test."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(0.1):
            with contextlib.suppress(Failed, OSError, http.client.HTTPException):
                action()

    with ThreadPoolExecutor() as pool:
        repeated = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
        repeated.result()


class Informer:
    """Lists and watches a namespace's ConfigMaps as client-go does: it lists again only if its watch gets an error."""

    def __init__(self, namespace: Namespace) -> None:
        self.api, self.path = namespace.api, f"{namespace.path}/configmaps"
        self.names: set[str] = set()
        self.version: str | None = None

    def follow(self) -> None:
        if self.version is None:
            listed = self.api.call("GET", self.path)
            self.names, self.version = {item["metadata"]["name"] for item in listed["items"]}, listed["metadata"]["resourceVersion"]
        for line in self.api.open("GET", f"{self.path}?watch=true&timeoutSeconds=5&resourceVersion={self.version}"):
            event = json.loads(line)
            if event["type"] == "ERROR":
                self.version = None
                return
            metadata = event["object"]["metadata"]
            self.names, self.version = self.names | {metadata["name"]}, metadata["resourceVersion"]


def total_loss(cluster: Cluster, api: ApiServer) -> None:
    """All stores lose their disks while the backup lags. The API server and its clients retry throughout, and are not restarted."""
    drill = Namespace(api, "drill")
    saved = [drill.create(f"saved-{n}") for n in range(20)]
    until("the backup", lambda: cluster.backed_up_revision() >= int(saved[-1]["resourceVersion"]), 0.5)
    cluster.s3.kill()
    lost = {drill.create(f"lost-{n}")["name"] for n in range(20)}
    informer, numbers = Informer(drill), itertools.count()
    written: list[Object] = []
    with repeating(informer.follow):
        until("the informer", lambda: lost <= informer.names)
        last_version = int(api.call("GET", f"{drill.path}/configmaps")["metadata"]["resourceVersion"])
        cluster.destroy()
        with repeating(lambda: written.append(drill.create(f"retried-{next(numbers)}"))):
            cluster.s3 = start_s3(cluster.work)
            cluster.bootstrap()
            restore = [*cluster.admin, "restore", BACKUP, cluster.key_flag]
            until("the dry run", lambda: run(*restore, "--dry-run"), 1)
            with subprocess.Popen(restore, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as interrupted:
                assert interrupted.stderr and any(f"keyspace {KEYSPACE}" in line for line in interrupted.stderr)
                interrupted.kill()
            run(*restore)
            restored_at = time.monotonic()
            until("a write", lambda: written)
            print(f"  the first write succeeded {time.monotonic() - restored_at:.1f} s after the restore")
            until("more writes", lambda: len(written) >= 30)
        assert min(int(it["resourceVersion"]) for it in written) > last_version, "a revision was reused"
        expected = {it["name"]: it["uid"] for it in saved + written}
        until("a consistent list", lambda: expected.items() <= drill.uids().items(), 0.5)
        assert not lost & drill.uids().keys()
        # resourceVersion=0 reads the API server's watch cache.
        until("the watch cache", lambda: drill.uids("resourceVersion=0") == drill.uids(), 0.5)
        until("the informer", lambda: informer.names == drill.uids().keys(), 0.5)
    assert api.process.poll() is None


def terminate_tls(listener: socket.socket, tls: ssl.SSLContext) -> None:
    """Forwards each TLS connection to the S3 server."""

    def forward(client: socket.socket) -> None:
        with contextlib.suppress(OSError), tls.wrap_socket(client, server_side=True) as secure, socket.create_connection(("127.0.0.1", 9000)) as plain:
            while True:
                for source in [secure] if secure.pending() else select.select([secure, plain], [], [])[0]:
                    if not (data := source.recv(1 << 16)):
                        return
                    (plain if source is secure else secure).sendall(data)

    while True:
        threading.Thread(target=forward, args=[listener.accept()[0]], daemon=True).start()


def ca_bundle(directory: Path, pontoon: Path) -> None:
    """Without the system's CA bundle, as in an image from scratch, a store with an HTTPS backup exits and names the fix."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(directory / "tls.crt", directory / "tls.key")
    threading.Thread(target=terminate_tls, args=[socket.create_server(("127.0.0.1", 9443)), tls], daemon=True).start()
    hide = 'for path in /etc/ssl /etc/pki; do [ ! -d $path ] || mount -t tmpfs none $path; done; exec "$@"'
    isolated = ["unshare", "--mount", "sh", "-c", hide, "sh", str(pontoon)]
    backup = "s3://backup/https"
    serve = [*isolated, "serve", f"--data-dir={directory / 'https'}", f"--backup-to={backup}", "--unencrypted"]
    environment = {"PATH": os.environ["PATH"], **S3_ENVIRONMENT, "AWS_ENDPOINT_URL": "https://127.0.0.1:9443"}
    for variables, advice in [({}, "install ca-certificates, or set SSL_CERT_FILE"), ({"SSL_CERT_FILE": "/missing.pem"}, "/missing.pem")]:
        ended = subprocess.run(serve, env=environment | variables, capture_output=True, text=True, check=False, timeout=TIMEOUT_SECONDS)
        assert ended.returncode == 2 and "--backup-to" in ended.stderr and advice in ended.stderr, ended

    # A bundle that lacks the server's CA is found out only by a request, so the store serves and reports it.
    store = start(directory / "https.log", serve, environment | {"SSL_CERT_FILE": str(directory / "cluster" / "admin" / "ca.pem")})
    until("a write", lambda: run(pontoon, "put", "k", "v"), 0.5)
    status = partial(subprocess.run, [str(pontoon), "status"], capture_output=True, text=True, check=False)
    until("the problem", lambda: "UnknownIssuer" in status().stdout, 1)
    store.kill()

    store = start(directory / "https.log", serve, environment | {"SSL_CERT_FILE": str(directory / "ca.crt")})
    until("the upload", lambda: "default" in run(pontoon, "backup", "list", backup), 0.5)
    store.kill()


def main() -> None:
    scenarios = {scenario.__name__: scenario for scenario in [rewind, total_loss]}
    everything = ["ca_bundle", *scenarios]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pontoon", type=Path, help="the pontoon binary")
    parser.add_argument("--only", nargs="+", choices=everything, default=everything)
    args = parser.parse_args()
    enter_namespaces()
    os.environ.update(S3_ENVIRONMENT)
    with tempfile.TemporaryDirectory(prefix="recovery-", ignore_cleanup_errors=True) as name:
        directory, pontoon = Path(name), args.pontoon.resolve()
        try:
            make_certificates(directory)
            cluster = Cluster(directory, pontoon)
            if "ca_bundle" in args.only:
                timed("ca_bundle", partial(ca_bundle, directory, pontoon))
            if chosen := [name for name in scenarios if name in args.only]:
                api = cluster.start_api_server()
                for scenario in chosen:
                    timed(scenario, partial(scenarios[scenario], cluster, api))
        except BaseException:
            for log in sorted(directory.glob("*.log")):
                print(f"--- {log.name}", *(line[:300] for line in log.read_text().splitlines()[-10:]), sep="\n")
            raise
        finally:
            Process.kill_all()


if __name__ == "__main__":
    main()
