"""Starts the servers of the benchmarks in this directory: Pontoon or etcd, secure or open, and reads what they have used.

A secure cluster has mutual TLS for clients and peers. Pontoon then runs as `pontoon init` configures it, with a continuous
backup to a local S3 server, and its client is a tenant with a certificate of its own.
"""

import argparse
import base64
import contextlib
import json
import os
import pathlib
import signal
import ssl
import subprocess
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from launcher import (
    S3_CREDENTIALS,
    Process,
    SecureCluster,
    free_ports,
    run,
    start_s3,
    until,
)

ROOT = pathlib.Path(__file__).resolve().parents[2]
# The limits of a production tenant, set so high that no benchmark reaches them.
LIMITS = ("--storage=8GiB", "--requests=10000000/s")

Json = dict[str, Any]
# Starts a command with an environment.
Launch = Callable[[Sequence[object], dict[str, str]], Process]


@dataclass
class Servers:
    """Running servers. `pontoon` is the binary that sends the load, and `tls` its CA, certificate and key."""

    name: str
    pontoon: str
    clients: list[str]
    processes: list[Process]
    tls: Sequence[pathlib.Path] = ()
    directories: Sequence[pathlib.Path] = ()
    # The start of a command that runs as the admin of a secure cluster.
    admin: Sequence[str] = ()
    compacted_revision: int = 0

    def command(self, endpoints: Sequence[str], *words: object) -> list[str]:
        tls = [f"--{flag}={path}" for flag, path in zip(["cacert", "cert", "key"], self.tls)]
        return [self.pontoon, "--output=json", "--timeout=300s", f"--endpoints={','.join(endpoints)}", *tls, *map(str, words)]

    def bench(self, endpoints: Sequence[str], *words: object) -> Json:
        figures: Json = json.loads(subprocess.check_output(self.command(endpoints, "bench", *words)))
        if figures.get("errors"):
            raise SystemExit(f"{self.name}: {figures['error_kinds']}")
        return figures

    def run(self, *words: object) -> Json:
        """Runs a `pontoon` command, and returns its output."""
        output: Json = json.loads(subprocess.check_output(self.command(self.clients, *words)))
        return output

    def ask(self, server: int, call: str, seconds: float = 5, **fields: object) -> Json:
        """Makes a Maintenance call to one server."""
        return self.post(server, f"maintenance/{call}", fields, seconds)

    def post(self, server: int, path: str, fields: Json, seconds: float, keyspace: str | None = None) -> Json:
        """Makes a call to one server's JSON gateway."""
        context = None
        if self.tls:
            context = ssl.create_default_context(cafile=self.tls[0])
            context.load_cert_chain(self.tls[1], self.tls[2])
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
        url = f"{'https' if self.tls else 'http'}://{self.clients[server]}/v3/{path}"
        headers = {"Host": f"{keyspace}.localhost"} if keyspace else {}
        with opener.open(urllib.request.Request(url, json.dumps(fields).encode(), headers), timeout=seconds) as response:
            output: Json = json.load(response)
            return output

    def leader(self) -> int:
        """Waits for a leader of the client's keyspace, and returns its index."""

        def leaders() -> list[int]:
            for index in range(len(self.clients)):
                with contextlib.suppress(OSError):
                    status = self.ask(index, "status")
                    if status.get("leader") == status["header"]["member_id"]:
                        return [index]
            return []

        return until(f"a leader of {self.name}", leaders)[0]

    def memory(self, server: int, field: str) -> float:
        """Returns a line of /proc/PID/status, in MiB."""
        return read_field(pathlib.Path(f"/proc/{self.processes[server].pid}/status"), f"{field}:") / 1024

    def forget_peak(self, server: int) -> None:
        pathlib.Path(f"/proc/{self.processes[server].pid}/clear_refs").write_text("5")

    def processor_seconds(self) -> float:
        """Returns the CPU time of all servers, including their threads that have ended."""
        # This is the clock id of clock_getcpuclockid(3), which Python lacks. It counts nanoseconds, and /proc/PID/stat ticks.
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in self.processes)

    def until_idle(self) -> None:
        """Waits, for at most 3 s, until the servers use less than a tenth of a core."""
        for _ in range(20):
            before = self.processor_seconds()
            time.sleep(0.15)
            if self.processor_seconds() - before < 0.015:
                return

    def compact(self) -> None:
        """Compacts all history of the client's keyspace, and waits until the servers have removed it."""
        revision = int(self.post(0, "kv/range", {"key": encoded(b"k")}, 60)["header"]["revision"])
        if revision > self.compacted_revision:
            self.post(0, "kv/compaction", {"revision": revision, "physical": True}, 300)
            self.compacted_revision = revision
            self.until_idle()

    def restart(self, server: int, command: Sequence[object] = ()) -> None:
        """Starts a stopped server again, by default with its last command."""
        self.processes[server] = Process(command or self.processes[server].command, clean_environment())

    def stop(self, kill: bool = False) -> None:
        for process in self.processes:
            process.send_signal(signal.SIGKILL if kill else signal.SIGTERM)
        for process in self.processes:
            process.wait()


def encoded(data: bytes) -> str:
    """Encodes a key or a value for the JSON gateway."""
    return base64.b64encode(data).decode()


def read_field(file: pathlib.Path, name: str) -> int:
    return next(int(line.split()[1]) for line in file.read_text().splitlines() if line.startswith(name))


@dataclass
class Usage:
    """Totals of some processes. `threads` has the CPU time of each thread, in nanoseconds, by its name and id."""

    threads: Counter[tuple[str, str]]
    sleeps: int
    written_bytes: int

    @staticmethod
    def of(processes: Sequence[Process]) -> "Usage":
        usage = Usage(Counter(), 0, 0)
        for process in processes:
            usage.written_bytes += read_field(pathlib.Path(f"/proc/{process.pid}/io"), "write_bytes:")
            for task in pathlib.Path(f"/proc/{process.pid}/task").iterdir():
                # A thread may exit meanwhile.
                with contextlib.suppress(OSError):
                    nanoseconds = int((task / "schedstat").read_text().split()[0])
                    usage.threads[(task / "comm").read_text().strip(), task.name] = nanoseconds
                    usage.sleeps += read_field(task / "status", "voluntary_ctxt_switches:")
        return usage

    def since(self, before: "Usage") -> "Usage":
        return Usage(self.threads - before.threads, self.sleeps - before.sleeps, self.written_bytes - before.written_bytes)

    @property
    def cpu_us(self) -> float:
        return self.threads.total() / 1e3


def clean_environment() -> dict[str, str]:
    """Returns the environment of a measured process, which inherits no settings or credentials."""
    # The plaintext clusters of `links.py` listen beyond loopback, in namespaces of their own.
    return {**S3_CREDENTIALS, "PONTOON_UNENCRYPTED": "true", "PONTOON_INSECURE": "true", "PATH": os.environ["PATH"]}


@dataclass
class Member:
    """A server's name, files and addresses."""

    name: str
    files: pathlib.Path
    client: str
    peer: str


def etcd_flags(member: Member, members: Sequence[Member], secure: bool) -> list[str]:
    scheme, files = "https" if secure else "http", member.files
    flags = [f"--name={member.name}", f"--data-dir={files}/data", "--log-level=fatal"]
    flags += [f"--{flag}-client-urls={scheme}://{member.client}" for flag in ["listen", "advertise"]]
    flags += [f"--{flag}-peer-urls={scheme}://{member.peer}" for flag in ["listen", "initial-advertise"]]
    flags.append("--initial-cluster=" + ",".join(f"{it.name}={scheme}://{it.peer}" for it in members))
    for prefix, stem in [("", "store"), ("peer-", "peer")] if secure else []:
        flags += [f"--{prefix}cert-file={files}/{stem}.pem", f"--{prefix}key-file={files}/{stem}.key"]
        flags += [f"--{prefix}trusted-ca-file={files}/{prefix}ca.pem", f"--{prefix}client-cert-auth"]
    return flags


def open_pontoon_flags(member: Member, members: Sequence[Member]) -> list[str]:
    peers = ",".join(f"{it.name}={it.peer}" for it in members)
    listeners = [f"--listen-client={member.client}", f"--listen-peer={member.peer}"]
    return [f"--name={member.name}", f"--data-dir={member.files}/data", f"--initial-cluster={peers}", *listeners]


def until_success(servers: Servers, *words: object, endpoints: Sequence[str] = ()) -> None:
    """Repeats a command, because a new cluster refuses the admin until it has a registry."""
    command = servers.command(endpoints or servers.clients, *words)
    until(servers.name, lambda: run(*command), 0.2)


@contextlib.contextmanager
def start(
    name: str,
    pontoon: str,
    *,
    server: str | None = None,
    is_etcd: bool = False,
    secure: bool = True,
    as_admin: bool = False,
    with_backup: bool = True,
    limits: Sequence[str] = (),
    flags: Sequence[str] = (),
    flags_of: Callable[[int], Sequence[str]] = lambda _: (),
    hosts: Sequence[str] = ("127.0.0.1",) * 3,
    same_ports: bool = False,
    launch: Launch = Process,
    parent: str | None = None,
) -> Iterator[Servers]:
    """Runs a process of `server`, by default `pontoon`, for each of `hosts`. Their data is in a temporary directory below `parent`.

    All get `flags`, and each gets `flags_of` its index. `limits` are flags of `keyspace set` for the tenant of a secure Pontoon.
    With `same_ports`, all servers listen on the same ports, so `hosts` must differ.
    """
    with tempfile.TemporaryDirectory(prefix="servers-", dir=parent) as temporary, contextlib.ExitStack() as running:
        directory, first = pathlib.Path(temporary, "cluster"), free_ports(range(3 * len(hosts) + 1))
        ports = [first + 1 + (0 if same_ports else 3 * n) for n in range(len(hosts))]
        members = [
            Member(f"n{n}", directory / f"stores/n{n}", f"{host}:{port}", f"{host}:{port + 1}")
            for n, (host, port) in enumerate(zip(hosts, ports))
        ]
        servers = Servers(name, pontoon, [it.client for it in members], [], directories=[it.files / "data" for it in members])
        # etcd gets its certificates from `pontoon init` too.
        files = SecureCluster(pontoon, directory, {it.name: it.client for it in members}) if secure else None
        servers.tls, servers.admin = (files.admin_tls, files.admin) if files else ((), ())
        has_tenant = secure and not is_etcd
        backup = f"s3://backups/benchmark?endpoint=http://127.0.0.1:{first}" if has_tenant and with_backup else None
        if backup:
            running.enter_context(start_s3(directory / "bucket", first, "backups"))
        running.callback(servers.stop, kill=True)
        for index, member in enumerate(members):
            member.files.mkdir(parents=True, exist_ok=True)
            own: Sequence[object]
            if is_etcd:
                own = etcd_flags(member, members, secure)
            elif files:
                own = files.serve(member.name, "--log=error", *([f"--backup-to={backup}"] if backup else []))[1:]
                if same_ports:
                    # `pontoon init` may put the metrics of all stores on 127.0.0.1.
                    own = [*own, f"--metrics-listen={hosts[index]}:{ports[index] + 2}"]
            else:
                own = ["serve", "--log=error", *open_pontoon_flags(member, members)]
            servers.processes.append(launch([server or pontoon, *own, *flags, *flags_of(index)], clean_environment()))
        if as_admin:
            until_success(servers, "put", "ready", "1")
        else:
            if has_tenant:
                until_success(servers, "keyspace", "credentials", "tenant", "--create", f"--out-dir={directory}/tenant")
                if limits:
                    servers.run("keyspace", "set", "tenant", *limits)
                servers.tls = [directory / "tenant" / file for file in ["ca.pem", "client.pem", "client.key"]]
                # A store refuses the certificate until it has applied that change of the registry.
                for client in servers.clients:
                    until_success(servers, "put", "ready", "1", endpoints=[client])
            servers.leader()
        yield servers


def start_open(kind: str, arguments: argparse.Namespace, **options: Any) -> contextlib.AbstractContextManager[Servers]:
    """Starts an open cluster of `kind`, "pontoon" or "etcd", with the binary that `arguments` has under that name."""
    return start(kind, arguments.pontoon, server=getattr(arguments, kind), is_etcd=kind == "etcd", secure=False, **options)


def new_parser(description: str | None, profile: str) -> argparse.ArgumentParser:
    """Returns a script's argument parser. `--pontoon` defaults to the build of the Cargo `profile`."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    built = f"target/{profile}/pontoon"
    parser.add_argument("--pontoon", default=str(ROOT / built), help=f"the binary (default: {built})")
    return parser
