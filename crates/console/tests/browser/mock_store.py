"""A mock store: serves the console's files and synthetic responses, for states that a small cluster cannot show.

    mock_store.py [--port N] [--keyspaces N] [--scene well|ill|empty|login|owner]
"""

import argparse
import base64
import json
import math
import pathlib
import random
import re
import threading
import urllib.parse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

HERE = pathlib.Path(__file__).resolve().parent
ASSETS = HERE.parent.parent / "assets"
TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
# The store's content security policy, from `src/assets.rs`.
POLICY = re.search(r'POLICY: &str = "((?:[^"\\]|\\.)*)"', (HERE.parent.parent / "src" / "assets.rs").read_text(), re.DOTALL)
POLICY = re.sub(r"\\\s*", "", POLICY.group(1))

GIB = 1 << 30
NOW_MS = 1_797_861_780_000
STORES = [("5f1d00aa11bb22cc", "n1"), ("81e2a7c4d9f03b56", "n2"), ("c37a55e01f9d8e42", "n3")]
HOSTILE = ["<img src=x onerror=alert(1)>", "a\u202egnp.exe", "bell\x07\x1b[31mred", "zero\u200bwidth", "\u05e9\u05dc\u05d5\u05dd", "emoji \U0001f600", "", "nl\nline", "x" * 300]


def b64(data):
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


def wave(n, base, swing, seed):
    r = random.Random(seed)
    out, drift = [], 0.0
    for i in range(n):
        drift = 0.9 * drift + r.uniform(-1, 1) * swing * 0.12
        out.append(max(0.0, base + swing * math.sin(i / 38 + seed) + drift))
    return out


class World:
    def __init__(self, scene="well", keyspaces=214):
        self.scene = scene
        self.revoked = False
        r = random.Random(7)
        words = ["billing", "orders", "sessions", "flags", "inventory", "search", "ledger", "mail", "quota", "routes", "vault", "media"]
        self.rows = []
        for i in range(keyspaces if scene != "empty" else 1):
            name = "default" if i == 0 else f"{words[i % 12]}-{i:05d}" if keyspaces > 500 else f"{words[i % 12]}-{'abcdefghijklmnopqrstuvwxyz'[i // 12 % 26]}"
            leader = r.randrange(3)
            state = "well"
            if scene == "ill" and i == 3:
                state = "full"
            if scene == "ill" and i % 41 == 5:
                state = "leaderless"
            replicas = [{"name": n, "standing": "leader" if k == leader and state != "leaderless" else "down" if scene == "ill" and k == 2 else "follower"} for k, (_, n) in enumerate(STORES)]
            if scene == "ill" and leader == 2 and state != "leaderless":
                replicas[0]["standing"] = "leader"
                leader = 0
            if scene == "ill" and state == "well":
                state = "degraded"
            size = int(r.paretovariate(0.7) * 40_000)
            self.rows.append({
                "name": name, "id": f"{i + 2:016x}", "state": state, "closed": i % 3 == 1, "leader": None if state == "leaderless" else STORES[leader][1],
                "rate": round(r.paretovariate(0.9) - 1, 1) if r.random() < 0.4 else 0, "size": 2 * GIB if state == "full" else min(size, int(1.7 * GIB)),
                "quota": 2 * GIB, "replicas": replicas, "shard_of": "orders-a" if i == 13 else None,
            })

    def session(self, query, headers):
        given = headers.get("authorization") == "Bearer good" and not self.revoked
        login = ("given" if given else "needed") if self.scene == "login" else "none"
        store = {"id": STORES[0][0], "name": "n1", "cluster": "9d31c07ab4e65f21", "cluster_name": "prod-eu", "version": "0.1.0"}
        return {"login": login, "owner": self.scene == "owner", "role": "admin" if login == "given" else None, "read_only": self.scene == "owner",
                "operator": "ann" if login == "given" else None, "accepts_changes": True, "has_backup": self.scene != "empty", "uses_certificates": True, "store": None if login == "needed" else store}

    def overview(self, query):
        ill = self.scene == "ill"
        stores = []
        for k, (i, name) in enumerate(STORES[: 1 if self.scene == "empty" else 3]):
            down = ill and k == 2
            stores.append({
                "id": i, "name": name, "zone": f"eu-{k + 1}", "draining": False, "client": f"10.0.4.{k + 11}:2379", "address": f"10.0.4.{k + 11}:2380", "state": "silent" if down else "member",
                "leaders": 0 if down else 71, "replicas": 215, "memory": None if down else (412 + 31 * k) << 20,
                "disk": None if down else {"free": (61 - 20 * k if not ill else 7) * GIB, "total": 100 * GIB}, "write_p99": None if down else 4100 + 900 * k, "read_p99": None if down else 800,
                "sync_p99": None if down else 2100, "up_ms": None if down else 86_400_000 * 9, "version": None if down else "0.1.0", "restarts": 0,
                "backups": [] if down or self.scene == "empty" else [{"place": "s3://backups/live", "behind_ms": 95_000 if ill else 640, "trouble": "the bucket returns 503 SlowDown" if ill and k == 0 else ""}], "silent": "connection refused" if down else None,
            })
        down = ["flags-a", "ledger-d", "search-c", "vault-b"]
        problems = [
            {"name": "no-quorum", "severity": "down", "what": "6 keyspaces have no majority: n3 does not answer, and n2 has lost their state", "evidence": ["n3: connection refused, for 12 min"],
             "next": "start n3; if it is gone for good, `pontoon recover plan` says what can be saved", "stores": ["n3"], "groups": down},
            {"name": "full", "severity": "down", "what": "the keyspace flags-a is full", "evidence": ["it holds 2 GiB of its 2 GiB, and refuses puts"],
             "next": "delete keys, compact it by `etcdctl compact 48210`, or give it a larger quota", "stores": [], "groups": ["flags-a"]},
            {"name": "disk-low", "severity": "risk", "what": "n1 has 7 GiB left on its disk", "evidence": ["93 of 100 GiB are used"], "next": "make room", "stores": ["n1"], "groups": []},
        ]
        states = [row["state"] for row in self.rows]
        costs = [{"tenant": row["name"], "cpu_cores": 1.3 / n**2, "cpu_share": 0.6 / n**2, "calls_per_second": 4200 / n, "received_bytes_per_second": 2e6 / n, "sent_bytes_per_second": 9e7 / n**3,
                  "replicated_bytes_per_second": 6e6 / n, "watch_events_per_second": 900 / n, "connections": 12, "stored_bytes": 3 * row["size"]} for n, row in enumerate(self.rows[1:9], 1)]
        return {"severity": "down" if ill else None, "problems": problems if ill else [], "stores": stores,
                "restorable_ms": None if ill else 1_798_000_000_000,
                "keyspaces": len(self.rows), "without_leader": states.count("leaderless"), "unavailable": states.count("leaderless"),
                "under_replicated": states.count("degraded"), "costs": costs}

    def trends(self, query):
        n = 40 if self.scene == "empty" else 360
        stores = []
        for k, (i, name) in enumerate(STORES[: 1 if self.scene == "empty" else 3]):
            if self.scene == "ill" and k == 2:
                continue
            quiet = 0 if self.scene == "empty" else 1
            stores.append({
                "id": i, "name": name, "writes": [quiet * round(v, 1) for v in wave(n, 410, 160, k)], "reads": [quiet * round(v, 1) for v in wave(n, 2800, 900, k + 3)],
                "write_p99": [quiet * round(v) for v in wave(n, 4000, 900, k + 5)], "read_p99": [quiet * round(v) for v in wave(n, 900, 250, k + 9)],
                "leaders": [71] * n, "memory": [round(v) << 20 for v in wave(n, 420, 20, k)], "disk_free": [61 * GIB] * n,
                "cpu": wave(n, 0.6, 0.2, k), "disk_write": wave(n, 9e6, 2e6, k), "network_in": wave(n, 4e6, 1e6, k), "network_out": wave(n, 6e6, 1e6, k),
            })
        return {"interval_ms": 10_000, "stores": stores, "silent": ["n3"] if self.scene == "ill" else []}

    def keyspaces(self, query):
        rows = [row for row in self.rows if query.get("search", "").lower() in row["name"]]
        if query.get("state") == "unwell":
            rows = [row for row in rows if row["state"] != "well"]
        by = query.get("sort", "name")
        down = query.get("order", "down" if by in ("size", "rate") else "up") == "down"
        rows.sort(key=lambda row: (row[by] is not None, row[by]), reverse=down)
        offset, limit = int(query.get("offset", 0)), int(query.get("limit", 50))
        return {"total": len(self.rows), "matched": len(rows), "offset": offset, "limit": limit, "rows": rows[offset: offset + limit], "silent": ["n3"] if self.scene == "ill" else []}

    def tenants(self, query):
        return {"fullest": sorted((row for row in self.rows if row["size"]), key=lambda row: -row["size"])[:5]}

    def events(self, query):
        happened = [
            ("deletion", "orders-a lost 4210 keys after revision 48100, and has 12", {"keyspace": "orders-a", "keyspace_id": 3, "revision": 48_100}),
            ("change", f"Retire {HOSTILE[0]}{HOSTILE[-1]}", {"operator": "ann"}),
            ("problem-ended", "ended after 4 min: n3 keeps pausing: it did not run 3 times in 24 s, for up to 3.0 s", {}),
            ("elections", "n1 won 71 elections within 1.2 s", {}),
            ("store-down", "n3 does not respond to n1", {}),
        ]
        events = [{"at_ms": NOW_MS - 90_000 * n, "kind": kind, "text": text, **more} for n, (kind, text, more) in enumerate(happened)]
        gaps = ["any unreplicated events of n3, from which no answer came"] if self.scene == "ill" else []
        return {"events": [] if self.scene == "empty" else events, "older": None, "gaps": gaps}

    def store_drain(self, query):
        found = {"replicas": 215, "replicas_to_move": 0, "leaders_to_move": 71, "would_fail": 0, "groups": [], "reasons": []}
        return {**found, "would_fail": 215, "groups": ["meta", "default"], "reasons": ["n3 does not answer"]} if self.scene == "ill" else found

    def deleted(self, query):
        rows = [] if self.scene == "empty" else [{"name": "scratch", "id": "00000000000001f4", "at_ms": NOW_MS, "until_ms": NOW_MS + 86_400_000}]
        return {"total": len(rows), "rows": rows}

    def audit(self, query):
        record = {"at": "2026-12-21T14:03:00.123Z", "operator": "ann", "from": "10.0.0.7:50122", "call": "pontoon.v1.Keyspaces/Retire", "request": 'name:"scratch" id:500 grace_ms:86400000', "outcome": "Ok", "why": ""}
        failed = {**record, "key": "2", "request": f'name:"{HOSTILE[0]}{HOSTILE[-1]}"', "outcome": "FailedPrecondition", "why": "there is no such keyspace"}
        return {"enabled": self.scene != "empty", "records": [{**record, "key": "1"}, failed], "older": None}

    def operators(self, query):
        ann = {"name": "ann", "role": "admin", "owns": [], "certificates": ["ann.ops.example"], "tokens": [{"id": "3f0c9d1e5a7b2468", "made_ms": NOW_MS, "ends_ms": 0}]}
        tess = {"name": "tess", "role": "owner", "owns": ["orders-a", "flags-a"], "certificates": [], "tokens": [{"id": "77aa9d1e5a7b0001", "made_ms": 1, "ends_ms": 86_400_000}]}
        return {"login_needed": self.scene != "empty", "operators": [] if self.scene == "empty" else [ann, tess]}

    def keyspace(self, query):
        row = next((row for row in self.rows if row["name"] == query["keyspace"]), None)
        if row is None:
            return None
        last = 48_213
        stuck = row["state"] == "leaderless"
        replicas = []
        for k, (i, name) in enumerate(STORES):
            standing = row["replicas"][k]["standing"]
            down = standing == "down"
            replicas.append({
                "store": i, "name": name, "role": standing if standing == "leader" else "follower", "learner": False, "phase": "stable", "at": None if down else last - (12 if k == 1 else 0),
                "lag": None if down else (12 if k == 1 else 0), "silent_ms": 720_000 if down else 230, "silent": "connection refused" if down else None, "failure": "", "snapshot": False,
            })
        cause = {"name": "no-quorum", "severity": "down", "what": f"{row['name']} has no majority: 2 of its 3 replicas are on stores that do not answer (n3 and n2)",
                 "evidence": ["n3: connection refused, for 12 min"], "next": "start n3; if it is gone for good, `pontoon recover plan` says what can be saved", "stores": ["n3"], "groups": [row["name"]]}
        return {**row, "severity": "down" if stuck else None, "problems": [cause] if stuck else [], "last": last, "replicas": replicas, "revision": 48_201, "compacted": 40_000, "replicas_wanted": 3,
                "settings": {"replicas": 3, "leader_zone": "", "aliases": [], "retention": "default"}, "zones": [],
                "certificates": [{"id": "5e0c9d1e5a7b2468", "is_ca": False, "common_name": HOSTILE[0], "ends_ms": NOW_MS, "revoked": False}],
                "activity": {"now": {"window_ms": 18_000, "requests": 2140, "p99_us": 6144, "failures": {"rate-limit": 12}}, "interval_ms": 20_000,
                             "reads": wave(30, 80, 20, 0), "writes": wave(30, 40, 10, 1), "failures": {"rate-limit": wave(30, 1, 0.5, 2), "timeout": [0.1] * 30},
                             "p99": [6144] * 30, "watchers": [312] * 30, "size": [row["size"] or 0] * 30},
                "timer_ms": 1000, "write_p99": 4100, "queued": [3, 900], "managed": False, "limits": {"configured": {"requests_per_second": 500, "list_bytes": 16 << 20, "watches": 1000, "class": "gold"}, "requests": 500, "bytes": None, "list_bytes": 16 << 20, "watches": [312, 1000], "leases": [4, None], "connections": None, "class": "gold", "refused": 12}, "users": {"closed": None, "enabled": True, "users": [{"name": "root", "roles": ["root"]}, {"name": HOSTILE[0], "roles": []}]},
                "recent": {"closed": None, "changes": [{"key": b64(f"/app/{n}"), "revision": 48_201 - n, "version": 1 + n % 3, "deleted": n == 2, "size": 120 + n} for n in range(5)]}}

    def keys(self, query):
        names = [f"/registry/pods/default/web-{n}" for n in range(60)] + HOSTILE[:6] + HOSTILE[7:]
        keys = sorted([name.encode() for name in names] + [b"\xff\x00\x01raw"])
        prefix = base64.b64decode(query.get("prefix", ""))
        keys = [key for key in keys if key.startswith(prefix)] if self.scene != "empty" else []
        return {"keys": [{"key": b64(key), "folder": False, "count": None} for key in keys], "count": len(keys), "more": False, "login": False, "maybe_old": False}

    def key(self, query):
        key = base64.b64decode(query["key"])
        value = json.dumps({"kind": "Pod", "big": 12345678901234567890, "html": HOSTILE[0], "labels": {"app": "web"}, "list": [1, 2, []]}).encode()
        if b"raw" in key:
            value = bytes(range(256)) * 2
        elif b"/registry" not in key:
            value = "".join(HOSTILE).encode()
        found = {"value": b64(value), "size": len(value), "version": 4, "mod_revision": 48_190, "create_revision": 41_002, "lease": "0"}
        return {"found": found, "history": [{"revision": 48_190 - 700 * n, "version": 4 - n} for n in range(4)], "end": None}

    def moves(self, query):
        if self.scene != "ill":
            return {"works": [], "stores": [], "moves": [], "total": 0, "snapshots": [], "restores": [], "leftovers": 0}
        moves = [{"group": row["name"], "group_id": row["id"], "keyspace": True, "store": STORES[1][0], "name": "n2", "leaves": False, "have": 31_000 + 900 * n, "of": 48_213} for n, row in enumerate(self.rows[:6])]
        one = {"kind": "save", "keyspace": "default", "place": "", "store": "n1", "done": 310 << 20, "total": 900 << 20, "unit": "bytes", "for_ms": 12_000, "behind_ms": 0, "trouble": ""}
        works = [
            {**one, "kind": "backup", "keyspace": "", "place": "s3://backups/pontoon", "done": 118, "total": 214, "unit": "keyspaces", "for_ms": 95_000},
            {**one, "kind": "archive", "keyspace": "", "place": "s3://backups/live", "done": 214, "total": 214, "unit": "keyspaces", "for_ms": 8_000_000, "behind_ms": 640, "trouble": "the bucket answers 503 SlowDown; it is tried again"},
            one,
            {**one, "kind": "export", "keyspace": "flags-a", "place": "10.0.7.1:2379", "done": 48_213, "total": 48_213, "unit": "revisions", "for_ms": 700_000},
        ]
        return {"works": works, "stores": [{"id": STORES[2][0], "name": "n3", "state": "leaving", "replicas": 41}], "moves": moves, "total": 41, "leftovers": 3,
                "snapshots": [{"from": "n1", "to": "n2", "groups": 2, "entries": 120_000}], "restores": [{"name": "ledger-d", "pieces": 812, "revision": 99_120, "given_up": False, "follows": False}]}

    def latencies(self, query):
        stores = STORES[: 1 if self.scene == "empty" else 3]
        down = STORES[2][0] if self.scene == "ill" else None
        links = {i: {"connected": i != down, "round_trip_us": None if i == down else 410 + 140_000 * k} for k, (i, _) in enumerate(stores)}
        return [{"id": i, "name": name, "zone": f"eu-{k + 1}", "links": None if i == down else links} for k, (i, name) in enumerate(stores)]

    def links(self, query):
        peers = []
        for k, (i, name) in enumerate(STORES[1:]):
            down = self.scene == "ill" and k == 1
            lane = {"connected": not down, "since_ms": 720_000 if down else 4_000_000, "queued_bytes": 0, "waits_for": None, "last_error": "connection refused" if down else None}
            out = {"snapshot": None, "control": lane, "log": {**lane, "queued_bytes": 2_300_000 if down else 0, "waits_for": "stream" if down else None}}
            peers.append({"store": i, "name": name, "to": out, "from": {"control": lane, "log": lane, "snapshot": None}, "disconnections": k, "queued_bytes": out["log"]["queued_bytes"], "in_flight_bytes": 18_000, "disk_waits_ms": 0,
                          "pools": {"send_regular_bytes": 15 << 20, "send_elastic_bytes": 8 << 20, "forced_bytes": 0, "waiting_groups": 3 if down else 0, "waiting_queues": 0}})
        return {"store": STORES[0][0], "stores": [{"id": i, "name": n} for i, n in STORES], "peers": peers if self.scene != "empty" else [],
                "flow": {"mode": "all", "regular_limit_bytes": 16 << 20, "elastic_limit_bytes": 8 << 20, "elastic_bytes_per_second": 41 << 20}}


def serve(world, port=0):
    """Serves a world until the process ends; returns the server."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def log_message(self, *_):
            pass

        def answer(self, code, kind, body):
            self.send_response(code)
            self.send_header("content-type", kind)
            self.send_header("content-length", str(len(body)))
            self.send_header("content-security-policy", POLICY)
            self.end_headers()
            self.wfile.write(body)

        def do_GET(self):
            path, _, query = self.path.partition("?")
            name = path.removeprefix("/console/")
            query = dict(urllib.parse.parse_qsl(query))
            if name.startswith("api/"):
                name = name.removeprefix("api/")
                if name == "session":
                    found = world.session(query, self.headers)
                elif world.session(query, self.headers)["login"] == "needed":
                    return self.answer(401, "application/json", b'{"error":"log in"}')
                else:
                    found = getattr(world, name.replace("/", "_"))(query)
                body = json.dumps(found if found is not None else {"error": "there is no such thing"}).encode()
                return self.answer(404 if found is None else 200, "application/json", body)
            file = ASSETS / (name or "index.html")
            if not file.is_file():
                return self.answer(404, "text/plain", b"no such file\n")
            self.answer(200, TYPES[file.suffix], file.read_bytes())

    class Server(ThreadingHTTPServer):
        def handle_error(self, *_):
            """Ignores the connection resets of requests that the page has aborted."""

    server = Server(("127.0.0.1", port), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


if __name__ == "__main__":
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--port", type=int, default=8000)
    options.add_argument("--keyspaces", type=int, default=214)
    options.add_argument("--scene", default="well")
    given = options.parse_args()
    server = serve(World(given.scene, given.keyspaces), given.port)
    print(f"http://127.0.0.1:{server.server_port}/console/", flush=True)
    threading.Event().wait()
