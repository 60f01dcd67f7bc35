#!/usr/bin/env python3
"""Compares the throughput and cost of Pontoon and etcd, in alternating runs on this machine.

    ./pair.py --etcd "$(command -v etcd)" --stock-client put-64 put-256
    ./pair.py --beside-open put-64 get-64
    ./pair.py --before old/pontoon put-64
    ./pair.py --store-flag=--lease-reads get-1 get-64

Each system runs three servers, secure unless --open is given (see servers.py). A secure Pontoon's tenant has a storage quota
and a request rate limit, and reaches neither. Each round runs a `pontoon bench` workload on every system. Figures are medians over
the rounds, and ratios are medians of the rounds' ratios. CPU time is that of all three servers.
"""

import argparse
import contextlib
import statistics
from typing import NamedTuple

import servers
from servers import Servers


class Load(NamedTuple):
    title: str
    words: str
    at_leader: bool = False


LOADS = {
    "put-64": Load("64 clients put", "put --clients=64"),
    "put-256": Load("256 clients put", "put --clients=256"),
    "put-1": Load("one client puts", "put --clients=1", at_leader=True),
    "get-64": Load("64 clients get", "get --clients=64"),
    "get-256": Load("256 clients get", "get --clients=256"),
    "get-1": Load("one client gets", "get --clients=1", at_leader=True),
    "renew-64": Load("64 clients renew leases", "renew --clients=64"),
    "list": Load("lists of 20 MB", "list --clients=1 --value-size=2KiB", at_leader=True),
}


class Round(NamedTuple):
    rate: float
    p50_ms: float
    p99_ms: float
    cpu_us: float


def run_round(system: Servers, load: Load, seconds: float, stock_client: bool) -> Round:
    endpoints = [system.clients[system.leader()]] if load.at_leader else system.clients
    words = [*load.words.split(), "--warm-up=0s", f"--duration={1000 * seconds:.0f}ms", "--keep"]
    before = system.processor_seconds()
    figures = system.bench(endpoints, *words, *(["--stock-client"] if stock_client else []))
    cpu_us = 1e6 * (system.processor_seconds() - before) / figures["requests"]
    return Round(figures["ops_per_s"], figures["p50_us"] / 1e3, figures["p99_us"] / 1e3, cpu_us)


def start_systems(arguments: argparse.Namespace, running: contextlib.ExitStack) -> list[Servers]:
    pontoon, secure = arguments.pontoon, not arguments.open
    limits = servers.LIMITS if secure else ()
    systems = [servers.start("Pontoon", pontoon, secure=secure, limits=limits, flags=arguments.store_flag)]
    if arguments.beside_open:
        systems.append(servers.start("open Pontoon", pontoon, secure=False, flags=arguments.store_flag))
    if arguments.before:
        systems.append(servers.start("before", pontoon, server=arguments.before, secure=secure, limits=limits))
    if arguments.store_flag:
        systems.append(servers.start("without the flags", pontoon, secure=secure, limits=limits))
    if arguments.etcd:
        systems.append(servers.start("etcd", pontoon, server=arguments.etcd, is_etcd=True, secure=secure))
    return [running.enter_context(system) for system in systems]


def compare(arguments: argparse.Namespace, load: Load) -> None:
    with contextlib.ExitStack() as running:
        systems = start_systems(arguments, running)
        for system in systems:
            run_round(system, load, 1, arguments.stock_client)
        rounds = [
            [run_round(system, load, arguments.seconds, arguments.stock_client) for system in systems]
            for _ in range(arguments.rounds)
        ]
    for index, system in enumerate(systems):
        rate, p50, p99, cpu = (statistics.median(column) for column in zip(*(each[index] for each in rounds)))
        # Pontoon's row has its rate divided by that of each other system.
        ratios = [statistics.median(each[0].rate / each[other].rate for each in rounds) for other in range(1, len(systems))]
        cells = [f"{rate:,.0f}", f"{p50:.1f}", f"{p99:.1f}", f"{cpu:,.0f}", "" if index else ", ".join(f"{it:.2f}" for it in ratios)]
        print(f"| {'' if index else load.title} | {system.name} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = servers.new_parser(__doc__, "dist")
    parser.add_argument("--etcd", help="the binary of etcd; without it, Pontoon is measured alone")
    parser.add_argument("--before", help="also measure this other build of Pontoon")
    parser.add_argument("--store-flag", action="append", default=[], help="a flag for Pontoon, which is also measured without it")
    profile = parser.add_mutually_exclusive_group()
    profile.add_argument("--open", action="store_true", help="use plaintext, no logins and no backup")
    profile.add_argument("--beside-open", action="store_true", help="also measure an open cluster of Pontoon")
    parser.add_argument("--stock-client", action="store_true", help="send the load through tonic's client with its defaults")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=4, help="the length of each run")
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"of {', '.join(LOADS)} (default: all)")
    arguments = parser.parse_args()
    for load in arguments.loads:
        if load not in LOADS:
            parser.error(f"there is no load {load!r}; there are {', '.join(LOADS)}")
    print("| load | system | requests/s | p50, ms | p99, ms | CPU per request, µs | rate, relative |")
    print("|---|---|--:|--:|--:|--:|--:|")
    for load in arguments.loads or LOADS:
        compare(arguments, LOADS[load])


if __name__ == "__main__":
    main()
