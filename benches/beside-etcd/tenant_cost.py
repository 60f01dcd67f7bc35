#!/usr/bin/env python3
"""The cost of one more tenant, with its keyspace and its certificate, as a secure cluster of three stores fills up.

    ./tenant_cost.py --tenants 100,10000

Each row is the mean of 100 tenants, which are added one after another. The stores' idle cost over the same time is subtracted.
"""

import concurrent.futures
import tempfile
import time

import servers
from launcher import run

SAMPLE = 100
CONCURRENT_COMMANDS = 8


def main() -> None:
    parser = servers.new_parser(__doc__, "release")
    parser.add_argument("--tenants", default="100,10000", help="the numbers of tenants at which to measure")
    parser.add_argument("--with-backup", action="store_true")
    arguments = parser.parse_args()
    cluster = servers.start("pontoon", arguments.pontoon, as_admin=True, with_backup=arguments.with_backup)
    with cluster as stores, tempfile.TemporaryDirectory() as directory:

        def add(tenant: int) -> None:
            run(*stores.command(stores.clients, "keyspace", "credentials", f"t{tenant}", "--create", f"--out-dir={directory}/{tenant}"))

        print("| tenants | time, ms | CPU time of the stores, ms | written by the stores, kB |\n|--:|--:|--:|--:|")
        added = 0
        for count in map(int, arguments.tenants.split(",")):
            with concurrent.futures.ThreadPoolExecutor(CONCURRENT_COMMANDS) as pool:
                list(pool.map(add, range(added, count)))
            # New keyspaces quiesce, and their states are checkpointed.
            time.sleep(20)
            before, began = servers.Usage.of(stores.processes), time.monotonic()
            for tenant in range(count, count + SAMPLE):
                add(tenant)
            seconds, after, added = time.monotonic() - began, servers.Usage.of(stores.processes), count + SAMPLE
            time.sleep(20)
            rested = servers.Usage.of(stores.processes)
            time.sleep(seconds)
            used, idle = after.since(before), servers.Usage.of(stores.processes).since(rested)
            totals = [seconds * 1e3, (used.cpu_us - idle.cpu_us) / 1e3, (used.written_bytes - idle.written_bytes) / 1e3]
            print(f"| {count:,} |", *(f"{total / SAMPLE:.1f} |" for total in totals), flush=True)


if __name__ == "__main__":
    main()
