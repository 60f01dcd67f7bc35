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
import http.client
import itertools
import pathlib
import random
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable

from run import free_ports
from storage import call, connect, size

TXN_PUTS = 100
SHAPES: dict[str, Callable[[int], bytes]] = {
    "short": lambda n: b"key/%08d" % n,
    "prefix": lambda n: hashlib.shake_128(b"prefix").digest(1000) + b"/%08d" % n,
    "long": lambda n: hashlib.shake_128(b"%d" % n).digest(1000),
}


def start(kind: str, binary: str, directory: pathlib.Path) -> tuple[subprocess.Popen[bytes], str]:
    client, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    if kind == "etcd":
        flags = ["--listen-client-urls", f"http://{client}", "--advertise-client-urls", f"http://{client}"]
        flags += ["--listen-peer-urls", f"http://{peer}"]
    else:
        flags = ["serve", "--listen-client", client, "--listen-peer", peer]
    command = [binary, *flags, "--data-dir", str(directory)]
    return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL), client


def until_ready(address: str) -> http.client.HTTPConnection:
    deadline = time.monotonic() + 60
    while True:
        try:
            connection = connect(address)
            call(connection, "kv/put", key="eA==")
            return connection
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def written(process: subprocess.Popen[bytes]) -> int:
    lines = pathlib.Path(f"/proc/{process.pid}/io").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("write_bytes:"))


def measure(arguments: argparse.Namespace, shape: str, kind: str, directory: pathlib.Path) -> str:
    key, generator = SHAPES[shape], random.Random(1)

    def put(numbers: Iterable[int]) -> int:
        pairs = ((key(n), generator.randbytes(arguments.value_size)) for n in numbers)
        puts = [{"key": base64.b64encode(k).decode(), "value": base64.b64encode(v).decode()} for k, v in pairs]
        return int(call(connection, "kv/txn", success=[{"request_put": one} for one in puts])["header"]["revision"])

    process, address = start(kind, getattr(arguments, kind), directory)
    try:
        connection = until_ready(address)
        for first in range(0, arguments.keys, TXN_PUTS):
            put(range(first, first + TXN_PUTS))
        time.sleep(2)
        before, peak = written(process), 0
        for done in range(TXN_PUTS, arguments.updates + 1, TXN_PUTS):
            revision = put(generator.sample(range(arguments.keys), TXN_PUTS))
            if done % arguments.compact_every == 0:
                call(connection, "kv/compaction", revision=revision, physical=True)
                peak = max(peak, size(directory / ("member/snap" if kind == "etcd" else "kv/segments")))
        time.sleep(2)
        record_bytes = len(key(0)) + arguments.value_size
        writes = (written(process) - before) / (arguments.updates * record_bytes)
        return f"{writes:.1f} | {peak / (arguments.keys * record_bytes):.2f}"
    finally:
        process.terminate()
        process.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    built = pathlib.Path(__file__).resolve().parents[2] / "target/dist/pontoon"
    parser.add_argument("--pontoon", default=str(built), help="the binary (default: target/dist/pontoon)")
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
    for shape, kind in itertools.product(arguments.shape or ["short"], ["Pontoon", "etcd"] if arguments.etcd else ["Pontoon"]):
        with tempfile.TemporaryDirectory(prefix="amplification-", dir=arguments.directory) as directory:
            print(f"| {shape} | {kind} | {measure(arguments, shape, kind.lower(), pathlib.Path(directory, kind))} |", flush=True)


if __name__ == "__main__":
    main()
