#!/usr/bin/env python3
"""Times each method of moving a keyspace from and to etcd, compared with etcd's equivalent tool.

    ./prepare.py --etcd DIR --to DATA                                   # once: a Kubernetes-like data set of 1 GiB
    ./run.py --pontoon target/release/pontoon --etcd DIR --source DATA
    ./run.py --pontoon target/release/pontoon --etcd DIR --source DATA --ways live

DIR contains etcd, etcdctl and etcdutl. One server of each system runs on this machine. After each method, both sides must return equal
responses to 1,000 reads, and equal hashes.
"""
import json, pathlib, shutil, subprocess, time

from servers import Stage, environment, parser

WAYS = ["file", "mirror", "live", "export"]


class Run:
    def __init__(self, stage, source):
        self.stage, self.source, self.times = stage, source, {}
        everything = {"key": "AA==", "range_end": "AA==", "keys_only": True}
        self.keys = [kv["key"] for kv in source.ask("kv/range", everything)["kvs"]]

    def timed(self, what, command):
        begun = time.monotonic()
        said = self.stage.run(command)
        self.took(what, begun)
        return said

    def took(self, what, begun):
        self.times[what] = time.monotonic() - begun
        print(f"{what:45} {self.times[what]:7.2f} s", flush=True)

    def compare(self, server, keyspace=None):
        """Checks that both sides are equal."""
        last, name = self.source.revision(), keyspace or server.name
        assert server.revision(keyspace) == last, f"{name}: another revision"
        assert server.answers(self.keys, last, keyspace) == self.source.answers(self.keys, last), f"{name}: other answers"
        assert self.stage.hash(server, keyspace) == self.stage.hash(self.source), f"{name}: another hash"

    def snapshot(self):
        file = self.stage.work / "snapshot"
        self.timed("etcdctl snapshot save", self.stage.etcdctl(self.source, "snapshot", "save", file))
        return file

    def restored(self, name, snapshot):
        """Starts an etcd from a snapshot."""
        data = self.stage.work / name
        self.timed(f"etcdutl snapshot restore ({name})",
                   [self.stage.etcd / "etcdutl", "snapshot", "restore", snapshot, "--data-dir", data])
        return data

    def file(self, target):
        snapshot = self.snapshot()
        shutil.rmtree(self.restored("etcd-restored", snapshot))
        command = self.stage.command
        self.timed("pontoon keyspace restore", command(target, "keyspace", "restore", "by-file", "--from", snapshot))
        snapshot.unlink()
        self.compare(target, "by-file")
        saved = self.stage.work / "saved"
        save = ["keyspace", "save", "by-file", "--format", "etcd", "--to", saved]
        self.timed("pontoon keyspace save --format etcd", command(target, *save))
        self.compare(self.stage.start("etcd-back", self.restored("etcd-back", saved)))

    def mirror(self, _):
        mirror = self.stage.start("etcd-mirror")
        begun = time.monotonic()
        copying = subprocess.Popen(self.stage.etcdctl(self.source, "make-mirror", mirror.client),
                                   stdout=subprocess.DEVNULL, env=environment())
        everything = {"key": "AA==", "range_end": "AA==", "count_only": True}
        while int(mirror.ask("kv/range", everything).get("count", 0)) < len(self.keys):
            time.sleep(0.05)
        self.took("etcdctl make-mirror, without history", begun)
        copying.terminate()
        copying.wait()

    def live(self, target):
        """Clients write during the live import, and stop for the cut-over. The measured pause excludes the quiet period."""
        command, begun = self.stage.command, time.monotonic()
        following = subprocess.Popen(command(target, "keyspace", "import", "live", "--from", f"http://{self.source.client}",
                                             "--quiet-for", "0s", "--watch-for", "0s"),
                                     stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        for line in following.stderr:
            if "follows from revision" in line:
                break
        self.took("pontoon keyspace import, until it follows", begun)
        load = ["--keys", 1000, "--value-size", "2KiB", "--duration", "5s", "--keep"]
        self.stage.run(command(self.source, "bench", "put", *load))
        stopped = time.monotonic()
        following.stdin.write("\n")
        following.stdin.close()
        imported = json.loads(following.stdout.read())
        self.took("pontoon keyspace import, pause for writers", stopped)
        assert following.wait() == 0
        self.compare(target, "live")
        last = self.source.revision()
        assert imported["revision"] == last
        # A watch that started on the etcd can resume on the keyspace.
        watch = ["watch", "--prefix", "--revision", last - 200, "--changes", 200]
        told = [self.stage.run(command(server, *watch, *more))
                for server, more in [(self.source, []), (target, ["--keyspace", "live"])]]
        assert told[0] == told[1], "a watch goes on with other changes"
        for lease in self.source.ask("lease/leases", {}).get("leases", [])[:50]:
            left = [int(server.ask("lease/timetolive", lease, keyspace).get("TTL", 0))
                    for server, keyspace in [(target, "live"), (self.source, None)]]
            assert abs(left[0] - left[1]) <= 2, f"lease {lease['ID']} has {left[0]} s left, and {left[1]} s in the etcd"

    def export(self, target):
        """Exports the whole history to an empty etcd."""
        etcd = self.stage.start("etcd-export")
        put = ["bench", "put", "--keys", 1000, "--value-size", "2KiB", "--duration", "1s", "--keep"]
        self.stage.run(self.stage.command(target, *put))
        last = target.revision()
        export = ["keyspace", "export", "default", "--to", f"http://{etcd.client}", "--once"]
        self.timed(f"pontoon keyspace export, {last} revisions", self.stage.command(target, *export))
        assert self.stage.hash(etcd) == self.stage.hash(target, "default"), "exported: another hash"


def main():
    flags = parser(__doc__)
    flags.add_argument("--source", type=pathlib.Path, required=True, help="the data directory of an etcd; it gets some more writes")
    flags.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS)
    arguments = flags.parse_args()
    with Stage(arguments) as stage:
        run = Run(stage, stage.start("etcd-source", arguments.source))
        size = (arguments.source / "member/snap/db").stat().st_size
        print(f"{len(run.keys)} keys at revision {run.source.revision()}, a database of {size >> 20} MiB", flush=True)
        target = stage.start("pontoon")
        for way in arguments.ways:
            getattr(run, way)(target)


main()
