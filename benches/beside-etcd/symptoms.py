#!/usr/bin/env python3
"""Injects faults that make clients fail or wait, and prints what `pontoon status` says about each. Needs root and nftables.

    sudo ./symptoms.py
    sudo ./symptoms.py --verbose loss pauses

Each fault gets three new secure stores, each in its own network namespace, and hits n1. Clients write to six keyspaces through
all stores. `status` runs three times, from 20 s after the fault began.
"""

import contextlib
import json
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import servers
from launcher import Process, enter_namespaces, run
from links import Network
from servers import Servers


class Scene:
    """A cluster, and the ways to harm its store n1."""

    def __init__(self, stores: Servers, network: Network, running: contextlib.ExitStack) -> None:
        self.stores, self.network, self.running, self.store = stores, network, running, stores.processes[1]
        self.client_port = int(stores.clients[1].split(":")[1])

    def inside(self, *command: object, stdin: str = "") -> None:
        run("nsenter", "-t", self.store.pid, "-n", *command, stdin=stdin)

    def filter(self, inbound: str, outbound: str = "") -> None:
        hooks = [("input", inbound), ("output", outbound)]
        chains = [f"chain {hook} {{\n type filter hook {hook} priority 0\n {rule}\n}}" for hook, rule in hooks]
        self.inside("nft", "-f", "-", stdin="table ip fault {\n" + "\n".join(chains) + "\n}\n")

    def alternate(self, harm: Callable[[], object], harmed: float, heal: Callable[[], object], healed: float) -> None:
        has_ended = threading.Event()

        def repeat() -> None:
            while not has_ended.wait(healed):
                harm()
                time.sleep(harmed)
                heal()

        thread = threading.Thread(target=repeat)
        thread.start()
        self.running.callback(thread.join)
        self.running.callback(has_ended.set)

    def pause(self, seconds: float, every: float) -> None:
        self.alternate(lambda: self.store.send_signal(signal.SIGSTOP), seconds, lambda: self.store.send_signal(signal.SIGCONT), every - seconds)

    def flap(self) -> None:
        self.alternate(lambda: self.filter("drop"), 2, lambda: self.inside("nft", "flush", "ruleset"), 4)

    def limit_rate(self) -> None:
        run("tc", "qdisc", "add", "dev", f"{self.network.name}s1", "root", "tbf", "rate", "1mbit", "burst", "16kb", "latency", "300ms")

    def delay_syncs(self) -> None:
        calls = "fsync,fdatasync"
        trace = ["strace", "-f", "-qq", "-o/dev/null", f"-etrace={calls}", f"-einject={calls}:delay_enter=600ms", f"-p{self.store.pid}"]
        self.running.enter_context(Process(trace))


def lose(percent: int) -> str:
    return f"numgen random mod 100 < {percent} drop"


FAULTS: dict[str, tuple[str, Callable[[Scene], object]]] = {
    "none": ("no fault", lambda _: None),
    "pauses": ("a pause of 3 s in every 8", lambda it: it.pause(3, 8)),
    "loss": ("25 % packet loss", lambda it: it.filter(lose(25), lose(25))),
    "one-link": ("25 % loss on the link from n0 only", lambda it: it.filter(f"ip saddr {it.network.hosts[0]} {lose(25)}")),
    "throttled": ("a CPU quota: stopped for 0.7 s in every 0.8", lambda it: it.pause(0.7, 0.8)),
    "narrow": ("1 Mbit/s inbound", Scene.limit_rate),
    "mtu": ("packets over 1,200 bytes are dropped", lambda it: it.filter("meta length > 1200 drop")),
    "resets": ("a firewall resets 1 % of the packets", lambda it: it.filter("meta l4proto tcp numgen random mod 100 < 1 reject with tcp reset")),
    "flapping": ("the link is down for 2 s in every 6", Scene.flap),
    "peer-port": ("the peer port is blocked", lambda it: it.filter(f"tcp dport {it.client_port + 1} drop")),
    "client-port": ("the client port is blocked", lambda it: it.filter(f"tcp dport {it.client_port} drop")),
    "client-loss": ("30 % loss towards clients only", lambda it: it.filter("", f"tcp sport {it.client_port} {lose(30)}")),
    "syncs": ("syncs take 600 ms", Scene.delay_syncs),
}


@contextlib.contextmanager
def scene_of(pontoon: str, number: int) -> Iterator[Scene]:
    network = Network(number)

    def launch(command: Sequence[object], environment: dict[str, str]) -> Process:
        # `pontoon init` takes these addresses for other machines, and names the directories of an installation there.
        config = next(Path(word.removeprefix("--config=")) for word in map(str, command) if word.startswith("--config="))
        config.write_text(config.read_text().replace("/etc/pontoon", str(config.parent)).replace("/var/lib/pontoon", f"{config.parent}/data"))
        process: Process = network.start(command, environment)
        return process

    cluster = servers.start("pontoon", pontoon, as_admin=True, with_backup=False, hosts=network.hosts, same_ports=True, launch=launch)
    with cluster as stores, contextlib.ExitStack() as running:
        yield Scene(stores, network, running)


def main() -> None:
    parser = servers.new_parser(__doc__, "release")
    parser.add_argument("--verbose", action="store_true", help="also print the last output of `status`")
    parser.add_argument("faults", nargs="*", metavar="FAULT", help=f"of {', '.join(FAULTS)} (default: all)")
    arguments = parser.parse_args()
    enter_namespaces()
    print("| fault at n1 | clients' p99, ms | failed calls | runs called healthy | first problem |\n|---|--:|--:|--:|---|")
    for number, name in enumerate(arguments.faults or FAULTS):
        title, inject = FAULTS[name]
        with scene_of(arguments.pontoon, number) as scene:
            stores = scene.stores
            pontoon = [word for word in stores.command(stores.clients) if not word.startswith(("--timeout", "--output"))]
            words = ["bench", "put", "--output=json", "--keyspaces=6", "--rate=100", "--value-size=2000", "--duration=38s", "--keep"]
            with Process([*pontoon, *words], stdout=subprocess.PIPE) as clients:
                time.sleep(5)
                inject(scene)
                reports = []
                for pause in [20, 3, 3]:
                    time.sleep(pause)
                    reports.append(json.loads(run(*pontoon, "status", "--problems", "--output=json")))
                text = run(*pontoon, "status", "--problems") if arguments.verbose else ""
                scene.running.close()
                figures = json.loads(clients.communicate()[0])
        problems = [it for report in reports for it in report["problems"] if it["severity"] != "note"]
        first = f"`{problems[0]['name']}`: {problems[0]['what']}" if problems else "none"
        healthy = sum(report["healthy"] for report in reports)
        print(f"| {title} | {figures['p99_us'] / 1000:.0f} | {figures['errors']} | {healthy} | {first} |{text and chr(10) + text}", flush=True)


if __name__ == "__main__":
    main()
