#!/usr/bin/env python3
"""Measures the life of one large keyspace beside 20 small tenants, on four secure stores with a fixed memory budget.

    ./large.py --gigabytes 2,20

The keyspace has objects of 6 kB, which were created in random order (kubeload/main.go). The small tenants together put 200 times a
second. The last size gives the table's other columns, and the first and the last give the extrapolation. A run needs up to four
times the keyspace's size on the disk of TMPDIR.
"""

import concurrent.futures
import contextlib
import json
import math
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

import servers
from launcher import until
from servers import ROOT, Json, Servers, Usage

OBJECT_BYTES = 6000
UPDATES = 25_600
EXTRAPOLATED_GIGABYTES = 100
FLAGS = ["--memory-budget=512MiB", "--snapshot-rate=160MiB"]
SMALL_TENANTS = ["put", "--keyspaces=20", "--keys=200", "--rate=200", "--clients=20", "--warm-up=0s", "--duration=2s", "--keep"]


class Step(NamedTuple):
    seconds: float
    written_bytes: int
    peak_mib: float
    # The small tenants' p99 in each interval of two seconds; infinite if a call has failed.
    p99s_ms: list[float]


@contextlib.contextmanager
def repeated(work: Callable[[], object]) -> Iterator[None]:
    """Calls `work` in a loop on another thread while the block runs, and at least once."""
    stop = threading.Event()

    def repeat() -> None:
        work()
        while not stop.is_set():
            work()

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
        running.result()


class Run:
    """A cluster, and the steps that were measured on it."""

    def __init__(self, cluster: Servers, gigabytes: float, steps: dict[str, Step]) -> None:
        self.cluster, self.steps, self.objects = cluster, steps, round(gigabytes * 1e9 / OBJECT_BYTES / 64) * 64
        self.small_tenants()

    def admin(self, *words: object) -> Json:
        output: Json = json.loads(subprocess.check_output([*self.cluster.admin, "--output=json", *map(str, words)]))
        return output

    def small_tenants(self) -> float:
        figures = self.admin("bench", *SMALL_TENANTS)
        if figures["errors"]:
            print(f"calls of the small tenants have failed: {figures['error_kinds']}", file=sys.stderr)
            return math.inf
        return float(figures["p99_us"]) / 1e3

    def kubeload(self, endpoints: list[str], *words: str) -> Json:
        tls = [f"-{flag}={path}" for flag, path in zip(["cacert", "cert", "key"], self.cluster.tls)]
        sizes = [f"-objects={self.objects}", f"-size={OBJECT_BYTES}", "-timeout=2h"]
        command = [str(ROOT / "target/upstream/bin/kubeload"), f"-endpoints={','.join(endpoints)}", *tls, *sizes, *words]
        figures: Json = json.loads(subprocess.check_output(command))
        return figures

    def replicas(self) -> list[int]:
        """Returns the positions of the stores that have the large keyspace."""
        ids = self.admin("keyspace", "describe", "tenant")["replicas"]
        return [int(store["name"][1:]) for store in self.admin("store", "list")["stores"] if store["store"] in ids]

    def endpoints(self) -> list[str]:
        return [self.cluster.clients[store] for store in self.replicas()]

    @contextlib.contextmanager
    def step(self, title: str, has_neighbours: bool = True) -> Iterator[None]:
        stores, p99s = range(len(self.cluster.processes)), list[float]()
        for store in stores:
            self.cluster.forget_peak(store)
        with repeated(lambda: p99s.append(self.small_tenants())) if has_neighbours else contextlib.nullcontext():
            before, began = Usage.of(self.cluster.processes).written_bytes, time.monotonic()
            yield
            seconds, written = time.monotonic() - began, Usage.of(self.cluster.processes).written_bytes - before
        self.steps[title] = Step(seconds, written, max(self.cluster.memory(store, "VmHWM") for store in stores), p99s)
        print(f"{self.objects:,} objects, {title}: {seconds:.1f} s", file=sys.stderr, flush=True)

    def member(self, store: int) -> str:
        """Returns the id of the member that serves a read at a store."""
        read = {"key": servers.encoded(b"ready"), "serializable": True}
        return str(self.cluster.post(store, "kv/range", read, 60)["header"]["member_id"])

    def compact_soon(self) -> None:
        time.sleep(1)
        self.cluster.compact()

    def serve(self, backup: str) -> None:
        cluster = self.cluster
        with self.step("load"):
            self.kubeload(self.endpoints(), "-fill")
        with self.step(f"{UPDATES:,} updates, with compactions"):
            with repeated(self.compact_soon):
                self.kubeload(self.endpoints(), f"-updates={UPDATES}")
            cluster.compact()
        with self.step("full list"):
            assert self.kubeload(self.endpoints(), "-list")["objects"] == self.objects
        store = self.replicas()[0]
        member = self.member(store)
        cluster.processes[store].kill()
        cluster.restart(store)
        with self.step("restart after a kill", has_neighbours=False):
            until("the restarted replica", lambda: self.member(store) == member, 0.02)
        spare, staying = next(it for it in range(len(cluster.clients)) if it not in self.replicas()), self.endpoints()[1:]
        updates = repeated(lambda: self.kubeload(staying, "-writers=8", "-updates=400", "-rate=200"))
        with updates, self.step("new replica, under 200 updates a second"):
            self.admin("keyspace", "move", "tenant", f"--from=n{store}", f"--to=n{spare}")
        with self.step("backup"):
            self.admin("backup", backup)

    def restore(self, backup: str) -> None:
        with self.step("restore"):
            self.admin("restore", backup, "--keyspace=tenant", "--as=restored")


def measure(pontoon: str, gigabytes: float) -> dict[str, Step]:
    steps: dict[str, Step] = {}
    limits = [f"--storage={round(2000 * gigabytes)}MiB", "--requests=10000000/s"]
    with tempfile.TemporaryDirectory(prefix="large-") as directory:
        for phase in [Run.serve, Run.restore]:
            with servers.start("Pontoon", pontoon, hosts=["127.0.0.1"] * 4, with_backup=False, limits=limits, flags=FLAGS) as cluster:
                phase(Run(cluster, gigabytes, steps), f"{directory}/backup")
    return steps


def main() -> None:
    parser = servers.new_parser(__doc__, "release")
    parser.add_argument("--gigabytes", default="2,20", help="the sizes of the keyspace, in ascending order")
    arguments = parser.parse_args()
    sizes = [float(size) for size in arguments.gigabytes.split(",")]
    subprocess.run([ROOT / ".ci/debian-go"], stdout=subprocess.DEVNULL, check=True)
    runs = [measure(arguments.pontoon, size) for size in sizes]
    times = [f"{size:g} GB, s" for size in sizes] + [f"{EXTRAPOLATED_GIGABYTES} GB, extrapolated, s"]
    titles = [*times, "written by the stores, GB", "a store's peak memory, MiB", "small tenants' p99, ms", "in the worst 2 s, ms"]
    print(f"| step | {' | '.join(titles)} |\n|---|{'--:|' * len(titles)}")
    for title, last in runs[-1].items():
        slope = max(0.0, last.seconds - runs[0][title].seconds) / (sizes[-1] - sizes[0] or 1)
        extrapolated = last.seconds + slope * (EXTRAPOLATED_GIGABYTES - sizes[-1])
        cells = [*(f"{run[title].seconds:.1f}" for run in runs), f"{extrapolated:,.0f}", f"{last.written_bytes / 1e9:.1f}", f"{last.peak_mib:,.0f}"]
        cells += [f"{statistics.median(last.p99s_ms):.0f}", f"{max(last.p99s_ms):.0f}"] if last.p99s_ms else ["not measured"] * 2
        print(f"| {title} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
