#!/usr/bin/env python3
"""The cost of a continuous backup of many keyspaces on three stores: requests, CPU time, lag and the size of the bucket.

    ./backup_cost.py
    ./backup_cost.py --keep 30 --seconds 300

Each keyspace gets one put per second, or as many as the machine allows. Each store reaches the bucket, a local `nanio` from PyPI,
through its own proxy, which counts requests. At the end all stores are killed under load, and the age of the oldest acknowledged
write that the bucket lacks shows the real lag. Then they restart.

With --keep, the keyspaces are also compacted at that age, so that the bucket's size should level off.
"""

import argparse
import asyncio
import base64
import collections
import contextlib
import json
import os
import pathlib
import re
import subprocess
import tempfile
import time

import servers
from launcher import S3_CREDENTIALS, free_ports, start_s3, write_backup_key

STORES = 3
# Requests in flight, over all stores.
CONNECTIONS = 192
TIMEOUT_SECONDS = 300
Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def request(stream: Stream, head: str, body: bytes = b"") -> bytes:
    """Makes an HTTP/1.1 request on an open connection, and returns the body of a successful response."""
    reader, writer = stream
    writer.write(f"{head}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
    headers = (await reader.readuntil(b"\r\n\r\n")).lower()
    if length := re.search(rb"content-length: (\d+)", headers):
        response = await reader.readexactly(int(length[1]))
    else:
        response = b""
        while size := int(await reader.readline(), 16):
            response += (await reader.readexactly(size + 2))[:-2]
        await reader.readline()
    if not headers.startswith(b"http/1.1 200"):
        raise OSError(response.decode())
    return response


async def get(port: int, path: str) -> str:
    stream = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(stream[1]):
        return (await request(stream, f"GET {path} HTTP/1.1\r\nHost: localhost")).decode()


class Proxy:
    """Forwards one store's connections to the bucket, and counts its requests by kind."""

    def __init__(self, bucket_port: int) -> None:
        self.bucket_port = bucket_port
        self.requests: collections.Counter[str] = collections.Counter()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.CancelledError):
            upstream = await asyncio.open_connection("127.0.0.1", self.bucket_port)
            await asyncio.gather(self.copy(reader, upstream[1]), self.copy(upstream[0], writer))

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            # Clients do not pipeline, so each request begins a read.
            while data := await reader.read(1 << 20):
                if line := re.match(rb"(PUT|POST|GET|HEAD|DELETE) (/\S*) HTTP/1", data):
                    self.requests["LIST" if b"list-type=" in line[2] else line[1].decode()] += 1
                writer.write(data)
                await writer.drain()


def bucket_url(port: int) -> str:
    return f"s3://backups/cost?endpoint=http://127.0.0.1:{port}"


class Benchmark:
    def __init__(self, arguments: argparse.Namespace, running: contextlib.ExitStack) -> None:
        self.arguments, self.running = arguments, running
        self.directory = pathlib.Path(running.enter_context(tempfile.TemporaryDirectory()))
        self.bucket_port = free_ports([0])
        running.enter_context(start_s3(self.directory / "objects", self.bucket_port, "backups"))
        self.proxies = [Proxy(self.bucket_port) for _ in range(STORES)]
        self.key = f"--encryption-key={write_backup_key(self.directory / 'key')}"
        self.names = [f"t{n}" for n in range(arguments.keyspaces)]
        # The revision and the time of each acknowledged write.
        self.written: dict[str, list[tuple[int, float]]] = {name: [] for name in self.names}

    async def pontoon(self, *words: object) -> str:
        command = self.stores.command(self.stores.clients, *words)
        return await asyncio.to_thread(lambda: subprocess.check_output(command, env=S3_CREDENTIALS, text=True))

    async def start_stores(self) -> None:
        listeners = [await asyncio.start_server(proxy.serve, "127.0.0.1", 0) for proxy in self.proxies]
        backups = [[f"--backup-to={bucket_url(listener.sockets[0].getsockname()[1])}"] for listener in listeners]
        keep = self.arguments.keep
        flags = [f"--backup-keep={keep}s", f"--auto-compaction-retention={keep}s"] if keep else []
        flags += [self.key, *(["--finalize-after=off"] if self.arguments.no_data_keys else [])]
        cluster = servers.start_open("pontoon", self.arguments, flags=flags, flags_of=lambda store: backups[store])
        # The proxies must serve while the stores start.
        self.stores = await asyncio.to_thread(self.running.enter_context, cluster)
        self.clients = [int(address.split(":")[1]) for address in self.stores.clients]
        await self.until_backed_up()

    async def lag(self) -> float:
        """The highest `pontoon_backup_behind_seconds` of the stores."""
        pages = await asyncio.gather(*(get(port, "/metrics") for port in self.clients))
        return max(float(re.findall(r"^pontoon_backup_behind_seconds\S* (\S+)", page, re.MULTILINE)[0]) for page in pages)

    async def until_backed_up(self) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while True:
                await asyncio.sleep(0.5)
                with contextlib.suppress(OSError):
                    await asyncio.gather(*(get(port, "/readyz") for port in self.clients))
                    if await self.lag() == 0:
                        return

    async def write(self, worker: int, rounds: int) -> None:
        """Writes to this worker's keyspaces, each once per second. The writes of all workers are spread over that second."""
        stream, start = await asyncio.open_connection("127.0.0.1", self.clients[worker % STORES]), time.monotonic()
        for second in range(rounds):
            for n in range(worker, len(self.names), CONNECTIONS):
                await asyncio.sleep(start + second + n / len(self.names) - time.monotonic())
                value = base64.b64encode(os.urandom(self.arguments.value_size))
                head = f"POST /v3/kv/put HTTP/1.1\r\nHost: {self.names[n]}.localhost"
                response = await request(stream, head, b'{"key":"aw==","value":"%s"}' % value)
                self.written[self.names[n]].append((int(json.loads(response)["header"]["revision"]), time.monotonic()))
            # A late worker does not catch up in a burst.
            start = max(start, time.monotonic() - second - 1 - worker / len(self.names))

    def take_requests(self) -> list[collections.Counter[str]]:
        taken = [proxy.requests.copy() for proxy in self.proxies]
        for proxy in self.proxies:
            proxy.requests.clear()
        return taken

    def bucket_mib(self) -> float:
        size = 0
        for path in (self.directory / "objects/backups").rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                size += path.stat().st_size if path.is_file() else 0
        return size / (1 << 20)

    async def measure_load(self) -> float:
        """Runs the load, and kills the stores at its end. Returns the time of the kill."""
        seconds, lags, sizes = self.arguments.seconds, [], list[float]()
        writers = asyncio.gather(*(self.write(worker, 2 * seconds) for worker in range(CONNECTIONS)))
        self.take_requests()
        start, before = time.monotonic(), servers.Usage.of(self.stores.processes)
        while (elapsed := time.monotonic() - start) < seconds:
            if writers.done():
                writers.result()
            if elapsed >= (len(sizes) + 1) * seconds / 10:
                sizes.append(self.bucket_mib())
            lags.append(await self.lag())
            await asyncio.sleep(0.25)
        used, killed = servers.Usage.of(self.stores.processes).since(before), time.monotonic()
        writers.cancel()
        self.stores.stop(kill=True)
        await asyncio.gather(writers, return_exceptions=True)
        writes = sum(at > start for acknowledged in self.written.values() for _, at in acknowledged)
        requests = self.take_requests()
        print(f"writes/s: {writes / elapsed:.0f}")
        of_backup = sum(nanoseconds for (name, _), nanoseconds in used.threads.items() if name.startswith("backup")) / 1e3
        print(f"CPU time per write: {used.cpu_us / writes:.0f} µs, of which the backup's threads take {of_backup / writes:.1f} µs")
        for kind in sorted(set[str]().union(*requests)):
            print(f"{kind}/s of each store:", *(f"{counts[kind] / elapsed:.2f}" for counts in requests))
        print(f"reported lag: median {sorted(lags)[len(lags) // 2]:.2f} s, maximum {max(lags):.2f} s")
        print(f"bucket every {seconds / 10:g} s, MiB:", *(f"{size:.0f}" for size in [*sizes, self.bucket_mib()]), flush=True)
        return killed

    async def run(self) -> None:
        await self.start_stores()
        (self.directory / "names").write_text("\n".join(self.names))
        await self.pontoon("keyspace", "create", "--from", self.directory / "names")
        await asyncio.gather(*(self.write(worker, 1) for worker in range(CONNECTIONS)))
        await self.until_backed_up()
        killed = await self.measure_load()

        groups = json.loads(await self.pontoon("backup", "list", bucket_url(self.bucket_port), self.key))["groups"]
        reached = {group["name"]: group["ranges"][-1]["last_revision"] for group in groups if group["ranges"]}
        lost = [at for name, writes in self.written.items() for revision, at in writes if revision > reached[name]]
        print(f"age of the oldest write that the bucket lacks at the kill: {killed - min(lost, default=killed):.2f} s", flush=True)

        for store in range(STORES):
            self.stores.restart(store)
        await self.until_backed_up()
        await asyncio.gather(*(self.write(worker, 1) for worker in range(CONNECTIONS)))
        await self.until_backed_up()
        requests = self.take_requests()
        for kind in ["LIST", "GET", "PUT"]:
            print(f"{kind}s of each store, from a restart until every keyspace is backed up:", *(c[kind] for c in requests))


def main() -> None:
    parser = servers.new_parser(__doc__, "release")
    parser.add_argument("--keyspaces", type=int, default=2000)
    parser.add_argument("--seconds", type=int, default=60, help="the duration of the load")
    parser.add_argument("--value-size", type=int, default=256, metavar="BYTES")
    parser.add_argument("--keep", type=int, metavar="SECONDS", help="the stores' --backup-keep")
    parser.add_argument("--no-data-keys", action="store_true", help="keep the format of release 0.4, by not finalizing the cluster")
    arguments = parser.parse_args()
    with contextlib.ExitStack() as running:
        asyncio.run(Benchmark(arguments, running).run())


if __name__ == "__main__":
    main()
