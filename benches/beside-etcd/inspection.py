#!/usr/bin/env python3
"""Benchmarks of `pontoon keyspace usage`, and of the cost of recording the authors of writes.

    ./inspection.py usage --keys 1000000
    ./inspection.py authors --pairs 100 [--secure]

Each starts its own three stores on loopback, and stops only those.
"""

import argparse
import http.client
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import servers
from storage import call, encoded

TXN_KEYS = 125
RESOURCES = ["events", "events", "events", "pods", "pods", "configmaps", "secrets", "leases"]


def write_objects(address: str, batches: range, value_bytes: int) -> None:
    """Writes keys like those of Kubernetes: five resources in 500 namespaces."""
    connection, value = http.client.HTTPConnection(address, timeout=300), encoded("v" * value_bytes)
    for batch in batches:
        numbers = range(batch * TXN_KEYS, (batch + 1) * TXN_KEYS)
        keys = [f"/registry/{RESOURCES[n % 8]}/ns-{n // 8 % 500}/object-{n}" for n in numbers]
        call(connection, "kv/txn", success=[{"request_put": {"key": encoded(key), "value": value}} for key in keys])


def usage(arguments: argparse.Namespace) -> None:
    """Times the whole command. A tenth of the keys is written twice, so that there is history."""
    with servers.start_open("pontoon", arguments) as stores, ThreadPoolExecutor(4) as pool:
        for batches in [arguments.keys // TXN_KEYS, arguments.keys // TXN_KEYS // 10]:
            parts = [range(start, batches, 4) for start in range(4)]
            list(pool.map(lambda part: write_objects(stores.clients[0], part, arguments.value_bytes), parts))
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
    with servers.start("pontoon", arguments.pontoon, secure=arguments.secure, as_admin=True) as stores:

        def measure(records: bool) -> tuple[float, float]:
            stores.run("keyspace", "set", "default", f"--record-authors={str(records).lower()}")
            before = stores.processor_seconds()
            figures = stores.run("bench", "put", "--keep", "--clients=64", "--warm-up=0s", f"--duration={1000 * arguments.seconds:.0f}ms")
            if figures["errors"]:
                raise SystemExit(f"inspection.py: {figures['error_kinds']}")
            cpu_us = 1e6 * (stores.processor_seconds() - before) / figures["requests"]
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
    parser = servers.new_parser(__doc__, "release")
    parser.add_argument("benchmark", choices=benchmarks)
    parser.add_argument("--keys", type=int, default=1_000_000, help="usage: the number of keys")
    parser.add_argument("--value-bytes", type=int, default=256, help="usage: the size of each value")
    parser.add_argument("--pairs", type=int, default=100, help="authors: the number of pairs, 2 or more")
    parser.add_argument("--seconds", type=float, default=0.4, help="authors: the length of each run")
    parser.add_argument("--secure", action="store_true", help="authors: use mutual TLS, an admin and a backup")
    arguments = parser.parse_args()
    benchmarks[arguments.benchmark](arguments)


if __name__ == "__main__":
    main()
