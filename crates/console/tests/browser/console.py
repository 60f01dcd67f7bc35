"""Tests of the console in a real browser, against a mock store (mock_store.py) and against real stores."""

import argparse
import contextlib
import json
import os
import pathlib
import re
import signal
import ssl
import subprocess
import sys
import tempfile
import time
import traceback
import unittest
import urllib.error
import urllib.parse
import urllib.request

import daily_work
import mock_store
import production
from launcher import DevCluster
from playwright.sync_api import expect, sync_playwright

ROOT = pathlib.Path(__file__).resolve().parents[4]
PAGES = ["#/", f"#/store?id={mock_store.STORES[0][0]}", "#/keyspaces", "#/keyspace?name=default", "#/keys?keyspace=default", "#/moves", "#/links",
         "#/events", "#/backups", "#/audit", "#/operators"]
# The verdict on a real keyspace that works. The test machine's disk may be slow at any time.
IS_SERVING = re.compile(r"^It accepts reads and writes\.|^Writes of .* wait for slow disks")
TESTS = []
SLOW = []


def test(function):
    TESTS.append(function)
    return function


def slow(function):
    """Leaves a test out of `--quick`."""
    SLOW.append(function)
    return function


class Visit:
    """A browser window. An error in the browser's console fails the test, unless it matches a pattern of `expected`."""

    def __init__(self, browser, width=1440, scheme="light", expected=()):
        self.context = browser.new_context(viewport={"width": width, "height": 900}, color_scheme=scheme, reduced_motion="reduce")
        self.page = self.context.new_page()
        self.complaints = []
        self.expected = expected
        self.page.on("pageerror", lambda error: self.complaints.append(str(error)))
        self.page.on("console", lambda message: self.complaints.append(f"{message.text} {message.location.get('url')}") if message.type == "error" else None)
        self.page.on("dialog", lambda dialog: self.complaints.append(f"a dialog: {dialog.message}") or dialog.dismiss())

    def __enter__(self):
        return self.page

    def __exit__(self, kind, *_):
        self.context.close()
        complaints = [text for text in self.complaints if not any(re.search(known, text) for known in self.expected)]
        assert kind or not complaints, complaints


def site(scene="well", keyspaces=214):
    world = mock_store.World(scene, keyspaces)
    return world, f"http://127.0.0.1:{mock_store.serve(world).server_port}/console/"


def encoded(text):
    return urllib.parse.quote(mock_store.b64(text), safe="")


@test
def every_page_fits_and_has_a_heading(browser, shots):
    for scene in ["well", "ill", "empty"]:
        _, url = site(scene)
        for width in [390, 1440]:
            for scheme in ["light", "dark"] if scene == "ill" else ["light"]:
                with Visit(browser, width, scheme) as page:
                    for at, where in enumerate(PAGES):
                        page.goto(url + where)
                        expect(page.locator("main h1")).to_have_count(1)
                        expect(page.locator("main .waiting")).to_have_count(0)
                        assert page.evaluate("document.documentElement.scrollWidth") <= width, (scene, where, width)
                        if shots:
                            page.screenshot(path=shots / f"{scene}-{at}-{width}-{scheme}.png", full_page=True)


@test
def a_hundred_thousand_keyspaces_cost_the_page_fifty_rows(browser, _):
    for keyspaces in [10_000, 100_000]:
        _, url = site(keyspaces=keyspaces)
        with Visit(browser) as page:
            page.goto(url + "#/keyspaces")
            rows = page.locator("main > table tbody tr")
            expect(rows).to_have_count(50)
            expect(page.locator(".pager").first).to_contain_text(f"1–50 of {keyspaces:,}")
            page.get_by_role("searchbox").fill("vault-00")
            expect(rows.first).to_contain_text("vault-00")
            page.get_by_role("searchbox").fill("")
            # The search applies after a delay, and then returns to the first page.
            expect(page.locator(".pager").first).to_contain_text(f"1–50 of {keyspaces:,}")
            page.get_by_role("button", name="Size").click()
            expect(page.locator("th[aria-sort=descending]")).to_contain_text("Size")
            page.get_by_role("button", name="Next").first.click()
            expect(page.locator(".pager").first).to_contain_text("51–100")


@test
def keys_and_values_are_never_parsed_as_markup(browser, _):
    _, url = site()
    with Visit(browser, expected=["requires 'TrustedHTML'"]) as page:
        page.goto(url + "#/keys?keyspace=default")
        expect(page.locator(".list li")).to_have_count(69)
        expect(page.locator(".list")).to_contain_text("<img src=x onerror=alert(1)>")
        expect(page.locator(".list .unseen", has_text="U+202E")).to_have_count(1)
        expect(page.locator(".list .unseen", has_text="U+001B")).to_have_count(1)
        page.get_by_role("link", name="gnp.exe").click()
        expect(page.locator("pre")).to_contain_text("<img src=x onerror=alert(1)>")
        page.goto(url + "#/keyspace?name=default")
        expect(page.locator("main")).to_contain_text("<img src=x onerror=alert(1)>")
        assert page.locator("main img, main script, main iframe").count() == 0
        refused = page.evaluate("() => { try { document.body.innerHTML = '<b>x</b>'; return false } catch { return true } }")
        assert refused, "the policy lets text become markup"


@test
def values_are_shown_as_text_json_and_bytes(browser, _):
    _, url = site()
    with Visit(browser) as page:
        page.goto(url + f"#/keys?keyspace=default&key={encoded('/registry/pods/default/web-1')}")
        expect(page.locator("pre")).to_contain_text('"big": 12345678901234567890')
        page.get_by_role("button", name="Hex").click()
        expect(page.locator("pre")).to_contain_text("000000  7b 22 6b 69")
        page.get_by_role("button", name="Text").click()
        expect(page.locator("pre")).to_contain_text('{"kind": "Pod"')
        page.get_by_role("link", name="revision 47,490").click()
        expect(page.locator(".detail")).to_contain_text("As it was at revision 47,490")


@test
def pages_work_with_the_keyboard_alone(browser, _):
    _, url = site()
    with Visit(browser) as page:
        page.goto(url)
        expect(page.locator(".verdict")).to_be_visible()
        page.keyboard.press("Tab")
        expect(page.get_by_role("link", name="Skip to the content")).to_be_focused()
        for _ in range(3):
            page.keyboard.press("Tab")
        expect(page.get_by_role("link", name="Keyspaces")).to_be_focused()
        outline = page.evaluate("getComputedStyle(document.activeElement).outlineStyle")
        assert outline == "solid", outline
        page.keyboard.press("Enter")
        expect(page.locator("main h1")).to_have_text("Keyspaces")
        expect(page.locator("main")).to_be_focused()
        page.get_by_role("button", name="Writes").focus()
        page.keyboard.press("Enter")
        expect(page.locator("th[aria-sort=descending]")).to_contain_text("Writes")
        expect(page.get_by_role("button", name="Writes")).to_be_focused()
        page.goto(url)
        plot = page.locator(".plot").first
        plot.focus()
        page.keyboard.press("ArrowLeft")
        expect(page.locator(".axis").first).to_contain_text("1 min ago")
        page.keyboard.press("End")
        expect(plot).to_be_focused()


@test
def the_latency_matrix_shows_slow_and_broken_links(browser, _):
    _, url = site("ill")
    with Visit(browser) as page:
        page.goto(url + "#/links")
        expect(page.locator(".matrix td")).to_have_text(["·", "140 ms", "down", "410 µs", "·", "down", "no response"])
        expect(page.locator(".matrix .warn")).to_have_text("140 ms")


@test
def unknown_routes_and_the_skip_link_do_no_harm(browser, _):
    _, url = site()
    with Visit(browser) as page:
        for route in ["constructor", "__proto__", "toString"]:
            page.goto(f"{url}#/{route}")
            expect(page.locator("h1")).to_have_text("There is no such page")
        page.goto(url + "#/backups")
        expect(page.locator("h1")).to_have_text("Backups")
        page.get_by_role("link", name="Skip to the content").press("Enter")
        expect(page.locator("main")).to_be_focused()
        assert page.url.endswith("#/backups")


@test
def adding_an_operator_shows_a_quoted_command(browser, _):
    _, url = site()
    with Visit(browser) as page:
        page.goto(url + "#/operators")
        page.get_by_role("button", name="Add an operator").click()
        page.get_by_label("Name").fill("o'neil")
        expect(page.get_by_label("Command")).to_have_text("pontoon operator add 'o'\\''neil' --role viewer")


@test
def times_and_revisions_are_parsed_as_people_type_them(browser, _):
    _, url = site()
    valid = {
        "": "latest", " 4711 ": {"revision": 4711}, "48,201": {"revision": 48_201}, "10m ago": {"ago_ms": 600_000},
        "1h 30min ago": {"ago_ms": 5_400_000}, "2 Days ago": {"ago_ms": 172_800_000}, "1970-01-01 00:01": {"time_ms": 60_000},
        "1970-01-01T00:00:05.250Z": {"time_ms": 5250}, "1970-01-01 01:00:05+01:00": {"time_ms": 5000},
    }
    invalid = ["0", "-3", "1,2", "10m", "5ms ago", "3 constructor ago", "14:03", "2026-02-30 10:00", "2026-13-01 10:00"]
    with Visit(browser) as page:
        page.goto(url)
        parse = "async (text) => { try { return (await import('./js/restore.js')).parsePoint(text) } catch (error) { return error.message } }"
        for text, point in valid.items():
            assert page.evaluate(parse, text) == point, text
        for text in invalid:
            assert page.evaluate(parse, text).startswith("Write a revision"), text


@test
def the_theme_follows_the_system_until_the_user_chooses_one(browser, _):
    _, url = site()
    ground = "getComputedStyle(document.body).backgroundColor"
    with Visit(browser, scheme="dark") as page:
        page.goto(url)
        button = page.get_by_role("button", name="Theme")
        expect(button).to_contain_text("system")
        dark = page.evaluate(ground)
        button.click()
        expect(button).to_contain_text("light")
        assert page.evaluate(ground) != dark
        page.reload()
        expect(page.get_by_role("button", name="Theme")).to_contain_text("light")


@test
def a_login_is_asked_for_kept_in_the_tab_and_ends_visibly(browser, shots):
    world, url = site("login")
    with Visit(browser, expected=["401"]) as page:
        page.goto(url)
        expect(page.locator("h1")).to_have_text("Log in")
        page.get_by_label("Token").fill("wrong")
        page.keyboard.press("Enter")
        expect(page.get_by_role("alert")).to_contain_text("rejected this token")
        page.get_by_label("Token").fill("good")
        page.get_by_role("button", name="Log in").click()
        expect(page.locator("h1")).to_have_text("All is well.")
        assert page.evaluate("document.cookie + JSON.stringify(localStorage)").find("good") < 0
        page.reload()
        expect(page.locator("h1")).to_have_text("All is well.")
        world.revoked = True
        expect(page.locator("h1")).to_have_text("Your login has ended", timeout=15_000)
        if shots:
            page.screenshot(path=shots / "login-ended.png")
        assert page.evaluate("sessionStorage.length") == 0


class Cluster:
    """Three real stores."""

    def __init__(self, pontoon, keyspaces=12, secure=False):
        self.pontoon = pontoon
        self.dir = tempfile.TemporaryDirectory(prefix="pontoon-console-")
        self.dev = DevCluster(pontoon, pathlib.Path(self.dir.name), f"--keyspaces={keyspaces}", *(["--secure"] if secure else []))
        self.summary, self.stores = self.dev.summary, self.dev.stores

    def url(self, store=0):
        return f"http://{self.stores[store]['metrics']}/console/"

    def post(self, path, body, keyspace="default"):
        headers = {"Grpc-Metadata-pontoon-keyspace": keyspace}
        request = urllib.request.Request(f"http://{self.stores[0]['client']}{path}", json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request, timeout=10) as answer:
            return json.load(answer)

    def put(self, key, value, keyspace="default"):
        return self.post("/v3/kv/put", {"key": mock_store.b64(key), "value": mock_store.b64(value)}, keyspace)

    def access(self):
        """Returns the flags by which a command reaches the cluster, as its admin if it is secure."""
        config = self.summary["admin_config"]
        return ["--config", config] if config else ["--endpoints", self.stores[0]["client"]]

    def run(self, *words, token=None):
        """Runs a `pontoon` command, with an operator's token if one is given."""
        environment = {**os.environ, **({"PONTOON_TOKEN": token} if token else {})}
        command = [self.pontoon, "--timeout", "60s", *self.access(), *words]
        return subprocess.run(command, env=environment, check=True, capture_output=True, text=True).stdout

    def kill(self, store):
        os.kill(self.stores[store]["pid"], signal.SIGKILL)

    def stop(self):
        self.dev.kill()
        self.dir.cleanup()


def is_up(page):
    """Waits for the overview. It may warn of a slow disk on a busy machine."""
    expect(page.locator(".verdict:not(.down)")).to_be_visible(timeout=60_000)


@test
def real_stores_hostile_keys_and_one_that_dies(browser, shots, pontoon):
    cluster = Cluster(pontoon)
    try:
        for n, name in enumerate(mock_store.HOSTILE):
            if name:
                cluster.put(f"/users/{name}", f"value {n}: {name}")
        for n in range(4):
            cluster.put("/app/config", json.dumps({"try": n}))
        with Visit(browser, expected=["ERR_", "50\\d"]) as page:
            page.goto(cluster.url())
            is_up(page)
            expect(page.locator("[data-key=Stores] > table > tbody > tr")).to_have_count(3)
            page.get_by_role("link", name="Keyspaces").click()
            expect(page.locator("main tbody tr")).to_have_count(13)
            expect(page.locator("main tbody")).not_to_contain_text("unknown", timeout=15_000)
            page.get_by_role("link", name="default").click()
            expect(page.locator(".answer")).to_have_text(IS_SERVING)
            expect(page.locator("main")).to_contain_text("/app/config")
            page.get_by_role("link", name="Browse keys").click()
            page.get_by_label("Folders").uncheck()
            expect(page.locator(".list .unseen", has_text="U+202E")).to_have_count(1)
            page.get_by_role("link", name="/app/config").click()
            expect(page.locator("pre")).to_contain_text('"try": 3')
            expect(page.locator(".history li")).to_have_count(4)
            expect(page.locator("textarea")).to_have_count(0)
            page.get_by_label("Allow changes").check()
            page.get_by_label("New value").fill("by the console")
            page.get_by_role("button", name="Write").click()
            expect(page.locator("pre")).to_have_text("by the console")
            expect(page.locator(".history li")).to_have_count(5)
            if shots:
                page.screenshot(path=shots / "real-keys.png", full_page=True)
            page.goto(cluster.url())
            is_up(page)
            cluster.kill(2)
            expect(page.locator("h1")).to_contain_text("n3", timeout=20_000)
            expect(page.locator(".totals div", has_text="Under-replicated").last).to_contain_text("13")
            if shots:
                page.screenshot(path=shots / "real-one-down.png", full_page=True)
            page.get_by_role("link", name="Keyspaces").click()
            expect(page.locator(".replicas .down").first).to_be_visible(timeout=15_000)
            page.get_by_role("link", name="Overview").click()
            expect(page.locator(".verdict")).to_be_visible()
            cluster.kill(0)
            expect(page.locator(".stale")).to_contain_text("n1 does not respond", timeout=20_000)
            expect(page.locator("[data-key=Stores] > table > tbody > tr")).to_have_count(3)
            if shots:
                page.screenshot(path=shots / "real-no-answer.png", full_page=True)
        with Visit(browser, expected=["50\\d"]) as page:
            page.goto(cluster.url(1))
            expect(page.locator(".verdict.down h1")).to_be_visible(timeout=20_000)
            if shots:
                page.screenshot(path=shots / "real-two-down.png", full_page=True)
    finally:
        cluster.stop()


@test
def real_operators_log_in_until_their_token_is_revoked(browser, shots, pontoon):
    cluster = Cluster(pontoon)
    try:
        first, second = pathlib.Path(cluster.dir.name) / "first", pathlib.Path(cluster.dir.name) / "second"
        cluster.run("operator", "add", "ann", "--role", "admin", "--save-token", str(first))
        token = first.read_text().strip()
        cluster.run("operator", "token", "new", "ann", "--save-token", str(second), token=token)
        with Visit(browser, expected=["401"]) as page:
            page.goto(cluster.url())
            expect(page.locator("h1")).to_have_text("Log in")
            page.get_by_label("Token").fill(second.read_text().strip())
            page.keyboard.press("Enter")
            is_up(page)
            expect(page.locator("main")).not_to_contain_text("no response")
            page.get_by_role("link", name="Keyspaces").click()
            expect(page.locator("main tbody tr")).not_to_have_count(0)
            cluster.run("operator", "token", "revoke", second.read_text()[4:20], token=token)
            expect(page.locator("h1")).to_have_text("Your login has ended", timeout=20_000)
            if shots:
                page.screenshot(path=shots / "real-login-ended.png")
    finally:
        cluster.stop()


@test
def real_secure_cluster_opens_with_one_command_and_explains_itself(browser, shots, pontoon):
    cluster = Cluster(pontoon, 2, secure=True)
    try:
        cluster.run("keyspace", "set", "ks-1", "--requests", "1/s")
        files = pathlib.Path(cluster.dir.name) / "tenant"
        cluster.run("keyspace", "credentials", "ks-1", "--out-dir", str(files))
        tls = ssl.create_default_context(cafile=files / "ca.pem")
        tls.load_cert_chain(files / "client.pem", files / "client.key")
        put = urllib.request.Request(f"https://{cluster.stores[0]['client']}/v3/kv/put", json.dumps({"key": mock_store.b64("k")}).encode())
        command = [pontoon, *cluster.access(), "console", "--no-browser", "--session", "10m"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as console, contextlib.ExitStack() as stack:
            stack.callback(console.terminate)
            page = stack.enter_context(Visit(browser))
            page.goto(console.stdout.readline().strip())
            is_up(page)
            assert "login=" not in page.url
            url, store = page.url.split("#")[0], json.loads(cluster.run("store", "list", "--output=json"))["stores"][1]["store"]
            for _ in range(30):
                with contextlib.suppress(urllib.error.HTTPError):
                    urllib.request.urlopen(put, timeout=10, context=tls).close()
            pages = {
                "keyspace?name=ks-1": ["over its rate limit", "reads", "writes", "Watchers", "Size", "p99", "Failures"],
                f"store?id={store}": ["CPU", "Disk writes/s", "Network/s"],
                "audit": ["admin changed the definition of ks-1."],
                "links": ["Latency"],
            }
            for route, texts in pages.items():
                page.goto(f"{url}#/{route}")
                for text in texts:
                    expect(page.locator("main")).to_contain_text(text)
                if shots:
                    page.screenshot(path=shots / f"secure-{route.split('?')[0]}.png", full_page=True)
            second = page.context.new_page()
            for _ in range(30):
                with contextlib.suppress(urllib.error.HTTPError):
                    urllib.request.urlopen(put, timeout=10, context=tls).close()
            second.goto(f"{url}#/keyspaces?state=unwell")
            expect(second.locator("tr", has_text="ks-1")).to_contain_text("rate limited")
            second.close()
            expect(page.locator(".matrix td", has_text=re.compile(r"\d\s[µm]?s"))).to_have_count(6)
            cluster.kill(2)
            expect(page.locator(".matrix .critical")).to_have_text(["down", "down", "no response"])
    finally:
        cluster.stop()


def kubernetes_pod(name, namespace):
    """A Pod as the API server stores it."""

    def field(number, data):
        return bytes([number << 3 | 2, len(data)]) + data

    metadata = field(1, name.encode()) + field(3, namespace.encode()) + b"\x38\x01"
    return b"k8s\0" + field(1, field(1, b"v1") + field(2, b"Pod")) + field(2, field(1, metadata))


@test
def real_admins_manage_a_closed_keyspace(browser, shots, pontoon):
    cluster = Cluster(pontoon, 3)
    try:
        cluster.put("/registry/pods/shop/web-1", kubernetes_pod("web-1", "shop"))
        cluster.put("/registry/pods/shop/broken", b"k8s\0\x0a\xff\xff")
        cluster.put("/registry/secrets/shop/tls", b"k8s:enc:aescbc:v1:key1:\x01\xfe")
        viewer = cluster.run("operator", "add", "vic", "--role", "viewer").split()[-1]
        admin = cluster.run("operator", "add", "ann", "--role", "admin").split()[-1]
        # A poll of the keyspace's page can race with its deletion.
        with Visit(browser, expected=["401", r"404 .*api/keyspace\?keyspace=shop"]) as page:
            dialog = page.locator("dialog")

            def press(name, within=page):
                within.get_by_role("button", name=name, exact=True).click()

            def check_layout(name):
                for width in [390, 1440]:
                    page.set_viewport_size({"width": width, "height": 900})
                    assert page.evaluate("document.documentElement.scrollWidth") <= width, (name, width)
                    if shots:
                        page.screenshot(path=shots / f"admin-{name}-{width}.png", full_page=not dialog.count())

            page.goto(cluster.url() + "#/keyspaces")
            page.get_by_label("Token").fill(admin)
            page.keyboard.press("Enter")
            press("Create a keyspace…")
            dialog.get_by_label("Name").fill("shop")
            dialog.get_by_text("Limits", exact=True).click()
            dialog.get_by_label("Storage quota").fill("lots")
            press("Create", dialog)
            expect(dialog.get_by_role("alert")).to_contain_text("Storage quota must be")
            check_layout("create")
            dialog.get_by_label("Storage quota").fill("1.5GiB")
            press("Create", dialog)
            expect(page.locator("h1")).to_have_text("shop")
            expect(page.locator(".access")).to_contain_text("Closed: only operators")
            expect(page.locator(".access")).not_to_contain_text("read and write")

            press("Limits…")
            expect(dialog.get_by_label("Storage quota")).to_have_value("1536MiB")
            dialog.get_by_label("Requests per second").fill("2k")
            press("Save", dialog)
            expect(page.locator("main")).to_contain_text("2,000/s across all stores")

            page.get_by_role("link", name="Browse keys").click()
            press("Add a key…")
            dialog.get_by_label("Key").fill("/app/greeting")
            dialog.get_by_label("Value").fill("hello")
            press("Add", dialog)
            expect(page.locator(".detail pre")).to_have_text("hello")
            assert cluster.run("get", "/app/greeting", "--keyspace", "shop", token=admin) == "hello\n"
            page.get_by_role("link", name="shop", exact=True).click()
            expect(page.locator("[data-key='Requests'] .now").first).to_contain_text("/s")
            check_layout("keyspace")

            press("Delete…")
            expect(dialog.get_by_role("button", name="Delete")).to_be_disabled()
            dialog.get_by_label("to confirm").fill("shop")
            check_layout("delete")
            press("Delete", dialog)
            expect(page.locator("[data-key='Deleted keyspaces']")).to_contain_text("shop")
            check_layout("keyspaces")
            press("Undelete…")
            press("Undelete", dialog)
            press("Open access…")
            dialog.get_by_label("to confirm").fill("shop")
            page.keyboard.press("Enter")
            expect(page.locator(".access")).to_contain_text("Open: every client")

            page.goto(cluster.url() + "#/keys?keyspace=default")
            for folder in ["/registry/", "pods/", "shop/"]:
                page.locator(".folder", has_text=folder).click()
            page.get_by_role("link", name="web-1").click()
            expect(page.locator(".detail dd")).to_have_text(["Pod v1", "web-1", "shop"])
            check_layout("keys")
            page.get_by_role("link", name="broken").click()
            expect(page.locator(".detail pre")).to_contain_text("6b 38 73 00 0a ff")

            for name, text in [("Audit log", "Undelete"), ("Operators", "vic"), ("Backups", "No store has a continuous backup"), ("Overview", "Fullest tenants")]:
                page.get_by_role("link", name=name, exact=True).click()
                expect(page.locator("main")).to_contain_text(text)
                check_layout(name.split()[0].lower())

            press("Log out")
            page.get_by_label("Token").fill(viewer)
            page.keyboard.press("Enter")
            expect(page.locator(".totals")).to_be_visible()
            expect(page.get_by_role("link", name="Operators")).to_have_count(0)
            page.goto(cluster.url() + "#/keyspace?name=shop")
            expect(page.locator(".access")).to_be_visible()
            expect(page.locator("main button")).to_have_count(0)
    finally:
        cluster.stop()


def report_load_time(browser, url, shown):
    """Prints the page's size and load time, and asserts nothing about them. The selector `shown` matches once the page has its data."""
    pictures, answers, sizes = [], [], {}
    for _ in range(5):
        with Visit(browser) as page:
            page.on("response", lambda answer: sizes.__setitem__(answer.url.split("?")[0], int(answer.headers.get("content-length", 0))))
            page.goto(url)
            expect(page.locator(shown).first).to_be_visible(timeout=20_000)
            answers.append(page.evaluate("performance.now()"))
            pictures.append(page.evaluate("performance.getEntriesByName('first-contentful-paint')[0].startTime"))
    files = {url: size for url, size in sizes.items() if "/api/" not in url}
    told = sum(sizes.values()) - sum(files.values())
    print(f"    {len(files)} files, {sum(files.values())} bytes, responses {told} bytes; first paint after {sorted(pictures)[2]:.0f} ms, "
          f"complete after {sorted(answers)[2]:.0f} ms (medians of 5)", flush=True)


@test
@slow
def real_keyspaces_by_the_thousand(browser, shots, pontoon, keyspaces):
    """Three real stores search and sort the list."""
    began = time.monotonic()
    cluster = Cluster(pontoon, keyspaces)
    print(f"    {keyspaces} keyspaces are made after {time.monotonic() - began:.0f} s", flush=True)
    try:
        most = f"ks-{keyspaces * 3 // 4}"
        for n in range(5):
            cluster.put(f"k{n}", "x" * 100_000, most)
        report_load_time(browser, cluster.url(), ".verdict")
        report_load_time(browser, cluster.url() + "#/keyspaces", "main tbody tr")
        for width, scheme in [(390, "dark"), (1440, "light")]:
            with Visit(browser, width, scheme) as page:
                page.goto(cluster.url())
                is_up(page)
                page.get_by_role("link", name="Keyspaces").click()
                rows, pager = page.locator("main tbody tr"), page.locator(".pager").first
                expect(pager).to_contain_text(f"1–50 of {keyspaces + 1:,}", timeout=20_000)
                expect(rows).to_have_count(50)
                page.goto(cluster.url() + "#/keyspaces?sort=size")
                expect(rows.first).to_contain_text(most, timeout=20_000)
                if shots:
                    page.screenshot(path=shots / f"real-thousands-{width}.png")
                page.get_by_role("searchbox").fill(most)
                expect(pager).to_contain_text("found among")
                expect(rows.first).to_contain_text(most)
                page.get_by_role("link", name=most, exact=True).click()
                expect(page.locator(".answer")).to_have_text(IS_SERVING)
                assert page.evaluate("document.documentElement.scrollWidth") <= width
        status = cluster.run("status")
        lines = status.splitlines()
        assert len(lines) < 24 and max(map(len, lines)) <= 80, status
    finally:
        cluster.stop()


@test
def real_owners_find_their_keyspaces(browser, shots, pontoon):
    cluster = Cluster(pontoon)
    try:
        owner = cluster.run("operator", "add", "tess", "--role", "owner", "--owns", "ks-1,ks-2").split()[-1]
        cluster.run("operator", "add", "ann", "--role", "admin")
        with Visit(browser, 390) as page:
            page.goto(cluster.url())
            page.get_by_label("Token").fill(owner)
            page.keyboard.press("Enter")
            expect(page.locator("h1")).to_have_text("Keyspaces")
            expect(page.locator("main tbody tr")).to_have_count(2)
            expect(page.get_by_role("link", name="Overview")).to_have_count(0)
            page.get_by_role("link", name="ks-1").click()
            expect(page.locator(".answer")).to_have_text(IS_SERVING)
            if shots:
                page.screenshot(path=shots / "real-owner.png", full_page=True)
    finally:
        cluster.stop()


@test
@slow
def real_daily_work_under_the_production_profile(browser, shots, pontoon):
    if missing := production.missing_tools():
        raise unittest.SkipTest(f"install {missing}; see production.py")
    daily_work.test(browser, shots, pontoon)


def main():
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--pontoon", default=os.environ.get("PONTOON", ROOT / "target" / "debug" / "pontoon"), type=pathlib.Path)
    options.add_argument("--shots", type=pathlib.Path, help="the directory for screenshots")
    options.add_argument("--keyspaces", default=10_000, type=int, help="the number of keyspaces in the test of a large cluster")
    options.add_argument("--only", default="", help="run only the tests whose name contains this")
    options.add_argument("--quick", action="store_true", help="leave out the slow tests")
    given = options.parse_args()
    if given.shots:
        given.shots.mkdir(parents=True, exist_ok=True)
    passed, failed, skipped = 0, 0, 0
    # Generous, because the machine may be busy with a build.
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=os.environ["PONTOON_BROWSER"], args=["--no-sandbox"])
        for function in TESTS:
            if given.only not in function.__name__ or (given.quick and function in SLOW):
                continue
            needs = [browser, given.shots, given.pontoon, given.keyspaces][: function.__code__.co_argcount]
            began = time.monotonic()
            try:
                if len(needs) > 2 and not given.pontoon.is_file():
                    raise unittest.SkipTest(f"there is no {given.pontoon}; build it, or name it by --pontoon")
                function(*needs)
                passed += 1
                print(f"ok      {function.__name__} ({time.monotonic() - began:.1f} s)", flush=True)
            except unittest.SkipTest as reason:
                skipped += 1
                print(f"skipped {function.__name__}: {reason}", flush=True)
            except Exception:  # noqa: BLE001 (any error fails this test, and the others still run)
                failed += 1
                traceback.print_exc()
                print(f"FAILED  {function.__name__}", flush=True)
        browser.close()
    print(f"{passed} passed, {failed} failed, {skipped} skipped")
    if skipped and os.environ.get("PONTOON_REQUIRE_ALL") == "1":
        sys.exit("PONTOON_REQUIRE_ALL=1 allows no skipped test")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
