// The audit log, newest records first.

import { get } from "../api.js";
import { el, said } from "../dom.js";
import { timestamp } from "../format.js";
import { prose, state, table } from "../parts.js";

const CLASSES = [["", "changes"], ["tenant-data", "access to tenants' keys"], ["refused", "denied changes"], ["unauthenticated", "unauthenticated attempts"]];

function outcome(record) {
  if (record.outcome === "Ok" || record.outcome === "Allowed") return state("well", record.outcome);
  return [state(record.outcome === "Pending" ? "warning" : "critical", record.outcome), record.why && el("small", null, " ", said(record.why))];
}

const ESCAPES = { n: 10, r: 13, t: 9 };

/** Replaces each digest in a request, which the log has as escaped bytes, with its first 16 hex digits. That is a certificate's id. */
function shortenDigests(request) {
  const byte = ([text, octal, escaped]) => (octal ? parseInt(octal, 8) : ESCAPES[escaped] ?? (escaped ?? text).charCodeAt(0));
  const hex = (escaped) => [...escaped.matchAll(/\\([0-7]{3})|\\(.)|./g)].slice(0, 8).map((match) => byte(match).toString(16).padStart(2, "0")).join("");
  return request.replace(/sha256:"((?:\\.|[^"\\])*)"/g, (_, escaped) => `sha256:${hex(escaped)}…`);
}

export const audit = {
  title: "Audit log",
  every: 10_000,
  steady: true,
  load: (query, signal) => get("audit", query, signal),
  view(page, query, context) {
    const heading = el("h1", null, "Audit log");
    if (!page.enabled) return [heading, el("p", { class: "empty" }, prose("The audit log starts with the first admin. Add one with `pontoon operator add NAME --role admin`."))];
    const search = (event) => {
      event.preventDefault();
      context.refine({ search: event.currentTarget.elements.search.value, before: undefined });
    };
    return [
      heading,
      el("form", { class: "tools", role: "search", onsubmit: search },
        el("label", null, "Show", el("select", { value: query.class ?? "", onchange: (event) => context.refine({ class: event.currentTarget.value, before: undefined }) },
          CLASSES.map(([value, name]) => el("option", { value }, name)))),
        el("label", null, "Contains", el("input", { name: "search", type: "search", value: query.search ?? "", spellcheck: "false", autocapitalize: "off", placeholder: "operator, call or keyspace" })),
        el("button", { type: "submit" }, "Search")),
      table({
        title: "Audit records", hideTitle: true, rows: page.records, key: (row) => row.key,
        empty: page.older ? "No match so far. Older records have not been searched yet." : "No records.",
        columns: [
          { name: "Time (UTC)", of: (row) => el("span", { class: "used" }, timestamp(row.at)) },
          { name: "Operator", wide: true, of: (row) => [said(row.operator || "–"), " ", el("small", { class: "used" }, row.from)] },
          { name: "Call", wide: true, of: (row) => said(row.call.split("/").at(-1), { name: "span" }) },
          { name: "Request", wide: true, of: (row) => el("code", { class: "request" }, said(shortenDigests(row.request))) },
          { name: "Outcome", wide: true, of: outcome },
        ],
      }),
      el("div", { class: "tools end" },
        query.before && el("button", { type: "button", onclick: () => context.refine({ before: undefined }) }, "Newest"),
        page.older && el("button", { type: "button", onclick: () => context.refine({ before: page.older }) }, "Older")),
    ];
  },
};
