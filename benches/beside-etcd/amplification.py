#!/usr/bin/env python3
"""Compares the bytes that one server of Pontoon and of etcd writes and keeps, per byte of keys and values.

    ./amplification.py --etcd "$(command -v etcd)"
    ./amplification.py --etcd "$(command -v etcd)" --shape prefix --keys 20000 --updates 20000

The load is random updates in transactions, with frequent compactions. Writes are the bytes that the server passes to the
kernel for its files, including its log. Space is the size of the database, without the log. The script starts its own servers on
loopback, and stops only those.
"""

import argparse
import base64
import hashlib
import itertools
import random
import time
from collections.abc import Callable, Iterable

from servers import Servers, Usage, new_parser, start_open
from storage import NAMES, call, connect, size

TXN_PUTS = 100
SHAPES: dict[str, Callable[[int], bytes]] = {
    "short": lambda n: b"key/%08d" % n,
    "prefix": lambda n: hashlib.shake_128(b"prefix").digest(1000) + b"/%08d" % n,
    "long": lambda n: hashlib.shake_128(b"%d" % n).digest(1000),
}


def measure(arguments: argparse.Namespace, shape: str, server: Servers) -> str:
    key, generator = SHAPES[shape], random.Random(1)

    def put(numbers: Iterable[int]) -> int:
        pairs = ((key(n), generator.randbytes(arguments.value_size)) for n in numbers)
        puts = [{"key": base64.b64encode(k).decode(), "value": base64.b64encode(v).decode()} for k, v in pairs]
        return int(call(connection, "kv/txn", success=[{"request_put": one} for one in puts])["header"]["revision"])

    connection = connect(server.clients[0])
    for first in range(0, arguments.keys, TXN_PUTS):
        put(range(first, first + TXN_PUTS))
    time.sleep(2)
    before, peak = Usage.of(server.processes).written_bytes, 0
    for done in range(TXN_PUTS, arguments.updates + 1, TXN_PUTS):
        revision = put(generator.sample(range(arguments.keys), TXN_PUTS))
        if done % arguments.compact_every == 0:
            call(connection, "kv/compaction", revision=revision, physical=True)
            peak = max(peak, size(server.directories[0] / ("member/snap" if server.name == "etcd" else "kv/segments")))
    time.sleep(2)
    record_bytes = len(key(0)) + arguments.value_size
    writes = (Usage.of(server.processes).written_bytes - before) / (arguments.updates * record_bytes)
    return f"{writes:.1f} | {peak / (arguments.keys * record_bytes):.2f}"


def main() -> None:
    parser = new_parser(__doc__, "dist")
    parser.add_argument("--etcd", help="the binary of etcd; without it, Pontoon is measured alone")
    parser.add_argument("--directory", help="where the servers keep their data; not a tmpfs, whose writes are not counted")
    shapes = "keys of 12 bytes, with a common prefix of 1 kB, or random ones of 1 kB; repeatable (default: short)"
    parser.add_argument("--shape", choices=SHAPES, action="append", help=shapes)
    parser.add_argument("--keys", type=int, default=200_000)
    parser.add_argument("--value-size", type=int, default=200)
    parser.add_argument("--updates", type=int, default=100_000)
    parser.add_argument("--compact-every", type=int, default=1_000, help="updates between compactions; a multiple of 100")
    arguments = parser.parse_args()
    print("| keys | system | bytes written per byte | bytes kept per byte, at most |\n|---|---|--:|--:|")
    for shape, kind in itertools.product(arguments.shape or ["short"], NAMES if arguments.etcd else ["pontoon"]):
        with start_open(kind, arguments, hosts=["127.0.0.1"], parent=arguments.directory) as server:
            print(f"| {shape} | {NAMES[kind]} | {measure(arguments, shape, server)} |", flush=True)


if __name__ == "__main__":
    main()
