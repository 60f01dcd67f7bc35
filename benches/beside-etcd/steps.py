#!/usr/bin/env python3
"""Measures where the cost of a put goes, on secure clusters (see servers.py).

    ./steps.py floor --etcd "$(command -v etcd)"    # 100 puts/s: the trivial program floor.rs, Pontoon and etcd
    ./steps.py watch --etcd "$(command -v etcd)"    # the latency of watch events on a follower
    ./steps.py threads                              # the leader's threads under 256 clients

`floor` needs rustc and strace. strace counts system calls in a separate run, so that it does not affect the other figures.
"""

import argparse
import contextlib
import pathlib
import re
import signal
import socket
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

import servers
from launcher import Process, free_ports, until_listening
from servers import Json, Servers, Usage

RATE = 100
RECORD_BYTES = 256
COUNTED_S = 2
# Runs puts at `RATE` for some seconds, and returns the figures in the form of `pontoon bench`.
Puts = Callable[[int], Json]


def floor_puts(port: int, seconds: int) -> Json:
    latencies, start = [], time.monotonic()
    with socket.create_connection(("127.0.0.1", port)) as leader:
        leader.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for number in range(RATE * seconds):
            time.sleep(max(0, start + number / RATE - time.monotonic()))
            sent = time.monotonic()
            leader.sendall(bytes(RECORD_BYTES))
            leader.recv(1)
            latencies.append(1e6 * (time.monotonic() - sent))
    percentiles = statistics.quantiles(latencies, n=100)
    return {"requests": len(latencies), "p50_us": percentiles[49], "p99_us": percentiles[98]}


def start_floor(running: contextlib.ExitStack) -> tuple[list[Process], Puts]:
    directory = pathlib.Path(running.enter_context(tempfile.TemporaryDirectory(prefix="floor-")))
    source = pathlib.Path(__file__).with_name("floor.rs")
    subprocess.run(["rustc", "-O", "--edition=2024", "-Dwarnings", "-o", directory / "floor", source], check=True)
    first, processes = free_ports(range(3)), []
    for port, followers in [(first + 1, []), (first + 2, []), (first, [first + 1, first + 2])]:
        processes.append(running.enter_context(Process([directory / "floor", directory / f"{port}.log", port, *followers])))
        until_listening(port)
    return processes, partial(floor_puts, first)


def paced_puts(system: Servers, seconds: int) -> Json:
    return system.bench(system.clients, "put", f"--rate={RATE}", "--clients=9", "--warm-up=0s", f"--duration={seconds}s", "--keep")


def system_calls(processes: Sequence[Process], puts: Puts) -> float:
    """Returns the number of system calls per put."""
    with tempfile.NamedTemporaryFile("r") as counts:
        pids = [f"--attach={process.pid}" for process in processes]
        with subprocess.Popen(["strace", "-qq", "-f", "-c", "-U", "calls", "-o", counts.name, *pids]) as tracer:
            time.sleep(0.3)
            requests: int = puts(COUNTED_S)["requests"]
            tracer.send_signal(signal.SIGINT)
        return int(counts.read().split()[-2]) / requests


def start_systems(arguments: argparse.Namespace, running: contextlib.ExitStack) -> list[Servers]:
    systems = [servers.start("Pontoon", arguments.pontoon)]
    if arguments.before:
        systems.append(servers.start("before", arguments.pontoon, server=arguments.before))
    if arguments.etcd:
        systems.append(servers.start("etcd", arguments.pontoon, server=arguments.etcd, is_etcd=True))
    return [running.enter_context(system) for system in systems]


def floor(arguments: argparse.Namespace, running: contextlib.ExitStack) -> None:
    loads = {"floor": start_floor(running)}
    loads |= {system.name: (system.processes, partial(paced_puts, system)) for system in start_systems(arguments, running)}
    rounds = defaultdict(list)
    for _, puts in loads.values():
        puts(1)
    for _ in range(arguments.rounds):
        for name, (processes, puts) in loads.items():
            before, figures = Usage.of(processes), puts(arguments.seconds)
            used, count = Usage.of(processes).since(before), figures["requests"]
            latencies = (figures["p50_us"] / 1e3, figures["p99_us"] / 1e3)
            rounds[name].append((used.cpu_us / count, used.sleeps / count, used.written_bytes / 1e3 / count, *latencies))
    print("| per put | CPU, µs | system calls | wake-ups | disk, kB | p50, ms | p99, ms |\n|---|--:|--:|--:|--:|--:|--:|")
    for name, (processes, puts) in loads.items():
        cpu, sleeps, written, p50, p99 = map(statistics.median, zip(*rounds[name]))
        calls = system_calls(processes, puts)
        print(f"| {name} | {cpu:,.0f} | {calls:.0f} | {sleeps:.0f} | {written:.1f} | {p50:.1f} | {p99:.1f} |", flush=True)


def watch(arguments: argparse.Namespace, running: contextlib.ExitStack) -> None:
    print("| at a follower | put p50, ms | event p50, ms | event p99, ms |\n|---|--:|--:|--:|")
    for system in start_systems(arguments, running):
        follower = [system.clients[system.leader() - 1]]
        figures = system.bench(follower, "watch", "--watchers=100", f"--rate={RATE}", f"--duration={arguments.seconds}s")
        cells = [figures["put_watched"]["p50_us"], figures["delivery"]["p50_us"], figures["delivery"]["p99_us"]]
        print(f"| {system.name} | {' | '.join(f'{us / 1e3:.1f}' for us in cells)} |", flush=True)


def threads(arguments: argparse.Namespace, running: contextlib.ExitStack) -> None:
    system = running.enter_context(servers.start("Pontoon", arguments.pontoon))
    leader = [system.processes[system.leader()]]
    before = Usage.of(leader)
    puts = system.bench(system.clients, "put", "--clients=256", "--warm-up=0s", f"--duration={arguments.seconds}s", "--keep")
    used = Usage.of(leader).since(before)
    by_name: dict[str, float] = defaultdict(float)
    for (name, _), nanoseconds in used.threads.items():
        by_name[re.sub(r"-?\d+$", "", name)] += nanoseconds / 1e3
    print("| threads | share | CPU per put, µs | puts/s that fill one core |\n|---|--:|--:|--:|")
    for name, cpu_us in sorted(by_name.items(), key=lambda item: -item[1]):
        if cpu_us >= 0.005 * used.cpu_us:
            each = cpu_us / puts["requests"]
            print(f"| `{name}` | {100 * cpu_us / used.cpu_us:.0f} % | {each:.1f} | {round(1e6 / each, -3):,.0f} |")


def main() -> None:
    benchmarks = {run.__name__: run for run in [floor, watch, threads]}
    parser = servers.new_parser(__doc__, "dist")
    parser.add_argument("benchmark", choices=benchmarks)
    parser.add_argument("--etcd", help="also measure this binary of etcd")
    parser.add_argument("--before", help="also measure this other build of Pontoon")
    parser.add_argument("--rounds", type=int, default=3, help="floor: the number of alternating runs")
    parser.add_argument("--seconds", type=int, default=4, help="the length of each run")
    arguments = parser.parse_args()
    with contextlib.ExitStack() as running:
        benchmarks[arguments.benchmark](arguments, running)


if __name__ == "__main__":
    main()
