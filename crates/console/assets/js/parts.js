// Components shared by the pages.

import { el, said } from "./dom.js";
import { bytes, count, plural } from "./format.js";

/** A link to a page of the console. */
export function link(path, query, ...children) {
  const given = Object.entries(query ?? {}).filter(([, value]) => value !== undefined && value !== "" && value !== null);
  return el("a", { href: `#/${path}${given.length ? `?${new URLSearchParams(given)}` : ""}` }, children);
}

/**
 * A table. Each column is `{ name, of, number, key, wide }`: its title, its cell renderer, whether it is numeric, its sort key,
 * and whether it spans the full width on a narrow screen. ARIA roles are explicit, because the narrow layout overrides `display`.
 * @param {{
 *   title: string, hideTitle?: boolean, rows: any[], key?: (row: any) => string, empty?: string,
 *   columns: { name: string, of: (row: any) => unknown, number?: boolean, key?: string, wide?: boolean }[],
 *   sort?: { by: string, down: boolean, change(key: string): void },
 * }} options
 */
export function table({ title, columns, rows, sort, key, empty, hideTitle = false }) {
  if (!rows.length) return el("p", { class: "empty" }, empty);
  const head = columns.map(({ name, number, key: by }) => {
    const given = { role: "columnheader", scope: "col", class: number ? "number" : undefined };
    if (!by || !sort) return el("th", given, name);
    const now = sort.by === by;
    given["aria-sort"] = now ? (sort.down ? "descending" : "ascending") : "none";
    return el("th", given, el("button", { type: "button", class: "sort", onclick: () => sort.change(by) }, name, el("span", { class: "arrow", "aria-hidden": "true" }, now ? (sort.down ? "↓" : "↑") : "")));
  });
  const body = rows.map((row) =>
    el("tr", { role: "row", "data-key": key?.(row), class: row.mark },
      columns.map(({ name, of, number, wide }, at) =>
        el(at === 0 ? "th" : "td", {
          role: at === 0 ? "rowheader" : "cell",
          scope: at === 0 ? "row" : undefined,
          class: [number && "number", wide && "wide"].filter(Boolean).join(" ") || undefined,
          "data-name": name,
        }, el("span", null, of(row))))));
  return el("table", { role: "table", class: columns.length < 5 ? "even" : undefined },
    el("caption", hideTitle ? { class: "hidden" } : null, title),
    el("thead", { role: "rowgroup" }, el("tr", { role: "row" }, head)),
    el("tbody", { role: "rowgroup" }, body));
}

/** A definition list of `[label, ...value]` entries. */
export function facts(pairs) {
  return el("dl", { class: "facts" }, pairs.filter(Boolean).map(([name, ...value]) => el("div", null, el("dt", null, name), el("dd", null, value))));
}

/** A usage bar, or only the amount if there is no limit. */
export function gauge(used, of, show = bytes) {
  if (used === null || used === undefined) return "–";
  if (!of) return show(used);
  const part = (100 * used) / of;
  return bar(used, of, show(used), show(of), part >= 90 ? (part >= 99 ? "bad" : "warn") : undefined);
}

function bar(used, of, usedText, ofText, grade) {
  const part = Math.min(100, (100 * used) / of);
  return [
    el("span", { class: "gauge", "aria-hidden": "true" }, el("i", { class: grade, "width%": Math.max(part, used > 0 ? 1.5 : 0) })),
    el("span", { class: "used" }, usedText, el("small", null, ` of ${ofText}`)),
  ];
}

/** A progress bar. Unlike `gauge`, it has no warning colour when it is full. */
export const progress = (done, total, unit) =>
  (unit === "bytes" ? bar(done, total, bytes(done), bytes(total)) : bar(done, total, count(done), `${count(total)} ${unit ?? ""}`));

const STANDINGS = { leader: "leader", follower: "follower", down: "store down" };

/** One dot per replica; `replicaLegend` explains them. */
export function replicas(all) {
  const words = all.map(({ name, standing }) => `${name}: ${STANDINGS[standing]}`).join(", ");
  return el("span", { class: "replicas", role: "img", "aria-label": words, title: words }, all.map(({ standing }) => el("i", { class: standing })));
}

export const replicaLegend = () => el("p", { class: "legend note" }, "Replicas:",
  Object.entries(STANDINGS).map(([standing, name]) => el("span", null, el("span", { class: "replicas", "aria-hidden": "true" }, el("i", { class: standing })), name)));

/** A page's heading, with its buttons. */
export const heading = (title, ...buttons) => el("div", { class: "heading" }, el("h1", null, title), el("div", { class: "buttons" }, buttons));

/** Renders a message from the store, with `backticks` as code. */
export function prose(text) {
  return text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? el("code", { class: "command" }, said(part, { name: "span" })) : said(part, { name: "span" })));
}

/** Capitalises a store's message, unless it starts with a name, and adds a full stop. */
export function sentence(text, { stores = [], groups = [] } = {}) {
  const [first] = text.split(" ");
  const isName = /[^\p{L}]/u.test(first) || [...stores, ...groups].includes(first);
  return `${isName ? text : text.charAt(0).toUpperCase() + text.slice(1)}${/[.!?]$/.test(text) ? "" : "."}`;
}

/** A problem's evidence and its fix. */
export function cause(problem) {
  const line = (text, name) => el("p", { class: name }, prose(sentence(text, problem)));
  return [problem.evidence.map((text) => line(text, "evidence")), problem.next && line(problem.next, "next")];
}

const SEVERITIES = { down: "Act now", risk: "Act soon", note: "Note" };

/** The list of problems, in the store's order. */
export function problems(all) {
  if (!all.length) return null;
  return el("ol", { class: "problems" }, all.map((problem) =>
    el("li", { class: problem.severity, "data-key": `${problem.name} ${problem.stores} ${problem.groups}` },
      el("span", { class: "severity" }, SEVERITIES[problem.severity]),
      el("div", null, el("h3", null, prose(sentence(problem.what, problem))), cause(problem), groups(problem.groups)))));
}

function groups(names) {
  return names.length > 1 && el("p", null, names.map((name, at) => [at > 0 && ", ", link("keyspace", { name }, said(name))]));
}

/** A status label. Only states that need attention are coloured. */
export const state = (grade, ...words) => el("span", { class: `state ${grade}` }, words);

/** The Previous and Next buttons of a paginated list. */
export function pager({ offset, limit, matched, total, go, what }) {
  const end = Math.min(offset + limit, matched);
  const words = matched === total ? `${count(total)}` : `${count(matched)} found among ${count(total)}`;
  return el("nav", { class: "pager", "aria-label": `Pages of ${what}` },
    el("span", null, matched ? `${count(offset + 1)}–${count(end)} of ${words}` : `none of ${plural(total, what.replace(/s$/, ""), what)}`),
    el("button", { type: "button", disabled: offset === 0, onclick: () => go(Math.max(0, offset - limit)) }, "Previous"),
    el("button", { type: "button", disabled: end >= matched, onclick: () => go(offset + limit) }, "Next"));
}

export const section = (title, ...children) => el("section", { "data-key": title }, el("h2", null, title), children);
