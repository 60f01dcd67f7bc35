"""Machines for `.ci/check-closed`: each is a network namespace and a root directory, so shipped files work with their own paths and ports.

The caller must be in private network and mount namespaces. It reaches the machines over a bridge, from the address 10.0.0.254.
"""

import re
import shlex
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from launcher import Process, run

ADDRESSES = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]


def create_network(directory: Path, addresses: Sequence[str] = ADDRESSES) -> Path:
    """Creates a namespace for each address. Returns the hosts file, which the caller and all machines share."""
    run("mount", "-t", "tmpfs", "none", "/run")
    hosts = directory / "hosts"
    hosts.write_text("127.0.0.1 localhost\n")
    run("mount", "--bind", hosts, "/etc/hosts")
    run("ip", "link", "add", "name", "bridge0", "up", "type", "bridge")
    run("ip", "address", "add", "10.0.0.254/24", "dev", "bridge0")
    for number, address in enumerate(addresses):
        run("ip", "netns", "add", address)
        run("ip", "link", "add", "name", f"veth{number}", "up", "master", "bridge0", "type", "veth", "peer", "name", "eth0", "netns", address)
        run("ip", "-netns", address, "-batch", "-", stdin=f"address add {address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n")
    return hosts


class Machine:
    """A machine or container at `address`, with `pontoon` as /pontoon. `mounts` has directories of the caller, by their path inside."""

    def __init__(self, pontoon: Path, root: Path, address: str, environment: Mapping[str, str], mounts: Mapping[str, Path]) -> None:
        self.address, self.root, self.environment, self.mounts = address, root, environment, mounts
        self.log = root.with_suffix(".log")
        files = {"/pontoon": pontoon, "/etc/hosts": Path("/etc/hosts"), "/dev/null": Path("/dev/null")}
        files |= {library: Path(library) for library in re.findall(r"\s(/\S+)", run("sh", "-c", 'ldd "$0" || true', pontoon))}
        for path in ["/proc", "/tmp", *mounts, *(str(Path(file).parent) for file in files)]:
            (root / path.lstrip("/")).mkdir(parents=True, exist_ok=True)
        for file in files:
            self.path(file).touch()
        for source in mounts.values():
            source.mkdir(parents=True, exist_ok=True)
        # `ip netns exec` has its own mount namespace, so these mounts end with the process.
        steps = [["mount", "--bind", str(source), str(root / path.lstrip("/"))] for path, source in (files | dict(mounts)).items()]
        steps.append(["mount", "-t", "proc", "proc", str(self.path("/proc"))])
        self.mounting = " && ".join(shlex.join(step) for step in steps)

    def path(self, inside: str) -> Path:
        """Returns the caller's path of a mount point, or of a file on no mount."""
        return self.mounts.get(inside, self.root / inside.lstrip("/"))

    def on_network(self, *command: object) -> list[object]:
        """Returns a command that runs one of the caller's programs in this machine's network."""
        return ["ip", "netns", "exec", self.address, *command]

    def command(self, arguments: Sequence[object]) -> list[object]:
        """Returns the command that runs `pontoon` here."""
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        inside = ["env", "-i", *variables, shutil.which("chroot"), self.root, "/pontoon", *arguments]
        return self.on_network("sh", "-c", f'{self.mounting} && exec "$@"', "sh", *inside)

    def run(self, *arguments: object) -> str:
        return run(*self.command(arguments))

    def start(self, arguments: Sequence[object]) -> Process:
        return Process(self.command(arguments), log=self.log, own_session=True)
