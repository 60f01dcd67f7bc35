#!/usr/bin/env python3
"""Benchmarks of `pontoon keyspace usage`, and of the cost of recording the authors of writes.

    ./inspection.py usage --keys 1000000
    ./inspection.py authors --pairs 100 [--secure]

Each starts its own three stores on loopback, and stops only those.
"""

import argparse
import contextlib
import http.client
import json
import os
import pathlib
import random
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from storage import call, encoded

Json = dict[str, Any]
TXN_KEYS = 125
RESOURCES = ["events", "events", "events", "pods", "pods", "configmaps", "secrets", "leases"]


@dataclass
class Cluster:
    """Three running stores. `command` is the start of a command line that calls them."""

    command: list[str]
    client: str
    stores: list[subprocess.Popen[bytes]]

    def run(self, *words: object) -> Json:
        done = subprocess.run([*self.command, *map(str, words)], check=True, stdout=subprocess.PIPE, text=True)
        result: Json = json.loads(done.stdout)
        return result

    def cpu_seconds(self) -> float:
        stats = [pathlib.Path(f"/proc/{store.pid}/stat").read_text().rsplit(")", 1)[1].split() for store in self.stores]
        return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


def free_ports(count: int) -> int:
    """Returns the first of `count` consecutive free ports, below the range of ephemeral ports."""
    while True:
        first = random.randrange(10_000, 30_000)
        with contextlib.suppress(OSError), contextlib.ExitStack() as sockets:
            for port in range(first, first + count):
                sockets.enter_context(socket.create_server(("127.0.0.1", port)))
            return first


@contextlib.contextmanager
def cluster(pontoon: str, secure: bool) -> Iterator[Cluster]:
    """Starts three stores: in plaintext, or as `pontoon init` configures them, with mutual TLS and an admin."""
    with tempfile.TemporaryDirectory(prefix="inspection-") as directory, contextlib.ExitStack() as running:
        first = free_ports(9)
        ports = {f"n{n}": first + 3 * n for n in range(3)}
        if secure:
            members = [f"{name}=127.0.0.1:{port}" for name, port in ports.items()]
            subprocess.run([pontoon, "init", *members, "--out-dir", directory], check=True, capture_output=True)
            flags = [["--config", f"{directory}/stores/{name}/pontoon.toml"] for name in ports]
            access = ["--config", f"{directory}/admin/pontoon.toml"]
        else:
            peers = ",".join(f"{name}=127.0.0.1:{port + 1}" for name, port in ports.items())
            flags = [
                [f"--name={name}", f"--data-dir={directory}/{name}", f"--initial-cluster={peers}"]
                + [f"--listen-client=127.0.0.1:{port}", f"--listen-peer=127.0.0.1:{port + 1}"]
                for name, port in ports.items()
            ]
            access = ["--endpoints", ",".join(f"127.0.0.1:{port}" for port in ports.values())]
        stores = []
        for own in flags:
            stores.append(running.enter_context(subprocess.Popen([pontoon, "serve", "--log=error", *own], stdout=subprocess.DEVNULL)))
            running.callback(stores[-1].terminate)
        command = [pontoon, "--output=json", "--timeout=60s", *access]
        deadline = time.monotonic() + 60
        while subprocess.run([*command, "put", "ready", "1"], capture_output=True, check=False).returncode:
            if time.monotonic() > deadline:
                raise SystemExit("inspection.py: the cluster accepts no write after a minute")
            time.sleep(0.2)
        yield Cluster(command, f"127.0.0.1:{first}", stores)


def write_objects(address: str, batches: range, value_bytes: int) -> None:
    """Writes keys like those of Kubernetes: five resources in 500 namespaces."""
    connection, value = http.client.HTTPConnection(address, timeout=300), encoded("v" * value_bytes)
    for batch in batches:
        numbers = range(batch * TXN_KEYS, (batch + 1) * TXN_KEYS)
        keys = [f"/registry/{RESOURCES[n % 8]}/ns-{n // 8 % 500}/object-{n}" for n in numbers]
        call(connection, "kv/txn", success=[{"request_put": {"key": encoded(key), "value": value}} for key in keys])


def usage(arguments: argparse.Namespace) -> None:
    """Times the whole command. A tenth of the keys is written twice, so that there is history."""
    with cluster(arguments.pontoon, secure=False) as stores, ThreadPoolExecutor(4) as pool:
        for batches in [arguments.keys // TXN_KEYS, arguments.keys // TXN_KEYS // 10]:
            parts = [range(start, batches, 4) for start in range(4)]
            list(pool.map(lambda part: write_objects(stores.client, part, arguments.value_bytes), parts))
        for words in [[], ["/registry/events/"], ["--depth", "3", "--top", "100"]]:
            times = []
            for _ in range(11):
                began = time.monotonic()
                report = stores.run("keyspace", "usage", "default", *words)
                times.append(1000 * (time.monotonic() - began))
            rows = report["prefixes"]
            print(
                f"usage {' '.join(words)}: {rows[0]['keys']:,} keys in {len(rows)} prefixes; "
                f"first {times[0]:.0f} ms, median {statistics.median(times):.0f} ms, slowest {max(times):.0f} ms"
            )


def authors(arguments: argparse.Namespace) -> None:
    """Measures pairs of runs in one cluster, with recording off and on. The order within a pair alternates.

    Many short runs cancel the drift of a shared machine better than a few long ones.
    """
    with cluster(arguments.pontoon, arguments.secure) as stores:

        def measure(records: bool) -> tuple[float, float]:
            stores.run("keyspace", "limit", "default", f"--record-authors={str(records).lower()}")
            before = stores.cpu_seconds()
            figures = stores.run("bench", "put", "--keep", "--clients=64", "--warm-up=0s", f"--duration={1000 * arguments.seconds:.0f}ms")
            if figures["errors"]:
                raise SystemExit(f"inspection.py: {figures['error_kinds']}")
            cpu_us = 1e6 * (stores.cpu_seconds() - before) / figures["requests"]
            stores.run("put", "probe", "1")
            if bool(stores.run("history", "probe", "--limit=1")["versions"][0].get("author")) != records:
                raise SystemExit("inspection.py: the keyspace has not followed --record-authors")
            return figures["requests"] / arguments.seconds, cpu_us

        measure(False)
        pairs = [{records: measure(records) for records in [n % 2 == 0, n % 2 == 1]} for n in range(arguments.pairs)]
        for column, title in enumerate(["puts/s", "us of the stores' CPU per put"]):
            off, on = (statistics.median(pair[records][column] for pair in pairs) for records in [False, True])
            ratios = sorted(pair[True][column] / pair[False][column] for pair in pairs)
            # The distribution-free confidence interval of a median: 1.96 * sqrt(n) / 2 ranks to each side.
            rank = max(0, int(len(ratios) / 2 - 0.98 * len(ratios) ** 0.5) - 1)
            print(
                f"{title}: off {off:,.1f}, on {on:,.1f}; median ratio {statistics.median(ratios):.3f}, "
                f"95 % interval {ratios[rank]:.3f} to {ratios[-1 - rank]:.3f}"
            )


def main() -> None:
    benchmarks = {run.__name__: run for run in [usage, authors]}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    built = pathlib.Path(__file__).resolve().parents[2] / "target/release/pontoon"
    parser.add_argument("benchmark", choices=benchmarks)
    parser.add_argument("--pontoon", default=str(built), help="the binary (default: target/release/pontoon)")
    parser.add_argument("--keys", type=int, default=1_000_000, help="usage: the number of keys")
    parser.add_argument("--value-bytes", type=int, default=256, help="usage: the size of each value")
    parser.add_argument("--pairs", type=int, default=100, help="authors: the number of pairs, 2 or more")
    parser.add_argument("--seconds", type=float, default=0.4, help="authors: the length of each run")
    parser.add_argument("--secure", action="store_true", help="authors: use mutual TLS, an admin and a private keyspace")
    arguments = parser.parse_args()
    benchmarks[arguments.benchmark](arguments)


if __name__ == "__main__":
    main()
