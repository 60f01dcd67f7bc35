// The retained versions of one key, deletions included, with their authors if the keyspace records them.

import { asText, fromBase64, get, toBase64 } from "../api.js";
import { el, said } from "../dom.js";
import { bytes, count } from "../format.js";
import { link, prose, table } from "../parts.js";
import { keyText } from "./keys.js";
import { heading, loginForm } from "./usage.js";

function time(author) {
  const date = new Date(author?.time_ms);
  return Number.isNaN(date.getTime()) ? "–" : date.toISOString().replace("T", " ").replace("Z", "\u00a0UTC");
}

function identity(author) {
  if (!author) return el("small", null, "not recorded");
  const names = ["user", "operator", "certificate"].filter((kind) => author[kind]);
  return [
    names.map((kind, at) => [at > 0 && ", ", el("small", null, `${kind} `), said(author[kind])]),
    !names.length && el("em", null, author.lease_expired ? "lease expiry" : "anonymous"),
    author.restored && el("small", { title: "From a restored file; this cluster has not verified it" }, " (restored)"),
  ];
}

function value(row) {
  if (row.deleted) return "–";
  const data = fromBase64(row.value);
  // The truncation may have split a character of up to four bytes.
  const cuts = data.length < row.size ? [0, 1, 2, 3] : [0];
  const text = cuts.map((cut) => asText(data.subarray(0, data.length - cut))).find((text) => text !== null);
  return text === undefined ? el("small", null, "binary") : [said(text), data.length < row.size && "…"];
}

function form(query, context) {
  const submit = (event) => {
    event.preventDefault();
    context.refine({ key: toBase64(event.currentTarget.elements.key.value), before: undefined });
  };
  return el("form", { class: "tools", role: "search", onsubmit: submit },
    el("label", null, "Key", el("input", { name: "key", type: "search", required: true, value: asText(fromBase64(query.key ?? "")) ?? "", spellcheck: "false", autocapitalize: "off" })),
    el("button", { type: "submit" }, "Show"));
}

export const keyHistory = {
  title: ({ keyspace }) => `Key history in ${keyspace ?? ""}`,
  every: 0,
  load: async ({ keyspace, key, before }, signal) => (key ? get("history", { keyspace, key, before }, signal) : {}),
  view(found, query, context) {
    const { keyspace, key } = query;
    const title = heading(keyspace, "Key history");
    if (found.login) return [title, loginForm(keyspace, context)];
    if (!found.versions) return [title, form(query, context), el("p", { class: "empty" }, "Enter a key. It may be a deleted one.")];
    return [
      title,
      form(query, context),
      el("h2", null, keyText(fromBase64(key))),
      table({
        title: "Versions", hideTitle: true, rows: found.versions, key: (row) => row.revision, empty: "The key has no retained version.",
        columns: [
          // A version older than the compaction is read at the compacted revision.
          { name: "Revision", of: (row) => (row.deleted ? count(row.revision) : link("keys", { keyspace, key, revision: Math.max(row.revision, found.compacted) }, count(row.revision))) },
          { name: "Change", of: (row) => (row.deleted ? "delete" : row.version === 1 ? "create" : "update") },
          { name: "Size", number: true, of: (row) => (row.deleted ? "–" : bytes(row.size)) },
          { name: "Time", wide: true, of: (row) => time(row.author) },
          { name: "Author", wide: true, of: (row) => identity(row.author) },
          { name: "Value", wide: true, of: value },
        ],
      }),
      el("div", { class: "tools end" },
        query.before && link("history", { keyspace, key }, "Newest versions"),
        found.more && link("history", { keyspace, key, before: found.versions.at(-1).revision }, "Older versions")),
      !found.more && found.compacted > 0 && el("p", { class: "note" }, `History before revision ${count(found.compacted)} is compacted.`),
      !found.records_authors && el("p", { class: "note" }, prose(`This keyspace does not record authors. \`pontoon keyspace set ${keyspace} --record-authors\` turns that on.`)),
    ];
  },
};
