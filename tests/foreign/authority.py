#!/usr/bin/env python3
"""Runs two real clients whose `:authority` is not a host and a port: `authority.py PONTOON`.

CoreDNS 1.8.4 (conda-forge has it) sends the target of its etcd resolver, and grpcio sends its whole list of addresses. The test needs
`coredns` and `dig` on the PATH, and Python's grpcio. Everything listens on loopback.
"""

import contextlib
import json
import pathlib
import random
import socket
import subprocess
import sys
import tempfile
import time

import grpc


def free_ports(count: int) -> list[int]:
    """Returns free ports below the ephemeral range."""
    while True:
        ports = random.sample(range(10_000, 30_000), count)
        with contextlib.suppress(OSError), contextlib.ExitStack() as sockets:
            for port in ports:
                sockets.enter_context(socket.create_server(("127.0.0.1", port)))
            return ports


def output(*words: str) -> str:
    return subprocess.run(words, capture_output=True, text=True, check=False).stdout.strip()


def wait_for(expected: str, *words: str) -> None:
    """Repeats a command until its output contains `expected`."""
    deadline = time.monotonic() + 60
    while expected not in (found := output(*words)):
        if time.monotonic() > deadline:
            raise SystemExit(f"authority.py: {words} printed {found!r}, not {expected!r}")
        time.sleep(0.2)


def field(number: int, data: bytes) -> bytes:
    """Encodes a protobuf field of fewer than 128 bytes."""
    return bytes([number << 3 | 2, len(data)]) + data


def main(pontoon: str) -> None:
    first, second, peer, dns = free_ports(4)
    clients = [f"127.0.0.1:{first}", f"127.0.0.1:{second}"]
    command = [pontoon, "--endpoints", clients[0]]
    with tempfile.TemporaryDirectory(prefix="authority-") as directory, contextlib.ExitStack() as running:

        def spawn(*words: str) -> None:
            running.callback(running.enter_context(subprocess.Popen(words, stdout=subprocess.DEVNULL)).terminate)

        listeners = [f"--listen-client={','.join(clients)}", f"--listen-peer=127.0.0.1:{peer}"]
        spawn(pontoon, "serve", "--log=warn", f"--data-dir={directory}/data", *listeners)
        wait_for("revision", *command, "--output=json", "put", "/skydns/test/example/web", json.dumps({"host": "192.0.2.7"}))

        corefile = pathlib.Path(directory, "Corefile")
        endpoints = " ".join(f"http://{client}" for client in clients)
        corefile.write_text(f"example.test:{dns} {{\n  bind 127.0.0.1\n  errors\n  etcd {{\n    endpoint {endpoints}\n  }}\n}}\n")
        spawn("coredns", "-conf", str(corefile))
        wait_for("192.0.2.7", "dig", "+short", "+time=2", "@127.0.0.1", "-p", str(dns), "web.example.test")
        print(f"ok  {output('coredns', '-version').split()[0]} resolves a name")

        with grpc.insecure_channel(f"ipv4:{','.join(clients)}", [("grpc.enable_http_proxy", 0)]) as channel:
            put = channel.unary_unary("/etcdserverpb.KV/Put")
            for compression in [grpc.Compression.NoCompression, grpc.Compression.Gzip]:
                value = compression.name * 8
                put(field(1, b"grpcio") + field(2, value.encode()), timeout=60, compression=compression)
                wait_for(value, *command, "get", "grpcio")
        print(f"ok  grpcio {grpc.__version__} writes through two addresses, with and without gzip")


if __name__ == "__main__":
    main(sys.argv[1])
