#!/usr/bin/env python3
"""Idle cost of many three-member etcd clusters, compared with one Pontoon cluster with as many keyspaces.

    ./many.py --etcd "$(command -v etcd)" --clusters 1 10 50

All servers run on this machine. Memory and CPU time are per machine of three, so a third of the sum. Each cluster and each
keyspace gets one key and then stays idle. The script stops only the processes that it started.
"""
import contextlib, subprocess, time

from run import parser_of_both
from servers import start_open

CALM_S, LOOK_S = 20, 20


def measure(clusters):
    """Returns one machine's memory in MiB, and the CPU usage of its idle servers in percent of a core."""
    time.sleep(CALM_S)
    before, began = sum(cluster.processor_seconds() for cluster in clusters), time.monotonic()
    time.sleep(LOOK_S)
    idle = (sum(cluster.processor_seconds() for cluster in clusters) - before) / (time.monotonic() - began)
    memory = sum(cluster.memory(server, "RssAnon") for cluster in clusters for server in range(3))
    return memory / 3, 100 * idle / 3


def etcds(arguments, number, running):
    clusters = [running.enter_context(start_open("etcd", arguments)) for _ in range(number)]
    for cluster in clusters:
        cluster.run("put", "key", "value")
    return clusters


def keyspaces(arguments, number, running):
    cluster = running.enter_context(start_open("pontoon", arguments))
    names = [f"cluster-{n}" for n in range(number)]
    created = subprocess.run(cluster.command(cluster.clients, "keyspace", "create", "--from", "-"),
                             input="\n".join(names), text=True, capture_output=True)
    if created.returncode:
        raise SystemExit(f"many.py: {created.stderr}")
    for name in names:
        cluster.run("put", "--keyspace", name, "key", "value")
    return [cluster]


def main():
    parser = parser_of_both(__doc__)
    parser.add_argument("--clusters", type=int, nargs="+", default=[1, 10, 50])
    arguments = parser.parse_args()
    print("| clusters of three | | memory of a machine | idle, of a core |\n|---|---|---|---|")
    for number in arguments.clusters:
        for name, begin in (("pontoon", keyspaces), ("etcd", etcds)):
            with contextlib.ExitStack() as running:
                memory, idle = measure(begin(arguments, number, running))
            print(f"| {number:,} | {name} | {memory:,.0f} MiB | {idle:.1f} % |", flush=True)


if __name__ == "__main__":
    main()
