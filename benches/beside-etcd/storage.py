#!/usr/bin/env python3
"""Benchmarks of the state engine: disk use, large keyspaces, rebuilding, large deletes, the scrub, and costly reads.

    ./storage.py overwrite --gigabytes 20 --values mixed --keyspaces 1000
    ./storage.py large --keys 5000000
    ./storage.py rebuild
    ./storage.py repair
    ./storage.py bit
    ./storage.py delete --etcd "$(command -v etcd)"
    ./storage.py watched
    ./storage.py scrub
    ./storage.py renew
    ./storage.py reads --etcd "$(command -v etcd)"

Each starts its own servers on loopback, and stops only those.
"""

import argparse
import base64
import contextlib
import http.client
import json
import math
import pathlib
import random
import shutil
import statistics
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from servers import Json, Servers, new_parser, start_open

MIB = 1 << 20
NAMES = {"pontoon": "Pontoon", "etcd": "etcd"}
UNLIMITED = ["--quota-backend-bytes", "-1"]
# The loads of `overwrite`: value size in bytes, number of keys, clients.
VALUES = {
    "small": [(256, 100_000, 256)],
    "large": [(50_000, 2_000, 16)],
    "mixed": [(256, 100_000, 64), (4_096, 10_000, 32), (50_000, 1_000, 8)],
}
# The defaults that differ from those of the other benchmarks.
DEFAULTS: dict[str, Json] = {
    "repair": {"keyspaces": 1000, "gigabytes": 0.5},
    "bit": {"gigabytes": 1.5},
    "watched": {"keys": 100_000},
    "delete": {"keys": 400_000},
    "scrub": {"gigabytes": 0.2, "rounds": 3},
}


@contextlib.contextmanager
def servers(
    arguments: argparse.Namespace, flags: Sequence[str], kind: str = "pontoon"
) -> Iterator[tuple[Servers, Sequence[pathlib.Path]]]:
    """Starts three servers. Yields them and their data directories."""
    with start_open(kind, arguments, flags=flags, parent=arguments.directory) as cluster:
        yield cluster, cluster.directories


def start(arguments: argparse.Namespace, endpoints: Sequence[str], *words: object) -> subprocess.Popen[str]:
    command = [arguments.pontoon, "--output", "json", "--timeout", "300s", "--endpoints", ",".join(endpoints)]
    return subprocess.Popen([*command, *map(str, words)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def load(arguments: argparse.Namespace, endpoints: Sequence[str], *words: object) -> subprocess.Popen[str]:
    return start(arguments, endpoints, "bench", *words, "--keep", "--warm-up", "0s")


def finish(process: subprocess.Popen[str]) -> Json:
    output, errors = process.communicate()
    if process.returncode:
        raise SystemExit(f"storage.py: {process.args!r} failed: {errors}")
    result: Json = json.loads(output)
    return result


def connect(address: str) -> http.client.HTTPConnection:
    return http.client.HTTPConnection(address, timeout=300)


def call(connection: http.client.HTTPConnection, path: str, keyspace: str = "", **fields: object) -> Json:
    connection.request("POST", f"/v3/{path}", json.dumps(fields), {"Grpc-Metadata-Pontoon-Keyspace": keyspace} if keyspace else {})
    response = connection.getresponse()
    result: Json = json.load(response)
    if response.status != 200:
        raise OSError(f"{path}: {result}")
    return result


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def metric(address: str, name: str) -> float:
    connection = connect(address)
    connection.request("GET", "/metrics")
    lines = connection.getresponse().read().decode().splitlines()
    return next((float(line.split()[1]) for line in lines if line.startswith(f"{name} ")), 0)


def size(directory: pathlib.Path) -> int:
    total = 0
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def overwrite(arguments: argparse.Namespace) -> None:
    """Overwrites the same keys under automatic compaction, and samples the size of kv/ twice a second."""
    with servers(arguments, [*UNLIMITED, "--auto-compaction-retention", "5s"]) as (cluster, directories):

        def sample() -> list[tuple[int, float]]:
            pairs = zip(directories, cluster.clients)
            return [(size(path / "kv"), metric(address, "pontoon_keyspace_bytes")) for path, address in pairs]

        spread = ["--keyspaces", arguments.keyspaces if arguments.keyspaces > 1 else 0]
        finish(load(arguments, cluster.clients, "put", *spread, "--duration", "1s"))
        written, errors, samples, began = 0, 0, [], time.monotonic()
        while written < arguments.gigabytes * 1e9:
            loads = []
            for value, keys, clients in VALUES[arguments.values]:
                shape = ["--value-size", value, "--keys", keys, "--clients", clients, "--seed", written + 1]
                loads.append((value, load(arguments, cluster.clients, "put", *spread, *shape, "--duration", "10s")))
            while any(process.poll() is None for _, process in loads):
                samples += sample()
                time.sleep(0.5)
            for value, process in loads:
                figures = finish(process)
                written += value * (figures["requests"] - figures["errors"])
                errors += figures["errors"]
        print(f"{written / 1e9:.1f} GB written in {time.monotonic() - began:.0f} s, {errors} requests failed")
        engine_wrote = metric(cluster.clients[0], "pontoon_state_written_bytes_total")
        print(f"the engine wrote {engine_wrote / written:.2f} bytes for each byte of values")
        disk, retained = max(samples)
        print(f"peak: kv/ {disk / MIB:.0f} MiB with {retained / MIB:.0f} MiB retained")
        worst = max(disk / (3 * retained + 512 * MIB) for disk, retained in samples)
        print(f"worst sample: {worst:.2f} of 3 x retained + 512 MiB")
        time.sleep(arguments.settle)
        disk, retained = max(sample())
        print(f"{arguments.settle} s later: kv/ {disk / MIB:.0f} MiB with {retained / MIB:.0f} MiB retained")


def large(arguments: argparse.Namespace) -> None:
    """Compares a large keyspace with a small one; then restarts a store, and deletes the keyspace."""
    with servers(arguments, UNLIMITED) as (cluster, directories):
        shapes = {
            "small": ["--value-size", "2KiB", "--keys", 10_000],
            "large": ["--value-size", "2KiB", "--keys", arguments.keys, "--keyspaces", 1],
        }
        began = time.monotonic()
        for shape in shapes.values():
            finish(load(arguments, cluster.clients, "get", *shape, "--duration", "1s"))
        print(f"loaded in {time.monotonic() - began:.0f} s; kv/ {size(directories[0] / 'kv') / MIB:.0f} MiB", flush=True)
        for kind in ["put", "get"]:
            for pace in [["--rate", 2000, "--clients", 16], ["--clients", 64]]:
                rounds: dict[str, list[Json]] = {name: [] for name in shapes}
                for seed in range(arguments.rounds):
                    for name, shape in shapes.items():
                        words = [kind, *shape, *pace, "--duration", "3s", "--seed", seed + 2]
                        rounds[name].append(finish(load(arguments, cluster.clients, *words)))
                for name, figures in rounds.items():
                    rate, p99 = (statistics.median(one[of] for one in figures) for of in ["ops_per_s", "p99_us"])
                    print(f"{kind} {name}: {rate:.0f}/s, p99 {p99 / 1000:.1f} ms", flush=True)
        print(f"peak memory of a store: {max(cluster.memory(n, 'VmHWM') for n in range(3)):.0f} MiB")
        finish(start(arguments, cluster.clients, "put", "x", "1", "--keyspace", "bench-0"))
        left = metric(cluster.clients[0], "pontoon_keyspace_bytes") - metric(cluster.clients[0], "pontoon_keyspace_bytes_largest")
        cluster.processes[0].kill()
        cluster.processes[0].wait()
        began = time.monotonic()
        cluster.restart(0)
        get = [arguments.pontoon, "--endpoints", cluster.clients[0], "get", "x", "--keyspace", "bench-0"]
        while subprocess.run(get, capture_output=True, check=False).returncode:
            time.sleep(0.05)
        print(f"from a start after kill -9 to a linearizable read: {time.monotonic() - began:.1f} s")
        began, cpu = time.monotonic(), cluster.processor_seconds()
        finish(start(arguments, cluster.clients, "keyspace", "delete", "bench-0", "--grace", "0", "--yes"))
        while max(size(path / "kv") for path in directories) > left + 64 * MIB:
            time.sleep(0.1)
        cpu = (cluster.processor_seconds() - cpu) / 3
        print(f"deleted: the space is back after {time.monotonic() - began:.1f} s, {cpu:.1f} s of CPU per store")


def rebuild(arguments: argparse.Namespace) -> None:
    """Rebuilds a store under 200 puts/s: first one that lags, then one that has lost its kv/ directory."""
    with servers(arguments, UNLIMITED) as (cluster, directories):
        others, spread = cluster.clients[:2], ["--keyspaces", arguments.keyspaces]
        finish(load(arguments, others, "put", *spread, "--duration", "1s"))

        def p99(seconds: int) -> float:
            words = ["put", *spread, "--rate", 200, "--clients", 8, "--keys", 1000, "--duration", f"{seconds}s"]
            return float(finish(load(arguments, others, *words))["p99_us"]) / 1000

        for state in ["lagging", "lost"]:
            cluster.processes[2].kill()
            cluster.processes[2].wait()
            if state == "lost":
                shutil.rmtree(directories[2] / "kv")
            fill(arguments, others, *spread)
            time.sleep(5)
            alone, during = statistics.median(p99(2) for _ in range(5)), []
            wanted, began = metric(others[0], "pontoon_keyspace_bytes"), time.monotonic()
            cluster.restart(2)
            while True:
                during.append(p99(2))
                with contextlib.suppress(OSError):
                    if metric(cluster.clients[2], "pontoon_keyspace_bytes") >= wanted:
                        break
            took, median = time.monotonic() - began, statistics.median(during)
            print(f"{state}: {wanted / 1e6:.0f} MB in {took:.0f} s, {wanted / 1e6 / took:.0f} MB/s;", end=" ")
            print(f"p99 {alone:.1f} ms before, {median:.1f} ms meanwhile (worst 2 s: {max(during):.1f} ms)", flush=True)


def fill(arguments: argparse.Namespace, endpoints: Sequence[str], *spread: object) -> None:
    """Writes values of 16 KiB until a store retains `--gigabytes`."""
    while metric(endpoints[0], "pontoon_keyspace_bytes") < arguments.gigabytes * 1e9:
        finish(load(arguments, endpoints, "put", *spread, "--value-size", "16KiB", "--duration", "2s"))


def repair(arguments: argparse.Namespace) -> None:
    """Rebuilds a store with many keyspaces that has lost its kv/ directory, under 200 puts/s."""
    with servers(arguments, UNLIMITED) as (cluster, directories):
        others, victim, spread = cluster.clients[:2], cluster.clients[2], ["--keyspaces", arguments.keyspaces]
        foreground = ["put", *spread, "--rate", 200, "--clients", 8, "--duration", "2s"]
        fill(arguments, cluster.clients, *spread)
        # Besides measuring the baseline, these writes make the groups compact their logs.
        before = statistics.median(finish(load(arguments, others, *foreground))["p99_us"] for _ in range(5))
        cluster.processes[2].terminate()
        cluster.processes[2].wait()
        shutil.rmtree(directories[2] / "kv")
        wanted, began = metric(others[0], "pontoon_keyspace_bytes"), time.monotonic()
        cluster.restart(2)
        during, lost, took = [], 0.0, None
        while took is None:
            if time.monotonic() - began > 300:
                raise SystemExit("storage.py: the store is not rebuilt after five minutes")
            process = load(arguments, others, *foreground)
            while took is None and process.poll() is None:
                time.sleep(0.25)
                with contextlib.suppress(OSError):
                    left = metric(victim, "pontoon_groups_without_state")
                    lost = max(lost, left)
                    if left == 0 and metric(victim, "pontoon_keyspace_bytes") >= wanted:
                        took = time.monotonic() - began
            during.append(finish(process))
        p99s, errors = [one["p99_us"] / 1000 for one in during], sum(one["errors"] for one in during)
        print("| keyspaces | waited for a snapshot | data | time | rate | p99 before | p99 during | worst 2 s | failed puts |")
        print("|--:|--:|--:|--:|--:|--:|--:|--:|--:|")
        print(f"| {arguments.keyspaces:,} | {lost:,.0f} | {wanted / 1e6:.0f} MB | {took:.1f} s | {wanted / 1e6 / took:.0f} MB/s", end=" ")
        print(f"| {before / 1000:.1f} ms | {statistics.median(p99s):.1f} ms | {max(p99s):.1f} ms | {errors} |")


def loopback_bytes() -> int:
    lines = pathlib.Path("/proc/net/dev").read_text().splitlines()
    return next(int(line.split(":")[1].split()[0]) for line in lines if line.strip().startswith("lo:"))


def flip(directory: pathlib.Path, needle: bytes, mask: int) -> None:
    """Flips the bits of `mask` in each copy of `needle` in a stopped store's state."""
    copies = 0
    for path in (directory / "kv" / "segments").iterdir():
        if (at := path.read_bytes().find(needle)) >= 0:
            with path.open("r+b") as file:
                file.seek(at)
                file.write(bytes([needle[0] ^ mask]))
            copies += 1
    if not copies:
        raise SystemExit("storage.py: the value to damage is not on disk")


def is_repaired(address: str, key: str, value: bytes) -> bool:
    """Reads a damaged key. Returns whether the store has found damage since its start, and has written the repair."""
    try:
        found = call(connect(address), "kv/range", key=encoded(key), serializable=True)
    except OSError:
        return False
    if base64.b64decode(found["kvs"][0]["value"]) != value:
        raise SystemExit("storage.py: the store has returned a wrong value")
    is_pending = metric(address, "pontoon_groups_damaged") or metric(address, "pontoon_state_write_buffer_bytes")
    return metric(address, "pontoon_damage_found_total") > 0 and not is_pending


def bit(arguments: argparse.Namespace) -> None:
    """Damages one value of a large keyspace on one store, and counts bytes from its start until it has repaired that."""
    with servers(arguments, [*UNLIMITED, "--scrub-interval=off"]) as (cluster, directories):
        values = {bits: random.Random(bits).randbytes(20_000) for bits in [1, 2]}
        for bits, value in values.items():
            call(connect(cluster.clients[0]), "kv/put", key=encoded(f"marked/{bits}"), value=base64.b64encode(value).decode())
        connection = connect(cluster.clients[0])
        for n in range(int(arguments.gigabytes * 1000)):
            fillers = [base64.b64encode(random.randbytes(20_000)).decode() for _ in range(50)]
            puts = [{"request_put": {"key": encoded(f"filler/{n}/{m}"), "value": filler}} for m, filler in enumerate(fillers)]
            call(connection, "kv/txn", success=puts)
        print("| keyspace | flipped bits | network traffic of all stores | written to the damaged state |\n|--:|--:|--:|--:|")
        victim = cluster.clients[2]
        for bits, value in values.items():
            call(connect(victim), "kv/range", key=encoded("absent"))
            cluster.processes[2].terminate()
            cluster.processes[2].wait()
            flip(directories[2], value[10_000:10_024], (1 << bits) - 1)
            sent, began = loopback_bytes(), time.monotonic()
            cluster.restart(2)
            while not is_repaired(victim, f"marked/{bits}", value):
                if time.monotonic() - began > 300:
                    raise SystemExit("storage.py: the value is not repaired after five minutes")
                time.sleep(1)
            sent, written = loopback_bytes() - sent, metric(victim, "pontoon_state_written_bytes_total")
            print(f"| {metric(victim, 'pontoon_keyspace_bytes') / 1e6:,.0f} MB | {bits} | {sent / 1e6:.2f} MB | {written / 1e6:.2f} MB |")


def worst_put_seconds(address: str, keyspace: str, stop: threading.Event) -> float:
    connection, worst = connect(address), 0.0
    while not stop.wait(0.005):
        began = time.monotonic()
        call(connection, "kv/put", keyspace, key=encoded("neighbour"))
        worst = max(worst, time.monotonic() - began)
    return worst


def delete(arguments: argparse.Namespace) -> None:
    """Deletes a large range in one request, while a neighbour writes: another keyspace in Pontoon, another key in etcd."""
    print("| system | keys | duration | growth of a server's memory | a neighbour's worst put |\n|---|--:|--:|--:|--:|")
    for kind in ["pontoon", "etcd"] if arguments.etcd else ["pontoon"]:
        flags, neighbour = ([*UNLIMITED, "--memory-budget", "64MiB"], "neighbour") if kind == "pontoon" else ([], "")
        with servers(arguments, flags, kind) as (cluster, _), ThreadPoolExecutor(8) as pool:
            address, stop = cluster.clients[cluster.leader()], threading.Event()
            if neighbour:
                finish(start(arguments, cluster.clients, "keyspace", "create", neighbour))
            for writer in [pool.submit(put_keys, connect(address), f"d/{n}/", arguments.keys // 8, 256) for n in range(8)]:
                writer.result()
            time.sleep(3)
            call(connect(address), "kv/put", neighbour, key=encoded("neighbour"))
            for server in range(3):
                cluster.forget_peak(server)
            before = [cluster.memory(server, "VmRSS") for server in range(3)]
            worst, began = pool.submit(worst_put_seconds, address, neighbour, stop), time.monotonic()
            try:
                deleted = call(connect(address), "kv/deleterange", key=encoded("d/"), range_end=encoded("d0"))["deleted"]
                took = time.monotonic() - began
                # The followers and the next checkpoint finish later than the response.
                time.sleep(3)
            finally:
                stop.set()
            growth = max(cluster.memory(server, "VmHWM") - before[server] for server in range(3))
            print(f"| {NAMES[kind]} | {int(deleted):,} | {took:.2f} s | {growth:.0f} MiB | {1000 * worst.result():.0f} ms |", flush=True)


def watched(arguments: argparse.Namespace) -> None:
    """Deletes a range of 3 kB values in one request, while a client watches it with `prev_kv`. Then resumes that watch."""
    with servers(arguments, [*UNLIMITED, "--memory-budget", "64MiB"]) as (cluster, _):
        address, span = cluster.clients[cluster.leader()], {"key": encoded("d/"), "range_end": encoded("d0")}
        put_keys(connect(address), "d/", arguments.keys, 3000)
        time.sleep(3)
        revision = int(call(connect(address), "kv/range", key=encoded("absent"))["header"]["revision"]) + 1
        print("| watch | events | growth of a store's memory |\n|---|--:|--:|")
        for case in ["live", "resumed"]:
            for server in range(3):
                cluster.forget_peak(server)
            before = [cluster.memory(server, "VmRSS") for server in range(3)]
            stream, request = connect(address), {**span, "prev_kv": True, "fragment": True, "start_revision": revision}
            stream.request("POST", "/v3/watch", json.dumps({"create_request": request}))
            responses, events = stream.getresponse(), 0
            if case == "live":
                call(connect(address), "kv/deleterange", **span)
            while events < arguments.keys:
                events += sum("prev_kv" in event for event in json.loads(responses.readline())["result"].get("events", []))
            stream.close()
            growth = max(cluster.memory(server, "VmHWM") - before[server] for server in range(3))
            print(f"| {case} | {events:,} | {growth:.0f} MiB |", flush=True)


def scrub(arguments: argparse.Namespace) -> None:
    """Restarts one cluster with and without the scrub, and measures 64 clients that read and write."""
    off = "--scrub-interval=off"
    with servers(arguments, [*UNLIMITED, off]) as (cluster, _):
        fill(arguments, cluster.clients, "--keyspaces", 1)
        commands = [[word for word in process.command if word != off] for process in cluster.processes]
        runs: dict[str, list[Json]] = {"off": [], "default": []}
        for number in range(arguments.rounds):
            # Alternate the order, because the data grows from run to run.
            for setting in sorted(runs, reverse=number % 2 == 1):
                cluster.stop()
                for store, command in enumerate(commands):
                    cluster.restart(store, [*command, off] if setting == "off" else command)
                cluster.leader()
                # A pass begins 5 s after the start.
                words = ["bench", "mixed", "--keep", "--warm-up", "5s", "--duration", "5s"]
                runs[setting].append(finish(start(arguments, cluster.clients, *words)))
                if not all(math.isnan(metric(address, "pontoon_scrub_age_seconds")) for address in cluster.clients):
                    raise SystemExit("storage.py: the scrub ended before the measurement did; raise --gigabytes")
        print("| scrub | requests/s | p99 | throughput, relative |\n|---|--:|--:|--:|")
        for setting, figures in runs.items():
            rate, p99 = (statistics.median(one[of] for one in figures) for of in ["ops_per_s", "p99_us"])
            ratio = rate / statistics.median(base["ops_per_s"] for base in runs["off"])
            print(f"| {setting} | {rate:,.0f} | {p99 / 1000:.1f} ms | {ratio:.2f} |")


def renew(arguments: argparse.Namespace) -> None:
    """Renews Kubernetes leases, between compactions and while the compacted revisions are removed."""
    with servers(arguments, UNLIMITED) as (cluster, _):
        between, removing = [], []

        def rate(seconds: int) -> float:
            return float(finish(load(arguments, cluster.clients, "renew", "--duration", f"{seconds}s"))["ops_per_s"])

        for _round in range(arguments.rounds):
            rate(10)
            between.append(rate(2))
            revision = cluster.ask(0, "status")["header"]["revision"]
            call(connect(cluster.clients[0]), "kv/compaction", revision=revision)
            removing.append(rate(2))
            call(connect(cluster.clients[0]), "kv/compaction", revision=int(revision) + 1, physical=True)
        ratio = statistics.median(during / before for during, before in zip(removing, between))
        print(f"between compactions {statistics.median(between):.0f}/s,", end=" ")
        print(f"during the removal {statistics.median(removing):.0f}/s, ratio {ratio:.2f}")


def put_keys(connection: http.client.HTTPConnection, prefix: str, count: int, value_bytes: int) -> None:
    value = encoded("v" * value_bytes)
    for first in range(0, count, 100):
        puts = [{"request_put": {"key": encoded(f"{prefix}{n:08}"), "value": value}} for n in range(first, first + 100)]
        call(connection, "kv/txn", success=puts)


def first_key_ms(connection: http.client.HTTPConnection, prefix: str) -> float:
    times = []
    for _ in range(21):
        began = time.monotonic()
        call(connection, "kv/range", key=encoded(f"{prefix}/"), range_end=encoded(f"{prefix}0"), limit=1)
        times.append(time.monotonic() - began)
    return 1000 * statistics.median(times)


def resume_watchers(cluster: Servers, server: int) -> str:
    """100 streams resume 30,000 changes back, each for one key that has changed once since."""
    connection = connect(cluster.clients[server])
    revision = call(connection, "kv/put", key=encoded("start"))["header"]["revision"]
    for n in range(30_000):
        call(connection, "kv/put", key=encoded(f"busy/{n % 1000}"), value=encoded("v" * 1024))
    put_keys(connection, "quiet/", 100, 10)
    cluster.forget_peak(server)
    began, cpu, memory = time.monotonic(), cluster.processor_seconds(), cluster.memory(server, "VmRSS")
    streams = [connect(cluster.clients[server]) for _ in range(100)]
    for n, stream in enumerate(streams):
        request = {"create_request": {"key": encoded(f"quiet/{n:08}"), "start_revision": revision}}
        stream.request("POST", "/v3/watch", json.dumps(request))
    for response in [stream.getresponse() for stream in streams]:
        while "events" not in json.loads(response.readline())["result"]:
            pass
    took, cpu, peak = time.monotonic() - began, cluster.processor_seconds() - cpu, cluster.memory(server, "VmHWM")
    for stream in streams:
        stream.close()
    return f"{took:.2f} s, {cpu:.2f} s of CPU, {memory:.0f} MiB before and {peak:.0f} MiB at most"


def reads(arguments: argparse.Namespace) -> None:
    """Resuming watchers, a drained range and a limited list, through the JSON gateway of the leader."""
    for kind in ["pontoon", "etcd"] if arguments.etcd else ["pontoon"]:
        with servers(arguments, [], kind) as (cluster, _):
            leader = cluster.leader()
            print(f"{kind}: 100 watchers resume: {resume_watchers(cluster, leader)}")
            connection = connect(cluster.clients[leader])
            put_keys(connection, "q/", 200_000, 10)
            deleted = call(connection, "kv/deleterange", key=encoded("q/"), range_end=encoded("q0"))
            call(connection, "kv/compaction", revision=deleted["header"]["revision"], physical=True)
            call(connection, "kv/put", key=encoded("q/last"))
            print(f"{kind}: the first key after 200,000 were deleted: {first_key_ms(connection, 'q'):.2f} ms")
            put_keys(connection, "l/", 300_000, 1024)
            print(f"{kind}: the first of 300,000 keys: {first_key_ms(connection, 'l'):.2f} ms", flush=True)


def main() -> None:
    benchmarks = {run.__name__: run for run in [overwrite, large, rebuild, repair, bit, delete, watched, scrub, renew, reads]}
    parser = new_parser(__doc__, "dist")
    parser.add_argument("benchmark", choices=benchmarks)
    parser.add_argument("--etcd", help="delete, reads: the binary of etcd; without it, Pontoon is measured alone")
    parser.add_argument("--directory", help="where the servers keep their data (default: the temporary directory)")
    parser.add_argument("--gigabytes", type=float, default=1, help="overwrite, rebuild, repair, bit, scrub: how much to write")
    parser.add_argument("--values", choices=VALUES, default="mixed", help="overwrite: the sizes of the values")
    parser.add_argument("--keyspaces", type=int, default=1, help="overwrite, rebuild, repair: how many share the load")
    parser.add_argument("--settle", type=int, default=60, help="overwrite: seconds between the load and the last sample")
    parser.add_argument("--keys", type=int, default=5_000_000, help="large: keys of 2 KiB on disk; delete, watched: keys to delete")
    parser.add_argument("--rounds", type=int, default=5, help="large, scrub, renew: figures are medians of the rounds")
    parser.set_defaults(**DEFAULTS.get(parser.parse_args().benchmark, {}))
    arguments = parser.parse_args()
    benchmarks[arguments.benchmark](arguments)


if __name__ == "__main__":
    main()
