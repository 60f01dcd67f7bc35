"""Holds a watch, a lease and a place in a lock's queue with python-etcd3, which resumes no stream.

Arguments: HOST:PORT and a key prefix. The credentials are in etcdctl's variables. It prints `ready`, and writes until its standard input
ends. It exits with 1 if a stream has failed, the lease is lost, or an event was lost or repeated.
"""

import os
import queue
import select
import sys
import threading
import time
from typing import Any

import etcd3

PATIENCE_SECONDS = 60


def main() -> None:
    address, prefix = sys.argv[1:]
    host, port = address.split(":")
    ca, cert, key = (os.environ[f"ETCDCTL_{name}"] for name in ("CACERT", "CERT", "KEY"))
    client = etcd3.client(host, int(port), ca_cert=ca, cert_cert=cert, cert_key=key, timeout=PATIENCE_SECONDS)
    responses: queue.Queue[Any] = queue.Queue()
    client.add_watch_callback(f"{prefix}/busy", responses.put)
    holder, waiter = client.lock(prefix, ttl=3600), client.lock(prefix, ttl=3600)
    assert holder.acquire()
    has_lock = threading.Event()
    threading.Thread(target=lambda: has_lock.set() if waiter.acquire(timeout=None) else None, daemon=True).start()
    lease = client.lease(10)
    threading.Thread(target=keep_alive, args=(lease, responses), daemon=True).start()
    print("ready", flush=True)

    failed_puts = 0
    while not select.select([sys.stdin], [], [], 0.5)[0]:
        try:
            client.put(f"{prefix}/busy", "")
        except etcd3.Etcd3Exception:
            failed_puts += 1

    client.put(f"{prefix}/busy", "last")
    version, value = 0, b""
    while value != b"last":
        response = responses.get(timeout=PATIENCE_SECONDS)
        if isinstance(response, Exception):
            raise response
        for event in response.events:
            version, value = version + 1, event.value
            assert event.version == version, f"the version {event.version} came in place of {version}"
    assert lease.remaining_ttl > 0, "the lease is lost"
    assert not has_lock.is_set(), "two clients hold the lock"
    holder.release()
    assert has_lock.wait(PATIENCE_SECONDS), "the waiter does not get the lock"
    print(f"python-etcd3: {version} events, {failed_puts} failed puts", file=sys.stderr)


def keep_alive(lease: Any, failures: queue.Queue[Any]) -> None:
    try:
        while lease.refresh()[0].TTL > 0:
            time.sleep(3)
    except Exception as error:  # noqa: BLE001 - the main thread raises it
        failures.put(error)


if __name__ == "__main__":
    main()
