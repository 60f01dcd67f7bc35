"""An operator's daily work in the console, in a real browser under the production profile."""

import os
import pathlib
import re
import subprocess
import time

import production
from launcher import Failed
from playwright.sync_api import Browser, Locator, Page, expect
from production import Production, eventually

WIDTHS = [390, 1440]


class Session:
    """A browser window on a production cluster."""

    def __init__(self, cluster: Production, page: Page, shots: pathlib.Path | None) -> None:
        self.cluster, self.page, self.shots = cluster, page, shots
        self.dialog, self.main = page.locator("dialog[open]"), page.locator("main")

    def open(self, route: str, store: str = "n1") -> None:
        self.page.goto(f"{self.cluster.url(store)}#/{route}")

    def button(self, name: str) -> Locator:
        return self.page.get_by_role("button", name=name, exact=True)

    def submit(self, action: str, fields: dict[str, str]) -> None:
        for label, value in fields.items():
            self.dialog.get_by_label(label).fill(value)
        self.button(action).click()

    def check_layout(self, name: str) -> None:
        """Checks that the page and its dialog need no horizontal scrolling, and takes screenshots."""
        overflows = "[document.documentElement, ...document.querySelectorAll('dialog[open]')].some((it) => it.scrollWidth > it.clientWidth)"
        for width in WIDTHS:
            self.page.set_viewport_size({"width": width, "height": 900})
            assert not self.page.evaluate(overflows), (name, width)
            if self.shots:
                self.page.screenshot(path=self.shots / f"production-{name}-{width}.png", full_page=not self.dialog.count())

    def value(self, key: str, keyspace: str = "shop") -> str:
        return self.cluster.admin("get", key, "--keyspace", keyspace).strip()

    def put(self, key: str, value: str) -> int:
        return int(self.cluster.json("put", key, value, "--keyspace", "shop")["revision"])


def create_and_configure(it: Session) -> None:
    it.open("keyspaces")
    expect(it.page.locator("#who")).to_contain_text("admin")
    it.button("Create a keyspace…").click()
    it.dialog.get_by_text("Limits", exact=True).click()
    it.submit("Create", {"Name": "shop", "Storage quota": "500Mi", "Requests per second": "2k"})
    expect(it.page.locator(".access")).to_contain_text("Closed: only operators")
    it.button("Settings…").click()
    it.dialog.get_by_label("Preferred leader zone").select_option("zone-b")
    it.dialog.get_by_label("Record the author").check()
    it.submit("Save", {"Automatic compaction": "5", "Aliases": "etcd.shop.example"})
    expect(it.dialog.get_by_role("alert")).to_contain_text("must be a period")
    it.check_layout("settings")
    it.submit("Save", {"Automatic compaction": "90m"})
    expect(it.page.locator("[data-key=Settings] dd")).to_contain_text(["3", "zone-b", "90m", "etcd.shop.example", "recorded"])
    described = it.cluster.admin("keyspace", "describe", "shop")
    assert all(text in described for text in ["zone-b", "90m", "etcd.shop.example"]), described


def issue_and_revoke_credentials(it: Session) -> None:
    it.button("Issue credentials…").click()
    it.check_layout("issue")
    it.submit("Issue", {"Common name": "apiserver", "Lifetime in days": "30"})
    expect(it.dialog).to_contain_text("Download the files now")
    for name in ["ca.pem", "client.pem", "client.key", "secret.yaml"]:
        with it.page.expect_download() as download:
            it.button(name).click()
        assert download.value.suggested_filename == name
        download.value.save_as(it.cluster.dir / name)
    assert (it.cluster.dir / "secret.yaml").read_text().count("-----BEGIN") == 3
    it.check_layout("credentials")
    endpoints = it.dialog.get_by_label("Command").inner_text().split()[2]
    it.button("Done").click()

    def tenant(*words: str) -> int:
        files = ["--cacert=ca.pem", "--cert=client.pem", "--key=client.key"]
        command = [str(it.cluster.pontoon), f"--endpoints={endpoints}", *files, *words]
        return subprocess.run(command, cwd=it.cluster.dir, capture_output=True, check=False).returncode

    def write() -> None:
        assert tenant("put", "/app/mode", "safe") == 0

    eventually(write)
    assert it.value("/app/mode") == "safe"
    assert tenant("put", "k", "v", "--keyspace=billing") != 0
    it.button("Revoke…").click()
    it.submit("Revoke", {"to confirm": "shop"})
    expect(it.page.locator("[data-key=Access] tbody")).to_contain_text("revoked")

    def is_locked_out() -> None:
        assert tenant("get", "/app/mode") != 0

    eventually(is_locked_out)


def rewind_and_restore(it: Session) -> None:
    good = it.put("/app/replicas", "3")
    # The pauses keep the time clear of the writes around it.
    time.sleep(3)
    good_time = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime())
    time.sleep(3)
    for key, value in [("/app/mode", "broken"), ("/app/replicas", "0"), ("/app/stray", "x"), ("/other/kept", "y")]:
        it.put(key, value)
    it.button("Rewind…").click()
    it.submit("Dry run", {"Revision or time": "yesterday", "Key prefix": "/app/"})
    expect(it.dialog.get_by_role("alert")).to_contain_text("Write a revision")
    it.check_layout("rewind")
    it.submit("Dry run", {"Revision or time": str(good)})
    expect(it.dialog.locator("li")).to_have_text(["/app/mode", "/app/replicas", "/app/stray"])
    expect(it.button("Rewind")).to_be_disabled()
    assert it.value("/app/mode") == "broken"
    it.check_layout("dry-run")
    it.put("/app/replicas", "5")
    it.submit("Rewind", {"to confirm": "shop"})
    expect(it.dialog.locator("h2")).to_have_text("Partly rewound shop")
    expect(it.dialog.locator("li")).to_have_text(["/app/replicas"])
    it.check_layout("rewound")
    it.button("Done").click()
    assert [it.value(key) for key in ["/app/mode", "/app/replicas", "/other/kept"]] == ["safe", "5", "y"]

    def restore() -> None:
        it.submit("Restore", {"Time or revision": str(good + 1)})
        expect(it.page.locator("dialog[open] .bad:visible, .toast:has-text('Restored')")).to_be_visible(timeout=120_000)
        # The backup may not have that revision yet.
        assert not it.dialog.count(), it.dialog.inner_text()

    it.button("Restore…").click()
    it.check_layout("restore")
    eventually(restore)
    expect(it.page.locator("h1")).to_have_text("shop-restored")
    expect(it.page.locator(".access")).to_contain_text("Closed: only operators")
    assert [it.value(key, "shop-restored") for key in ["/app/mode", "/app/replicas"]] == ["broken", "3"]

    it.open("keyspace?name=shop")
    expect(it.page.locator("h1")).to_have_text("shop")
    it.button("Rewind…").click()
    it.submit("Dry run", {"Revision or time": good_time, "Key prefix": "/app/"})
    expect(it.dialog.locator("h2")).to_have_text(f"Rewind shop to revision {good}")
    it.submit("Rewind", {"to confirm": "shop"})
    it.button("Done").click()
    assert it.value("/app/replicas") == "3"


def drain(it: Session) -> None:
    it.open("")
    it.main.get_by_role("link", name="n4").click()
    it.button("Drain…").click()
    it.check_layout("drain")
    it.submit("Drain", {"to confirm": "n4"})
    expect(it.page.locator("[data-key=Maintenance]")).to_contain_text(re.compile("The store is drained.*It can stop now"), timeout=120_000)
    assert "draining" in it.cluster.admin("store", "list")
    it.check_layout("store")
    it.button("End the drain…").click()
    it.submit("End the drain", {})
    expect(it.button("Drain…")).to_be_visible()


def visit_every_page(it: Session) -> None:
    pages = {
        "overview": ("", "Fullest tenants"),
        "keyspaces": ("keyspaces", "shop-restored"),
        "keyspace": ("keyspace?name=shop", "/app/mode"),
        "keys": ("keys?keyspace=shop&prefix=/app/", "replicas"),
        "key": ("keys?keyspace=shop&prefix=/app/&key=L2FwcC9tb2Rl", "safe"),
        "usage": ("usage?keyspace=shop", "/other/"),
        "history": ("history?keyspace=shop&key=L2FwcC9tb2Rl", "apiserver"),
        "backups": ("backups", "up to date"),
        "moves": ("moves", "Moves"),
        "links": (f"links?store={it.cluster.json('store', 'list')['stores'][1]['store']}", "Flow control"),
        "events": ("events", "DrainStore"),
        "audit": ("audit", "DrainStore"),
        "operators": ("operators", "tess"),
    }
    for name, (route, text) in pages.items():
        it.open(route)
        expect(it.main).to_contain_text(text)
        # The other stores must accept the identity that this store takes from the certificate.
        expect(it.main).not_to_contain_text(re.compile("no response|unknown"))
        it.check_layout(name)
    it.open("audit")
    for call in ["CreateMany", "UpdateKeyspace", "AddCertificates", "RevokeCertificate", "DrainStore"]:
        expect(it.main.locator("tr", has_text=call).first).to_contain_text("admin")
    certificate = it.cluster.json("keyspace", "certificates", "list", "shop")["certificates"][0]["id"]
    expect(it.main.locator("tr", has_text="AddCertificates")).to_contain_text(certificate)


def roles_see_their_own_controls(it: Session, tokens: dict[str, str]) -> None:
    controls = {
        "olga": ["Settings…", "Limits…", "Open access…", "Rewind…", "Restore…", "Delete…"],
        "tess": ["Rewind…"],
        "vic": [],
    }
    it.open("keyspace?name=billing")
    for name, expected in controls.items():
        it.button("Use a token").click()
        it.page.get_by_label("Token").fill(tokens[name])
        it.page.keyboard.press("Enter")
        expect(it.page.locator("#who")).to_contain_text(name)
        expect(it.page.locator("h1")).to_have_text("billing")
        expect(it.main.locator("button")).to_have_text(expected)
        it.button("Log out").click()


def a_dead_store_outranks_a_full_tenant(it: Session) -> None:
    def fill() -> None:
        try:
            for n in range(100):
                it.cluster.admin("put", f"k{n}", "x" * 100_000, "--keyspace=billing")
        except Failed as error:
            assert "space exceeded" in str(error) or "full" in str(error), error

    fill()
    it.open("")
    expect(it.page.locator(".verdict, .problems").filter(has_text="billing")).not_to_have_count(0)
    it.cluster.stores["n3"].kill()
    expect(it.page.locator("h1")).to_contain_text("n3")
    expect(it.page.locator(".problems")).to_contain_text("billing")
    it.check_layout("store-down")


def test(browser: Browser, shots: pathlib.Path | None, pontoon: pathlib.Path) -> None:
    with production.start(pontoon.resolve()) as cluster:
        cluster.admin("keyspace", "create", "billing", "--storage=2MiB")
        roles = {"olga": ["--role=operator"], "tess": ["--role=owner", "--owns=billing"], "vic": ["--role=viewer"]}
        tokens = {name: cluster.admin("operator", "add", name, *flags).split()[-1] for name, flags in roles.items()}
        home = cluster.browser_home()
        with browser.browser_type.launch_persistent_context(
            home / "profile",
            executable_path=os.environ["PONTOON_BROWSER"],
            args=["--no-sandbox"],
            env={**os.environ, "HOME": str(home)},
            reduced_motion="reduce",
        ) as context:
            context.set_default_timeout(60_000)
            session = Session(cluster, context.pages[0], shots)
            errors: list[str] = []
            session.page.on("pageerror", lambda error: errors.append(str(error)))
            try:
                for step in [create_and_configure, issue_and_revoke_credentials, rewind_and_restore, drain, visit_every_page]:
                    step(session)
                roles_see_their_own_controls(session, tokens)
                a_dead_store_outranks_a_full_tenant(session)
            except Exception:
                print(session.page.locator("body").inner_text(), errors)
                raise
            assert not errors, errors
