#!/usr/bin/env python3
"""Takes the README's picture: the console of a secure cluster whose 300 keyspaces get 700 requests a second.

It needs Chromium, the Python package playwright, and an otherwise idle machine.
"""

import argparse
import contextlib
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import page
from launcher import DevCluster, Process
from playwright.sync_api import sync_playwright


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pontoon", default=page.ROOT / "target/release/pontoon", help="the binary (default: target/release/pontoon)")
    parser.add_argument("--seconds", type=int, default=240, help="the time under load before the picture (default: 240)")
    arguments = parser.parse_args()
    chromium = shutil.which("chromium") or parser.error("chromium is not on the PATH; install it")
    with contextlib.ExitStack() as running:
        enter = running.enter_context
        browser = enter(sync_playwright()).chromium.launch(executable_path=chromium, args=["--no-sandbox"])
        tab = browser.new_page(viewport={"width": 1240, "height": 1000})
        cluster = enter(DevCluster(arguments.pontoon, Path(enter(tempfile.TemporaryDirectory())), "--secure"))
        admin = [arguments.pontoon, f"--config={cluster.summary['admin_config']}"]
        load = enter(Process([*admin, "bench", "mixed", "--keyspaces=300", "--rate=700", f"--duration={arguments.seconds + 60}s"]))
        time.sleep(arguments.seconds)
        console = enter(Process([*admin, "console", "--no-browser"], stdout=subprocess.PIPE))
        assert console.stdout and load.poll() is None, "the load has ended early"
        tab.goto(console.stdout.readline().decode().strip())
        tab.wait_for_selector(".verdict:not(.down)")
        tab.wait_for_selector("text=All by rate")
        tab.screenshot(path=page.BOOK / "images/console-overview.png", full_page=True)


if __name__ == "__main__":
    main()
