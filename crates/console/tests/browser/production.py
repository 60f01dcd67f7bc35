"""A cluster in the production profile, and a Chromium profile that holds its admin's client certificate.

The cluster has mutual TLS, an admin, private keyspaces, zones and an encrypted continuous backup. It needs `certutil` and `pk12util`
(Debian's libnss3-tools), `openssl`, and the S3 server `nanio` (PyPI).
"""

import contextlib
import importlib.util
import json
import os
import pathlib
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

from launcher import (
    S3_CREDENTIALS,
    Failed,
    Process,
    SecureCluster,
    free_ports,
    run,
    start_s3,
    write_backup_key,
)

ZONES = {"n1": "zone-a", "n2": "zone-b", "n3": "zone-c", "n4": "zone-a"}
# Each store has four consecutive ports: clients, peers, metrics and the console.
PORTS_PER_STORE = 4


def missing_tools() -> list[str]:
    programs = [name for name in ["certutil", "pk12util", "openssl"] if not shutil.which(name)]
    return programs + ([] if importlib.util.find_spec("nanio") else ["nanio"])


def eventually(action: Callable[[], object]) -> None:
    """Repeats an action until it raises no error, for at most two minutes."""
    deadline = time.monotonic() + 120
    while True:
        try:
            action()
            return
        except (AssertionError, Failed, OSError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


class Production:
    """Four stores in three zones. Use `start` to get one."""

    def __init__(self, pontoon: pathlib.Path, directory: pathlib.Path, stack: contextlib.ExitStack) -> None:
        self.pontoon, self.dir = pontoon, directory
        first = free_ports(range(PORTS_PER_STORE * len(ZONES) + 1))
        self.ports = {name: first + 1 + PORTS_PER_STORE * n for n, name in enumerate(ZONES)}
        self.backup = f"s3://backups/prod?endpoint=http://127.0.0.1:{first}"
        stack.enter_context(start_s3(directory / "s3", first, "backups", directory / "s3.log"))
        key = write_backup_key(directory / "backup.key")
        self.files = directory / "cluster"
        self.secure = SecureCluster(pontoon, self.files, {name: f"127.0.0.1:{port}" for name, port in self.ports.items()})
        # As in a container with a read-only root file system, the stores have no temporary directory.
        environment = {**os.environ, **S3_CREDENTIALS, "TMPDIR": str(directory / "missing")}
        self.stores = {}
        for name, port in self.ports.items():
            flags = [f"--zone={ZONES[name]}", f"--listen-console=127.0.0.1:{port + 3}", "--cluster-name=prod-eu"]
            flags += [f"--backup-to={self.backup}", f"--encryption-key={key}"]
            self.stores[name] = stack.enter_context(Process(self.secure.serve(name, *flags), environment, directory / f"{name}.log"))
        self.secure.until_ready()

    def admin(self, *words: object) -> str:
        """Runs a command as the first admin."""
        return run(*self.secure.admin, *words)

    def json(self, *words: object) -> Any:
        return self.secure.json(*words)

    def url(self, store: str = "n1") -> str:
        return f"https://127.0.0.1:{self.ports[store] + 3}/console/"

    def browser_home(self) -> pathlib.Path:
        """Creates a home directory whose Chromium profile, `profile`, trusts the cluster's CA and presents the admin's certificate.

        Playwright's own option for client certificates goes through a proxy, which would hide whether the page's requests carry one.
        """
        home, admin = self.dir / "home", self.files / "admin"
        (home / ".pki/nssdb").mkdir(parents=True)
        database, bundle = f"sql:{home}/.pki/nssdb", home / "admin.p12"
        run("certutil", "-d", database, "-N", "--empty-password")
        run("certutil", "-d", database, "-A", "-t", "C,,", "-n", "pontoon", "-i", admin / "ca.pem")
        run("openssl", "pkcs12", "-export", "-in", admin / "admin.pem", "-inkey", admin / "admin.key", "-out", bundle, "-passout", "pass:")
        run("pk12util", "-d", database, "-i", bundle, "-W", "")
        # This stands in for the dialog in which a user picks the certificate.
        selection: dict[str, object] = {f"https://127.0.0.1:{port + 3},*": {"setting": {"filters": [{}]}} for port in self.ports.values()}
        preferences = {"profile": {"content_settings": {"exceptions": {"auto_select_certificate": selection}}}}
        (home / "profile/Default").mkdir(parents=True)
        (home / "profile/Default/Preferences").write_text(json.dumps(preferences))
        return home


@contextlib.contextmanager
def start(pontoon: pathlib.Path) -> Iterator[Production]:
    with tempfile.TemporaryDirectory(prefix="pontoon-console-") as directory, contextlib.ExitStack() as stack:
        yield Production(pontoon, pathlib.Path(directory), stack)
