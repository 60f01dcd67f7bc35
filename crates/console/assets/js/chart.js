// Small time-series charts. Each can be read by pointer, by arrow keys, and as a table.

import { el, svg } from "./dom.js";
import { bytes, span } from "./format.js";

const WIDTH = 360;
const HEIGHT = 72;

/** Rounds the top of the y axis up, in binary units for bytes. */
function round(value, show) {
  const unit = show === bytes ? 1024 ** Math.floor(Math.log2(value) / 10) : 1;
  const size = 10 ** Math.floor(Math.log10(value / unit)) * unit;
  return [1, 1.5, 2, 3, 4, 5, 6, 8, 10, 15].map((step) => step * size).find((step) => step >= value * 0.999);
}

/** An SVG path with gaps for null values. */
function path(values, most, total) {
  let drawn = "";
  let open = false;
  values.forEach((value, at) => {
    if (value === null) {
      open = false;
      return;
    }
    const x = (WIDTH * (total - values.length + at)) / (total - 1);
    const y = HEIGHT - 1 - (value / most) * (HEIGHT - 2);
    // A zero-length segment makes an isolated point visible.
    drawn += `${open ? "L" : "M"}${x.toFixed(1)} ${y.toFixed(1)}${open ? "" : "h0"}`;
    open = true;
  });
  return drawn;
}

/** The chart's data as a table of the maximum in each of twelve equal periods. */
function table(title, lines, show, interval, total) {
  const parts = 12;
  const size = total / parts;
  const row = (part) => {
    const cells = lines.map(({ values }) => {
      const from = values.length - Math.round(size * (parts - part));
      const some = values.slice(Math.max(0, from), Math.max(0, from + Math.round(size))).filter((value) => value !== null);
      return el("td", { class: "number" }, some.length ? show(Math.max(...some)) : "–");
    });
    return el("tr", null, el("th", { scope: "row" }, `${span((parts - part) * size * interval)} ago`), cells);
  };
  return el("details", { class: "figures" }, el("summary", null, "As a table"),
    el("table", null, el("caption", { class: "hidden" }, `${title}: the most in each span of time`),
      el("thead", null, el("tr", null, el("th", { scope: "col" }, "From"), lines.map(({ name }) => el("th", { scope: "col", class: "number" }, name)))),
      el("tbody", null, Array.from({ length: parts }, (_, part) => row(part)))));
}

/** The cursor position of each chart, which survives a redraw. */
const pointed = new Map();

/**
 * `lines`: `{ name, values }`, the oldest value first and the last one of now; `null` where none is known. `least`: the scale
 * reaches up to there at least. The x axis covers the shortest of `spans` (milliseconds) that fits the data.
 */
export function chart({ title, lines, show, interval, least = 1, spans = [600_000, 1_200_000, 3_600_000], redraw }) {
  // Shorten the time axis if there are few samples, so that a new store's chart is not almost empty.
  const length = Math.max(...lines.map(({ values }) => values.length));
  const total = spans.map((millis) => Math.round(millis / interval)).find((points) => points >= length) ?? length;
  const known = lines.flatMap(({ values }) => values.filter((value) => value !== null));
  const most = round(Math.max(least, ...known), show);
  const at = pointed.get(title);
  const back = at === undefined ? 0 : at;
  const value = (values) => values.at(-1 - back) ?? null;
  const now = lines.map(({ name, values }, index) => {
    const figure = value(values) === null ? "–" : show(value(values));
    return el("span", { class: `now line-${index}` }, lines.length > 1 && el("span", { class: "which" }, name), el("b", null, figure));
  });
  const point = (steps) => {
    if (steps === undefined) pointed.delete(title);
    else pointed.set(title, Math.min(total - 1, Math.max(0, steps)));
    redraw();
  };
  const given = {
    class: "plot", tabindex: 0, role: "img",
    "aria-label": `${title}, last ${span(total * interval)}: ${lines.map((line) => `${line.name} now ${line.values.length ? show(line.values.at(-1) ?? 0) : "unknown"}, at most ${show(Math.max(0, ...line.values))}`).join("; ")}`,
    onpointermove: (event) => {
      const box = event.currentTarget.getBoundingClientRect();
      point(Math.round((1 - (event.clientX - box.left) / box.width) * (total - 1)));
    },
    onpointerleave: () => point(),
    onblur: () => point(),
    onkeydown: (event) => {
      const step = { ArrowLeft: 6, ArrowRight: -6, Home: total, End: -total }[event.key];
      if (step === undefined) return;
      event.preventDefault();
      point((pointed.get(title) ?? 0) + step);
    },
  };
  const cursor = at === undefined ? null : svg("path", { class: "cursor", d: `M${(WIDTH * (total - 1 - at)) / (total - 1)} 0V${HEIGHT}` });
  return el("figure", { class: "chart", "data-key": title },
    el("figcaption", null, el("span", { class: "title" }, title), now),
    el("div", given,
      svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
        svg("path", { class: "grid", d: `M0 .5H${WIDTH}M0 ${HEIGHT / 2}H${WIDTH}M0 ${HEIGHT - 0.5}H${WIDTH}` }),
        lines.map(({ values }, index) => svg("path", { class: `line line-${index}`, d: path(values, most, total) })),
        cursor),
      el("span", { class: "most", "aria-hidden": "true" }, show(most))),
    el("div", { class: "axis", "aria-hidden": "true" }, el("span", null, `${span(total * interval)} ago`), el("span", null, at === undefined ? "" : `${span(back * interval)} ago`), el("span", null, "now")),
    table(title, lines, show, interval, total));
}

/** The sum of the stores' lines, which end at the same time but may begin at different ones. */
export function sum(all) {
  const length = Math.max(0, ...all.map((values) => values.length));
  return Array.from({ length }, (_, at) => all.reduce((total, values) => total + (values[values.length - length + at] ?? 0), 0));
}

/** The maximum of the lines at each time; null where all are zero, which means no measurement. */
export function largest(all) {
  const length = Math.max(0, ...all.map((values) => values.length));
  return Array.from({ length }, (_, at) => Math.max(...all.map((values) => values[values.length - length + at] ?? 0)) || null);
}
