"""Three servers of Pontoon or etcd on loopback, secure or open, and what their processes have used.

A secure cluster has mutual TLS for clients and peers. Pontoon then runs as `pontoon init` configures it, with a continuous
backup to a local S3 server, and its client is a tenant with a certificate of its own.
"""

import contextlib
import json
import os
import pathlib
import random
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

Json = dict[str, Any]
Process = subprocess.Popen[bytes]
START_TIMEOUT_S = 60
# The dummy credentials of the local S3 server.
ACCESS_KEY, SECRET_KEY = "benchmark", "benchmark-secret"


@dataclass
class Servers:
    """Running servers. `pontoon` is the binary that sends the load, and `tls` its CA, certificate and key."""

    name: str
    pontoon: str
    clients: list[str]
    processes: list[Process]
    tls: Sequence[pathlib.Path] = ()

    def command(self, endpoints: Sequence[str], *words: object) -> list[str]:
        tls = [f"--{flag}={path}" for flag, path in zip(["cacert", "cert", "key"], self.tls)]
        return [self.pontoon, "--output=json", "--timeout=300s", f"--endpoints={','.join(endpoints)}", *tls, *map(str, words)]

    def bench(self, endpoints: Sequence[str], *words: object) -> Json:
        figures: Json = json.loads(subprocess.check_output(self.command(endpoints, "bench", *words)))
        if figures.get("errors"):
            raise SystemExit(f"{self.name}: {figures['error_kinds']}")
        return figures

    def leader(self) -> int:
        """Waits for a leader of the client's keyspace, and returns its index."""
        context = None
        if self.tls:
            context = ssl.create_default_context(cafile=self.tls[0])
            context.load_cert_chain(self.tls[1], self.tls[2])
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            for index, client in enumerate(self.clients):
                url = f"{'https' if self.tls else 'http'}://{client}/v3/maintenance/status"
                with contextlib.suppress(OSError), opener.open(url, b"{}", timeout=5) as response:
                    status = json.load(response)
                    if status.get("leader") == status["header"]["member_id"]:
                        return index
            time.sleep(0.1)
        raise SystemExit(f"{self.name} has no leader after {START_TIMEOUT_S} s")


@dataclass
class Usage:
    """Totals of some processes. `threads` has the CPU time of each thread, in nanoseconds, by its name and id."""

    threads: Counter[tuple[str, str]]
    sleeps: int
    written_bytes: int

    @staticmethod
    def of(processes: Sequence[Process]) -> "Usage":
        def field(file: pathlib.Path, name: str) -> int:
            return next(int(line.split()[1]) for line in file.read_text().splitlines() if line.startswith(name))

        usage = Usage(Counter(), 0, 0)
        for process in processes:
            usage.written_bytes += field(pathlib.Path(f"/proc/{process.pid}/io"), "write_bytes:")
            for task in pathlib.Path(f"/proc/{process.pid}/task").iterdir():
                # A thread may exit meanwhile.
                with contextlib.suppress(OSError):
                    nanoseconds = int((task / "schedstat").read_text().split()[0])
                    usage.threads[(task / "comm").read_text().strip(), task.name] = nanoseconds
                    usage.sleeps += field(task / "status", "voluntary_ctxt_switches:")
        return usage

    def since(self, before: "Usage") -> "Usage":
        return Usage(self.threads - before.threads, self.sleeps - before.sleeps, self.written_bytes - before.written_bytes)

    @property
    def cpu_us(self) -> float:
        return self.threads.total() / 1e3


def free_ports(count: int) -> int:
    """Returns the first of `count` consecutive free ports, below the range of ephemeral ports."""
    while True:
        first = random.randrange(10_000, 30_000)
        with contextlib.suppress(OSError), contextlib.ExitStack() as sockets:
            for port in range(first, first + count):
                sockets.enter_context(socket.create_server(("127.0.0.1", port)))
            return first


def spawn(running: contextlib.ExitStack, command: Sequence[object], **environment: str) -> Process:
    """Starts a process that inherits no settings or credentials, and is killed when `running` closes."""
    environment["PATH"] = os.environ["PATH"]
    process = subprocess.Popen([*map(str, command)], env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    running.enter_context(process)
    running.callback(process.kill)
    return process


def until_listening(port: int) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.05)
    raise SystemExit(f"nothing listens on port {port} after {START_TIMEOUT_S} s")


def start_bucket(running: contextlib.ExitStack, directory: pathlib.Path, port: int) -> str:
    """Starts an S3 server (the Python package nanio), and returns the URL of a backup in it."""
    (directory / "backups").mkdir(parents=True)
    flags = ["--host=127.0.0.1", f"--port={port}", f"--data-dir={directory}", "--no-access-log", "--log-level=error"]
    spawn(running, [sys.executable, "-m", "nanio", "serve", *flags], NANIO_ACCESS_KEY=ACCESS_KEY, NANIO_SECRET_KEY=SECRET_KEY)
    until_listening(port)
    return f"s3://backups/benchmark?endpoint=http://127.0.0.1:{port}"


def etcd_flags(files: pathlib.Path, name: str, ports: dict[str, int], secure: bool) -> list[str]:
    def url(port: int) -> str:
        return f"{'https' if secure else 'http'}://127.0.0.1:{port}"

    flags = [f"--name={name}", f"--data-dir={files}/data", "--log-level=fatal"]
    flags += [f"--{flag}-client-urls={url(ports[name])}" for flag in ["listen", "advertise"]]
    flags += [f"--{flag}-peer-urls={url(ports[name] + 1)}" for flag in ["listen", "initial-advertise"]]
    flags.append("--initial-cluster=" + ",".join(f"{member}={url(port + 1)}" for member, port in ports.items()))
    for prefix, stem in [("", "store"), ("peer-", "peer")] if secure else []:
        flags += [f"--{prefix}cert-file={files}/{stem}.pem", f"--{prefix}key-file={files}/{stem}.key"]
        flags += [f"--{prefix}trusted-ca-file={files}/{prefix}ca.pem", f"--{prefix}client-cert-auth"]
    return flags


def open_pontoon_flags(files: pathlib.Path, name: str, ports: dict[str, int]) -> list[str]:
    members = ",".join(f"{member}=127.0.0.1:{port + 1}" for member, port in ports.items())
    listeners = [f"--listen-client=127.0.0.1:{ports[name]}", f"--listen-peer=127.0.0.1:{ports[name] + 1}"]
    return [f"--name={name}", f"--data-dir={files}/data", f"--initial-cluster={members}", *listeners]


def create_tenant(servers: Servers, directory: pathlib.Path) -> None:
    """Creates a keyspace with the admin's certificate, and replaces that certificate with the tenant's."""
    create = servers.command(servers.clients, "keyspace", "credentials", "tenant", "--create", f"--out-dir={directory}")
    deadline = time.monotonic() + START_TIMEOUT_S
    # A new cluster refuses the admin until it has a registry.
    while (result := subprocess.run(create, check=False, capture_output=True, text=True)).returncode:
        if time.monotonic() > deadline:
            raise SystemExit(f"{servers.name}: {result.stderr}")
        time.sleep(0.2)
    servers.tls = [directory / file for file in ["ca.pem", "client.pem", "client.key"]]


@contextlib.contextmanager
def start(
    name: str, pontoon: str, *, server: str | None = None, is_etcd: bool = False, secure: bool = True, flags: Sequence[str] = ()
) -> Iterator[Servers]:
    """Runs three processes of `server`, by default `pontoon`, with their data in a temporary directory."""
    server = server or pontoon
    with tempfile.TemporaryDirectory(prefix="servers-") as temporary, contextlib.ExitStack() as running:
        directory, first = pathlib.Path(temporary, "cluster"), free_ports(10)
        ports = {f"n{n}": first + 3 * n for n in range(3)}
        members = [f"{member}=127.0.0.1:{port}" for member, port in ports.items()]
        # etcd gets its certificates from `pontoon init` too.
        subprocess.run([pontoon, "init", *members, f"--out-dir={directory}"], check=True, capture_output=True)
        backup = start_bucket(running, directory / "bucket", first + 9) if secure and not is_etcd else None
        servers = Servers(name, pontoon, [f"127.0.0.1:{port}" for port in ports.values()], [])
        for member in ports:
            files = directory / "stores" / member
            if is_etcd:
                own = etcd_flags(files, member, ports, secure)
            elif secure:
                own = ["serve", "--log=error", f"--config={files}/pontoon.toml", f"--backup-to={backup}"]
            else:
                own = ["serve", "--log=error", *open_pontoon_flags(files, member, ports)]
            credentials = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}
            servers.processes.append(spawn(running, [server, *own, *flags], **credentials))
        if secure:
            servers.tls = [directory / "admin" / file for file in ["ca.pem", "admin.pem", "admin.key"]]
        if secure and not is_etcd:
            for port in ports.values():
                until_listening(port)
            create_tenant(servers, directory / "tenant")
        servers.leader()
        yield servers
