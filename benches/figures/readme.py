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
    rows = figures["throughput"].rows()
    # Each load has a row of Pontoon, and then one of etcd.
    few, many = ([row, rows[at + 1]] for at, row in enumerate(rows) if row["load"] in ("64 clients put", "256 clients put"))

    def throughput(label: str, pair: list[dict[str, str]], column: str, unit: str = "") -> tuple[str, str]:
        return rf"^\| {label} \|.*", f"| {label} | {pair[0][column]}{unit} | {pair[1][column]}{unit} |"

    return dict([
        (r"^\| Pontoon, with .*", cost("Pontoon", planes)),
        (r"^\| its own etcd 3\.5 cluster, with .*", cost("its own etcd 3.5 cluster", etcd)),
        throughput("puts/s of 256 bytes, 64 clients", few, "requests/s"),
        throughput("p99 of these puts", few, "p99, ms", " ms"),
        throughput("puts/s of 256 bytes, 256 clients", many, "requests/s"),
        (r"(?<=serve )\d+(?= idle control planes)", planes["tenants"]),
        (r"(?<=their clients, with a p99 of )[\d.]+(?= ms)", rounded(page.number(planes["p99"]))),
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
