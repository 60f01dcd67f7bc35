"""The figures in the manual's pages on performance.

A figure is the comment `<!-- figure NAME -->`, an indented shell command, and the table that the command last printed.
"""

import pathlib
import re
from typing import NamedTuple

ROOT = pathlib.Path(__file__).resolve().parents[2]
BOOK = ROOT / "docs/src"
PAGES = [BOOK / f"{name}.md" for name in ["performance", "sizing", "contributing/benchmarks"]]
TABLE = re.compile(r"(?:^\|.*\n)+", re.MULTILINE)
FIGURE = re.compile(r"^<!-- figure (?P<name>\S+) -->\n\n(?P<command>(?: {4}.*\n)+)\n(?P<table>(?:\|.*\n)+)", re.MULTILINE)


class Figure(NamedTuple):
    command: str
    table: str

    def rows(self) -> list[dict[str, str]]:
        """Returns the cells of each row by column title."""
        titles, _, *rows = ([cell.strip() for cell in line] for line in cells(self.table))
        return [dict(zip(titles, row, strict=True)) for row in rows]


def cells(table: str) -> list[list[str]]:
    return [line.split("|")[1:-1] for line in table.splitlines()]


def without_empty_columns(table: str) -> str:
    """Drops the columns that have no value in any row, because the figure's command does not measure them."""
    columns = [column for column in zip(*cells(table), strict=True) if any(cell.strip(" -") for cell in column[2:])]
    return "".join(f"|{'|'.join(line)}|\n" for line in zip(*columns, strict=True))


def figures() -> dict[str, Figure]:
    return {found["name"]: Figure(found["command"], found["table"]) for page in PAGES for found in FIGURE.finditer(page.read_text())}


def replace_table(name: str, table: str) -> None:
    page, found = next((page, found) for page in PAGES for found in FIGURE.finditer(page.read_text()) if found["name"] == name)
    page.write_text(found.string[: found.start("table")] + without_empty_columns(table) + found.string[found.end("table") :])


def number(cell: str) -> float:
    """Returns the number that a cell begins with, such as 1234.5 for `1,234.5 ms`."""
    found = re.match(r"[\d,.]+", cell)
    if not found:
        raise ValueError(f"the cell {cell!r} does not begin with a number")
    return float(found[0].replace(",", ""))


def per_tenant(row: dict[str, str], column: str) -> float:
    return number(row[column]) / number(row["tenants"])
