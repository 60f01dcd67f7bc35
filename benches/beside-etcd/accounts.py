#!/usr/bin/env python3
"""Compares the CPU time that `pontoon top` attributes to a heavy tenant with the time that stopping its load frees.

    ./accounts.py
    ./accounts.py lists events

The cluster has three secure stores and a continuous backup. A second tenant writes 200 times a second throughout.
"""

import contextlib
import json
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence

import servers
from launcher import Process
from servers import Servers

# The period of `top`'s figures.
WINDOW_SECONDS = 10
LOADS = {
    "puts": ("8,000 puts of 256 bytes a second", "put --rate=8000"),
    "large": ("100 puts of 100 kB a second", "put --rate=100 --value-size=100000 --keys=100"),
    "gets": ("20,000 gets a second", "get --rate=20000"),
    "lists": ("lists of 16 MiB in a loop", "list --clients=1 --keys=4096 --value-size=4096"),
    "events": ("50 puts a second for 2,000 watchers", "watch --rate=50 --keys=1 --watchers=2000 --streams=20"),
    "json": ("3,000 gets of 4 kB a second in JSON", "get --json --rate=3000 --value-size=4000 --keys=1000"),
}


@contextlib.contextmanager
def load(stores: Servers, tls: Sequence[str], words: str, seconds: int) -> Iterator[None]:
    endpoints = f"--endpoints={','.join(stores.clients)}"
    with Process([stores.pontoon, endpoints, *tls, "bench", *words.split(), f"--duration={seconds}s"]):
        yield


def cores(stores: Servers) -> float:
    before = stores.processor_seconds()
    time.sleep(WINDOW_SECONDS)
    return (stores.processor_seconds() - before) / WINDOW_SECONDS


def main() -> None:
    parser = servers.new_parser(__doc__, "release")
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"of {', '.join(LOADS)} (default: all)")
    arguments = parser.parse_args()
    with servers.start("pontoon", arguments.pontoon, as_admin=True) as stores, tempfile.TemporaryDirectory() as directory:

        def tenant(name: str) -> list[str]:
            stores.run("keyspace", "credentials", name, "--create", f"--out-dir={directory}/{name}")
            return [f"--{flag}={directory}/{name}/{file}" for flag, file in [("cacert", "ca.pem"), ("cert", "client.pem"), ("key", "client.key")]]

        print("| load | rank in `top` | its cores | cores that stopping it frees | ratio |\n|---|--:|--:|--:|--:|")
        with load(stores, tenant("writer"), "put --rate=200", 3600):
            for name in arguments.loads or LOADS:
                title, words = LOADS[name]
                seconds = WINDOW_SECONDS + 6
                with load(stores, tenant(name), words, seconds):
                    # `bench watch` begins with a phase without watchers.
                    time.sleep(4 + (seconds if name == "events" else 0))
                    busy = cores(stores)
                    top = json.loads(subprocess.check_output(stores.command(stores.clients, "top", "--interval=100ms")))
                time.sleep(3)
                freed = busy - cores(stores)
                rank, billed = next((rank, it["cpu_cores"]) for rank, it in enumerate(top["tenants"], 1) if it["tenant"] == name)
                print(f"| {title} | {rank} | {billed:.3f} | {freed:.3f} | {billed / freed:.2f} |", flush=True)


if __name__ == "__main__":
    main()
