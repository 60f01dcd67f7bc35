// Keys, bytes and write rate of a keyspace by prefix, and its hottest keys. Loaded on request only, because each report is a scan.

import { asText, fromBase64, get, toBase64, userOf } from "../api.js";
import { el, said } from "../dom.js";
import { bytes, count, span } from "../format.js";
import { userForm } from "../login.js";
import { link, section, table } from "../parts.js";
import { keyText } from "./keys.js";

const INDENT = "\u00a0".repeat(4);

const marked = (exact, text) => (exact ? text : `~${text}`);
const rate = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 2 : 0 });

/** The breadcrumb and the heading of a page about a keyspace's keys. */
export const heading = (keyspace, title) => [
  el("p", { class: "path" }, link("keyspaces", {}, "Keyspaces"), " / ", link("keyspace", { name: keyspace }, said(keyspace ?? ""))),
  el("h1", null, title),
];

/** The login form of a keyspace that has etcd users. */
export const loginForm = (keyspace, context) =>
  userForm({ keyspace, ended: userOf(keyspace) !== undefined, redraw: context.redraw, done: context.reload });

/** Adds a row after the children of each prefix for the keys that are in none of them. */
function withRemainders(prefixes) {
  const rows = [];
  let at = 0;
  const add = () => {
    const row = prefixes[at++];
    const other = { ...row, depth: row.depth + 1, other: true };
    const first = at;
    rows.push(row);
    while (prefixes[at]?.depth > row.depth) {
      const child = add();
      for (const field of ["keys", "live", "history", "rate"]) other[field] = Math.max(0, other[field] - child[field]);
    }
    // Estimates are rounded, so allow a remainder of one byte per child.
    if (at > first && (other.keys > 0 || other.history > at - first)) rows.push(other);
    return row;
  };
  add();
  return rows;
}

function prefixCell(row, query) {
  if (row.other) return el("em", null, "other");
  if (row.prefix === "") return "All keys";
  const name = keyText(fromBase64(row.prefix));
  return row.depth === 0 ? name : link("usage", { ...query, prefix: row.prefix }, name);
}

function tree(found, query) {
  const total = found.prefixes[0].live + found.prefixes[0].history;
  const share = (row) => (total ? (100 * (row.live + row.history)) / total : 0);
  return table({
    title: "Usage by prefix", hideTitle: true, rows: withRemainders(found.prefixes), key: (row) => `${row.prefix} ${row.other}`,
    columns: [
      { name: "Prefix", wide: true, of: (row) => [INDENT.repeat(row.depth), prefixCell(row, query)] },
      { name: "Share of bytes", wide: true, of: (row) => [el("span", { class: "gauge", "aria-hidden": "true" }, el("i", { "width%": share(row) })), el("span", { class: "used" }, `${Math.round(share(row))}\u00a0%`)] },
      { name: "Keys", number: true, of: (row) => count(row.keys) },
      { name: "Live", number: true, of: (row) => marked(row.live_exact, bytes(row.live)) },
      { name: "History", number: true, of: (row) => marked(found.versions.exact, bytes(row.history)) },
      { name: "Writes/s", number: true, of: (row) => marked(found.writes.exact, rate(row.rate)) },
    ],
  });
}

function form(query, context) {
  const prefix = asText(fromBase64(query.prefix ?? "")) ?? "";
  const submit = (event) => {
    event.preventDefault();
    const { elements } = event.currentTarget;
    // A binary prefix cannot be shown in the field, so it stays unless the field was edited.
    context.refine({ prefix: elements.prefix.value === prefix ? query.prefix : toBase64(elements.prefix.value), separator: elements.separator.value });
  };
  return el("form", { class: "tools", onsubmit: submit },
    el("label", null, "Prefix", el("input", { name: "prefix", type: "search", value: prefix, spellcheck: "false", autocapitalize: "off", placeholder: "all keys" })),
    el("label", null, "Separator", el("input", { name: "separator", value: query.separator ?? "", maxlength: 1, size: 2, placeholder: "/" })),
    el("button", { type: "submit" }, "Measure"),
    query.prefix && link("usage", { ...query, prefix: undefined }, "All keys"));
}

export const usage = {
  title: ({ keyspace }) => `Usage of ${keyspace ?? ""}`,
  every: 0,
  async load({ keyspace, prefix, separator }, signal) {
    try {
      return await get("usage", { keyspace, prefix, separator }, signal);
    } catch (error) {
      // The form stays, so that a user who may read only one prefix can enter it.
      if (error.status === 400 || error.status === 403) return { refused: error.message };
      throw error;
    }
  },
  view(found, query, context) {
    const title = heading(query.keyspace, "Usage by prefix");
    if (found.login) return [title, loginForm(query.keyspace, context)];
    if (found.refused) return [title, form(query, context), el("p", { class: "bad", role: "alert" }, said(found.refused, { name: "span" }))];
    const { versions, writes } = found;
    return [
      title,
      form(query, context),
      tree(found, query),
      el("p", { class: "note" },
        `At revision ${count(found.revision)} the keyspace takes ${bytes(found.size)} of its quota, with metadata. Rates cover the last ${span(found.window_ms)}.`,
        !versions.exact && ` Sizes marked ~ are estimated from ${count(versions.sampled)} samples of ${count(versions.total)} versions, to within ${bytes(found.margin)} (95\u00a0%).`,
        !writes.exact && ` Rates are estimated from ${count(writes.sampled)} samples of ${count(writes.total)} writes.`),
      section("Hottest keys", table({
        title: "Hottest keys", hideTitle: true, rows: found.hot, key: (row) => row.key,
        empty: writes.exact ? "No key was written recently." : "No single key stands out in the sample.",
        columns: [
          { name: "Key", wide: true, of: (row) => link("history", { keyspace: query.keyspace, key: row.key }, keyText(fromBase64(row.key))) },
          { name: "Writes/s", number: true, of: (row) => marked(writes.exact, rate(row.rate)) },
        ],
      })),
    ];
  },
};
