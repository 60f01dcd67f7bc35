#!/usr/bin/env python3
"""Compares Pontoon with etcd under the load of Kubernetes' API servers, with etcd's Go client (kubeload/main.go).

    ./kubernetes.py
    ./kubernetes.py --rounds 1 6kB

Writers update objects by compare-and-swap, and one client at each server watches all objects with their previous values. Both
clusters have mutual TLS. Pontoon also has a tenant's limits. Each round starts new clusters.
"""

import json
import statistics
import subprocess

import servers
from servers import ROOT, Servers

LOADS = {
    "500B": ("500 bytes", "-size 500 -updates 12800"),
    "6kB": ("6 kB", "-size 6000 -updates 6400"),
    "20kB": ("20 kB", "-size 20000 -objects 640 -updates 12800"),
    "40kB": ("40 kB", "-size 40000 -objects 640 -updates 1920"),
    "paced": ("6 kB, 200 a second", "-size 6000 -writers 8 -objects 200 -updates 1200 -rate 200"),
}
COLUMNS = {"rate": ",.0f", "cpu": ",.0f", "write p99": ",.1f", "event p50": ",.1f", "event p99": ",.1f"}
KUBELOAD = ROOT / "target/upstream/bin/kubeload"


def measure(cluster: Servers, words: str) -> dict[str, float]:
    """Returns kubeload's figures, and the servers' CPU time for an update in microseconds, including the work that follows it."""
    tls = [f"-{flag}={path}" for flag, path in zip(["cacert", "cert", "key"], cluster.tls)]
    cluster.until_idle()
    before = cluster.processor_seconds()
    figures: dict[str, float] = json.loads(subprocess.check_output([KUBELOAD, f"-endpoints={','.join(cluster.clients)}", *tls, *words.split()]))
    cluster.until_idle()
    return figures | {"cpu": (cluster.processor_seconds() - before) * 1e6 / figures["updates"]}


def main() -> None:
    parser = servers.new_parser(__doc__, "release")
    parser.add_argument("--etcd", default=str(ROOT / "target/upstream/bin/etcd"), help="the binary of etcd (default: Debian sid's)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--with-backup", action="store_true", help="let Pontoon write a continuous backup to a local S3 server")
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"of {', '.join(LOADS)} (default: all)")
    arguments = parser.parse_args()
    subprocess.run([ROOT / ".ci/debian-go"], stdout=subprocess.DEVNULL, check=True)
    print("| objects | server | updates/s | CPU per update, µs | write p99, ms | event p50, ms | event p99, ms | rate, relative | CPU, relative |")
    print("|---|---|--:|--:|--:|--:|--:|--:|--:|")
    for load in arguments.loads or LOADS:
        title, words = LOADS[load]
        rounds: dict[str, list[dict[str, float]]] = {"Pontoon": [], "etcd": []}
        for _ in range(arguments.rounds):
            for name, results in rounds.items():
                server = arguments.etcd if name == "etcd" else None
                with servers.start(
                    name, arguments.pontoon, server=server, is_etcd=name == "etcd", limits=servers.LIMITS, with_backup=arguments.with_backup
                ) as cluster:
                    results.append(measure(cluster, words))
        medians = {name: {it: statistics.median(result[it] for result in results) for it in COLUMNS} for name, results in rounds.items()}
        for name, median in medians.items():
            cells = [format(median[column], style) for column, style in COLUMNS.items()]
            cells += [f"{median[it] / medians['etcd'][it]:.2f}" if name == "Pontoon" else "" for it in ["rate", "cpu"]]
            print(f"| {title} | {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
