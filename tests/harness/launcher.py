"""Starts stores and their S3 server for the Python tests and benchmarks, as this crate does for those in Rust.

Each directory of scripts that imports this module has a symbolic link to it.
"""

import contextlib
import http.client
import json
import os
import random
import secrets
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, TypeVar

T = TypeVar("T")

# Generous, because the machine may be busy with a build.
TIMEOUT_SECONDS = 180
# The dummy credentials of the local S3 server.
S3_CREDENTIALS = {"AWS_ACCESS_KEY_ID": "dummy", "AWS_SECRET_ACCESS_KEY": "dummy-secret"}


class Failed(Exception):
    """A command or a request has failed."""


def run(*command: object, stdin: str = "") -> str:
    """Runs a command, and returns its standard output. Raises `Failed` unless its exit code is 0."""
    words = [str(word) for word in command]
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, check=False, timeout=TIMEOUT_SECONDS)
    if done.returncode != 0:
        raise Failed(f"{' '.join(words)}\n{done.stdout}{done.stderr}")
    return done.stdout


def until(what: str, attempt: Callable[[], T | None], pause: float = 0.1) -> T:
    """Repeats `attempt` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            if result := attempt():
                return result
            failure = "the condition does not hold"
        except (Failed, OSError, http.client.HTTPException) as error:
            failure = str(error)
        if time.monotonic() > deadline:
            raise Failed(f"timed out waiting for {what}: {failure}")
        time.sleep(pause)


def until_listening(port: int, host: str = "127.0.0.1") -> None:
    until(f"a listener on port {port}", lambda: socket.create_connection((host, port)), 0.05).close()


def free_ports(offsets: Iterable[int], among: range = range(10_000, 30_000)) -> int:
    """Returns a base port with a free port at each offset. The default range is below the ephemeral ports."""
    offsets = list(offsets)
    while True:
        base = random.choice(among)
        with contextlib.suppress(OSError), contextlib.ExitStack() as sockets:
            for offset in offsets:
                sockets.enter_context(socket.create_server(("127.0.0.1", base + offset)))
            return base


def enter_namespaces() -> None:
    """Restarts this program in private network, mount and PID namespaces, which end with it."""
    if os.getpid() != 1:
        user = [] if os.getuid() == 0 else ["--map-root-user"]
        namespaces = ["--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
        os.execvp("unshare", ["unshare", *user, *namespaces, sys.executable, "-B", "-u", *sys.argv])
    run("ip", "link", "set", "lo", "up")


class Process(subprocess.Popen[bytes]):
    """A background process. As a context manager, it is killed on exit.

    It inherits this program's environment unless it gets one. Its output is appended to `log`; without a log, only its standard error
    is shown. With `own_session`, its children are killed with it, as in a container.
    """

    started: ClassVar[list["Process"]] = []

    def __init__(
        self,
        command: Sequence[object],
        environment: Mapping[str, str] | None = None,
        log: Path | None = None,
        *,
        own_session: bool = False,
        stdin: int = subprocess.DEVNULL,
        stdout: int | None = None,
    ) -> None:
        self.command, self.own_session = [str(word) for word in command], own_session
        with log.open("a") if log else contextlib.nullcontext() as file:
            output = stdout or file or subprocess.DEVNULL
            super().__init__(self.command, env=environment, stdin=stdin, stdout=output, stderr=file, start_new_session=own_session)
        self.started.append(self)

    def kill(self) -> None:
        """Sends SIGKILL, and waits for the exit."""
        if self.poll() is None:
            (os.killpg if self.own_session else os.kill)(self.pid, signal.SIGKILL)
            self.wait()

    def __exit__(self, *_: object) -> None:
        self.kill()

    @classmethod
    def kill_all(cls) -> None:
        for process in reversed(cls.started):
            process.kill()


def start_s3(directory: Path, port: int, bucket: str, log: Path | None = None, *, own_session: bool = False, host: str = "127.0.0.1") -> Process:
    """Starts an S3 server (the Python package nanio) that has `bucket`, and waits until it listens. It accepts `S3_CREDENTIALS`."""
    (directory / bucket).mkdir(parents=True, exist_ok=True)
    flags = [f"--host={host}", f"--port={port}", f"--data-dir={directory}", "--no-access-log", "--log-level=error"]
    keys = {"NANIO_ACCESS_KEY": S3_CREDENTIALS["AWS_ACCESS_KEY_ID"], "NANIO_SECRET_KEY": S3_CREDENTIALS["AWS_SECRET_ACCESS_KEY"]}
    with contextlib.ExitStack() as on_failure:
        server = on_failure.enter_context(Process([sys.executable, "-m", "nanio", "serve", *flags], os.environ | keys, log, own_session=own_session))
        until_listening(port, host)
        on_failure.pop_all()
    return server


def write_backup_key(path: Path) -> Path:
    path.touch(0o600)
    path.write_text(secrets.token_hex(32))
    return path


class SecureCluster:
    """The files that `pontoon init` writes for a cluster with mutual TLS and an admin, and the commands that use them.

    `clients` has each store's client address by its name. The next two ports are for peers and metrics.
    """

    def __init__(self, pontoon: Path | str, directory: Path, clients: Mapping[str, str]) -> None:
        self.pontoon, self.directory = str(pontoon), directory
        run(pontoon, "init", *(f"{name}={address}" for name, address in clients.items()), f"--out-dir={directory}")
        # The admin's CA, certificate and key.
        self.admin_tls = [directory / "admin" / file for file in ["ca.pem", "admin.pem", "admin.key"]]
        # The start of a command that runs as the admin.
        self.admin = [self.pontoon, f"--config={directory / 'admin' / 'pontoon.toml'}", "--timeout=60s"]

    def serve(self, name: str, *flags: object) -> list[object]:
        """Returns the command that runs a store."""
        return [self.pontoon, "serve", f"--config={self.directory / 'stores' / name / 'pontoon.toml'}", *flags]

    def until_ready(self) -> None:
        """Waits until the cluster accepts the admin, which needs a quorum of the registry."""
        until("the stores", lambda: run(*self.admin, "operator", "list"), 0.5)

    def json(self, *command: object) -> Any:
        """Runs a command as the admin, and returns its parsed output."""
        return json.loads(run(*self.admin, "--output=json", *command))


class DevCluster(Process):
    """Three stores of `pontoon dev` with their data and logs in `directory`, by default on free ports. They accept writes on return."""

    def __init__(self, pontoon: Path | str, directory: Path, *flags: object, base_port: int | None = None) -> None:
        # The third store's ports are 30,000 higher, which is still below the ephemeral range.
        base = base_port or free_ports((store + port for store in (0, 20_000, 30_000) for port in range(3)), range(1100, 1700))
        command = [pontoon, "dev", "--output=json", f"--base-port={base}", f"--data-dir={directory / 'data'}", *flags]
        log = directory / "dev.log"
        super().__init__(command, log=log, stdout=subprocess.PIPE)
        text = b""
        for line in self.stdout or []:
            text += line
            if line.rstrip() == b"}":
                break
        else:
            self.kill()
            raise Failed(f"the cluster did not start:\n{log.read_text()}")
        self.summary: dict[str, Any] = json.loads(text)
        self.stores: list[dict[str, Any]] = self.summary["stores"]

    def kill(self) -> None:
        """Sends SIGTERM, on which `pontoon dev` stops its stores, and waits for the exit."""
        self.terminate()
        self.wait(TIMEOUT_SECONDS)
