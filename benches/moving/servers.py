"""Runs local etcd and Pontoon servers, and makes requests to them."""
import argparse, base64, json, os, pathlib, random, re, shutil, signal, socket, subprocess, sys, tempfile, time, urllib.error, urllib.request

PATIENCE = 180
QUESTIONS = 1000
# Fixed test credentials, with the lookup at the instance metadata service disabled.
KEYS = {"AWS_ACCESS_KEY_ID": "tester", "AWS_SECRET_ACCESS_KEY": "not much of a secret", "AWS_EC2_METADATA_DISABLED": "true"}


def coded(text):
    return base64.b64encode(text.encode()).decode()


def parser(description):
    """The flags that all scripts in this directory share."""
    made = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--pontoon", type=pathlib.Path, default=pathlib.Path("target/release/pontoon"))
    made.add_argument("--etcd", type=pathlib.Path, required=True, help="a directory with etcd, etcdctl and etcdutl")
    made.add_argument("--directory", help="where the data are, instead of a temporary directory")
    made.add_argument("--first-port", type=int, default=21000, help="ports are taken from here on")
    return made


class Process:
    """A restartable process. `start` stores it in `process`."""

    def kill(self):
        self.process.kill()
        self.process.wait()

    def stop(self):
        self.process.terminate()
        self.process.wait()


class Server(Process):
    """One server, etcd's or Pontoon's."""

    def __init__(self, stage, name, data=None, flags=()):
        self.name, self.data = name, data or stage.work / name
        self.client, peer = stage.port(), stage.port()
        if name.startswith("etcd"):
            self.command = [stage.etcd / "etcd", "--data-dir", self.data, "--quota-backend-bytes", 8 << 30,
                            "--listen-client-urls", f"http://{self.client}", "--advertise-client-urls", f"http://{self.client}",
                            "--listen-peer-urls", f"http://{peer}", "--initial-advertise-peer-urls", f"http://{peer}",
                            "--initial-cluster", f"default=http://{peer}", *flags]
        else:
            self.command = [stage.pontoon, "serve", "--data-dir", self.data, "--quota-backend-bytes", "8GiB",
                            "--listen-client", self.client, "--listen-peer", peer, *flags]
        self.start()

    def start(self):
        with open(f"{self.data}.log", "a") as log:
            self.process = subprocess.Popen([str(word) for word in self.command], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        until = time.monotonic() + PATIENCE
        while True:
            try:
                return self.revision()
            except OSError:
                if time.monotonic() > until or self.process.poll() is not None:
                    raise SystemExit(f"{self.name} does not start; see {self.data}.log")
                time.sleep(0.02)

    def ask(self, call, body, keyspace=None):
        # The host name selects the keyspace.
        headers = {"Host": f"{keyspace}.localhost"} if keyspace else {}
        request = urllib.request.Request(f"http://{self.client}/v3/{call}", json.dumps(body).encode(), headers)
        return json.load(urllib.request.urlopen(request, timeout=PATIENCE))

    def revision(self, keyspace=None):
        return int(self.ask("kv/range", {"key": "AA==", "count_only": True}, keyspace)["header"]["revision"])

    def answers(self, keys, revision, keyspace=None):
        """Returns the responses to a fixed pseudo-random set of reads."""
        drawn, said = random.Random(1), []
        for _ in range(QUESTIONS):
            question = {"key": drawn.choice(keys), "revision": str(drawn.randint(revision - revision // 4, revision))}
            said.append(self.ask("kv/range", question, keyspace).get("kvs"))
        return said


class Stage:
    """Owns the servers and their directories. On exit it stops only the processes that it started."""

    def __init__(self, arguments):
        self.etcd, self.pontoon = arguments.etcd, arguments.pontoon
        self.work = pathlib.Path(tempfile.mkdtemp(dir=arguments.directory))
        self.next_port, self.running, self.timeout = arguments.first_port, [], "60s"

    def __enter__(self):
        # Clean up on SIGTERM too.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
        return self

    def __exit__(self, *_):
        for server in self.running:
            server.stop()
        shutil.rmtree(self.work, ignore_errors=True)

    def port(self):
        while True:
            self.next_port += 1
            with socket.socket() as one:
                try:
                    one.bind(("127.0.0.1", self.next_port))
                    return f"127.0.0.1:{self.next_port}"
                except OSError:
                    pass

    def start(self, name, data=None, flags=()):
        self.running.append(Server(self, name, data, flags))
        return self.running[-1]

    def command(self, server, *words):
        """Builds a `pontoon` command line. The server may also be an etcd."""
        return [str(word) for word in
                [self.pontoon, "--output", "json", "--timeout", self.timeout, "--endpoints", server.client, *words]]

    def etcdctl(self, server, *words):
        return [str(word) for word in
                [self.etcd / "etcdctl", "--command-timeout", "600s", "--endpoints", server.client, *words]]

    def hash(self, server, keyspace=None):
        """Returns etcd's hash of the current state."""
        if keyspace:
            # Pontoon's own hash differs from etcd's, so take the hash of a snapshot in etcd's format.
            file = self.work / "hashed"
            saved = self.run(self.command(server, "keyspace", "save", keyspace, "--format", "etcd", "--to", file))
            file.unlink()
            return json.loads(saved)["etcd_hash"]
        # Use etcdctl, because the JSON gateway of some etcd versions lacks this call.
        return json.loads(self.run(self.etcdctl(server, "endpoint", "hashkv", "--write-out", "json")))[0]["HashKV"]["hash"]

    def run(self, command):
        done = subprocess.run([str(word) for word in command], capture_output=True, text=True, env=environment())
        if done.returncode:
            raise SystemExit(f"{' '.join(done.args)}: {done.stderr}")
        return done.stdout


class Storage(Process):
    """Object storage with the bucket `backups`: the server `nanio` of PyPI."""

    def __init__(self, stage):
        self.address, data = stage.port(), stage.work / "objects"
        (data / "backups").mkdir(parents=True)
        host, port = self.address.split(":")
        self.command = [sys.executable, "-m", "nanio", "serve", "--host", host, "--port", port, "--no-access-log",
                        "--log-level", "error", "--data-dir", str(data)]
        stage.running.append(self)
        # Makes this server the endpoint for URLs that name none.
        os.environ.update(KEYS, AWS_ENDPOINT_URL=f"http://{self.address}")
        self.start()

    def start(self):
        environment = {**os.environ, "NANIO_ACCESS_KEY": KEYS["AWS_ACCESS_KEY_ID"], "NANIO_SECRET_KEY": KEYS["AWS_SECRET_ACCESS_KEY"]}
        self.process = subprocess.Popen(self.command, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
                                        stderr=subprocess.DEVNULL)
        until = time.monotonic() + PATIENCE
        while True:
            try:
                urllib.request.urlopen(f"http://{self.address}/", timeout=PATIENCE)
            except urllib.error.HTTPError:
                return
            except OSError:
                assert time.monotonic() < until, "nanio does not start"
                time.sleep(0.05)


def behind(server):
    """Returns the backup lag that a store reports, in seconds."""
    metrics = urllib.request.urlopen(f"http://{server.client}/metrics", timeout=PATIENCE).read().decode()
    return float(re.search(r"^pontoon_backup_behind_seconds\S* (\S+)", metrics, re.M)[1])


def environment():
    return {**os.environ, "ETCDCTL_API": "3"}
