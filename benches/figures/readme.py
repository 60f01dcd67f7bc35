#!/usr/bin/env python3
"""Writes the README's figures from the tables of the performance page.

    ./readme.py            # rewrites them
    ./readme.py --check    # fails if they differ
"""

import argparse
import re
import sys

import page

README = page.ROOT / "README.md"


def rounded(value: float) -> str:
    """Keeps two significant digits, and all digits before the point."""
    return f"{value:.0f}" if value >= 10 else f"{value:.1f}" if value >= 1 else f"{value:.2f}"


def cost(label: str, row: dict[str, str]) -> str:
    cpu, memory, disk = (rounded(page.per_tenant(row, column)) for column in ["CPU", "memory", "disk space"])
    return f"| {label}, with {row['tenants']} of them | {cpu} % | {memory} MiB | {disk} MiB |"


def lines(figures: dict[str, page.Figure]) -> dict[str, str]:
    """Returns each text that has a figure, by a pattern that matches its earlier version."""
    planes, etcd = figures["planes"].rows()[0], figures["planes-etcd"].rows()[0]
    ours, theirs = (row for row in figures["kubernetes"].rows() if row["objects"] == "6 kB")

    def headline(label: str, column: str, unit: str = "") -> tuple[str, str]:
        return rf"^\| {label} \|.*", f"| {label} | {ours[column]}{unit} | {theirs[column]}{unit} |"

    return dict([
        (r"^\| Pontoon, with .*", cost("Pontoon", planes)),
        (r"^\| its own etcd 3\.5 cluster, with .*", cost("its own etcd 3.5 cluster", etcd)),
        headline("updates/s", "updates/s"),
        headline("CPU time per update", "CPU per update, µs", " µs"),
        headline("p99 of writes", "write p99, ms", " ms"),
        headline("p99 of watch events", "event p99, ms", " ms"),
    ])


def current() -> str:
    """Returns the README with today's figures."""
    text = README.read_text()
    for pattern, line in lines(page.figures()).items():
        text, count = re.subn(pattern, line, text, flags=re.MULTILINE)
        if count != 1:
            sys.exit(f"README.md has {count} matches of {pattern!r} instead of one; adapt benches/figures/readme.py")
    return text


def write() -> None:
    README.write_text(current())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if the figures differ")
    if not parser.parse_args().check:
        write()
    elif current() != README.read_text():
        sys.exit("the figures of README.md differ from those of docs/src/performance.md; run benches/figures/readme.py")


if __name__ == "__main__":
    main()
