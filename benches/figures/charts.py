"""Draws the charts of the performance page from its tables."""

import html
from collections.abc import Sequence
from typing import NamedTuple

import page

WIDTH, LABEL_WIDTH, VALUE_WIDTH, ROW_HEIGHT = 720, 250, 90, 26
PONTOON_COLOUR, OTHER_COLOUR = "#1f6feb", "#8c959f"


class Bar(NamedTuple):
    label: str
    value: float
    text: str


class Panel(NamedTuple):
    """Bars on one linear scale that starts at zero."""

    title: str
    bars: Sequence[Bar]


def draw(name: str, panels: Sequence[Panel]) -> None:
    shapes, y = [], 0
    for title, bars in panels:
        y += ROW_HEIGHT + 6
        shapes.append(f'<text x="12" y="{y - 6}" font-weight="bold">{html.escape(title)}</text>')
        scale = (WIDTH - LABEL_WIDTH - VALUE_WIDTH) / max(bar.value for bar in bars)
        for label, value, text in bars:
            length, colour = max(1, round(value * scale)), PONTOON_COLOUR if "Pontoon" in label else OTHER_COLOUR
            shapes.append(f'<text x="{LABEL_WIDTH - 8}" y="{y + 17}" text-anchor="end">{html.escape(label)}</text>')
            shapes.append(f'<rect x="{LABEL_WIDTH}" y="{y + 3}" width="{length}" height="{ROW_HEIGHT - 6}" fill="{colour}"/>')
            shapes.append(f'<text x="{LABEL_WIDTH + length + 6}" y="{y + 17}">{html.escape(text)}</text>')
            y += ROW_HEIGHT
    size = f'width="{WIDTH}" height="{y + 12}"'
    svg = f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {y + 12}" font-family="sans-serif" font-size="14">'
    lines = [svg, f'<rect {size} fill="#fff"/>', *shapes, "</svg>", ""]
    (page.BOOK / "images" / f"{name}.svg").write_text("\n".join(lines))


def cost_of_a_control_plane(figures: dict[str, page.Figure]) -> list[Panel]:
    rows = [("Pontoon", figures["planes"].rows()[0]), ("etcd", figures["planes-etcd"].rows()[0])]

    def panel(title: str, column: str, unit: str) -> Panel:
        costs = [(f"{system}, with {row['tenants']} tenants", page.per_tenant(row, column)) for system, row in rows]
        return Panel(title, [Bar(label, cost, f"{cost:.1f} {unit}") for label, cost in costs])

    return [
        panel("CPU per control plane, of one core", "CPU", "%"),
        panel("Memory per control plane", "memory", "MiB"),
        panel("Disk space per control plane", "disk space", "MiB"),
    ]


def throughput(figures: dict[str, page.Figure]) -> list[Panel]:
    bars: dict[str, list[Bar]] = {}
    load = ""
    for row in figures["throughput"].rows():
        load = row["load"] or load
        bars.setdefault(load, []).append(Bar(row["system"], page.number(row["requests/s"]), row["requests/s"]))
    return [Panel(f"{load}, requests/s", of_load) for load, of_load in bars.items()]


def draw_all() -> None:
    figures = page.figures()
    draw("chart-control-planes", cost_of_a_control_plane(figures))
    draw("chart-throughput", throughput(figures))
