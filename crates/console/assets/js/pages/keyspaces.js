// All keyspaces: the store searches, sorts and paginates them, so the browser renders only fifty rows.

import { createKeyspace, purgeKeyspace, undeleteKeyspace } from "../actions.js";
import { get } from "../api.js";
import { el, said } from "../dom.js";
import { count, perSecond, timestamp } from "../format.js";
import { gauge, heading, link, pager, replicaLegend, replicas, section, state, table } from "../parts.js";

const LIMIT = 50;

const STATES = {
  well: ["well", "healthy"],
  leaderless: ["critical", "no leader"],
  full: ["critical", "full"],
  corrupt: ["critical", "replicas differ"],
  failed: ["critical", "replica failed"],
  restoring: ["warning", "restoring"],
  degraded: ["warning", "under-replicated"],
  dormant: ["well", "dormant"],
  unknown: ["warning", "unknown"],
};

export const standing = (name) => state(...(STATES[name] ?? ["warning", name.replace(/^keyspace-/, "").replaceAll("-", " ")]));

const SORTS = [["name", "name"], ["size", "size"], ["rate", "writes"], ["leader", "leader"], ["state", "state"]];

let waiting = 0;

/** Numeric columns sort in descending order by default, and text columns in ascending order. */
const isFigure = (by) => by === "size" || by === "rate" || by === "used";

function deleted(found, context) {
  if (!found?.total) return null;
  const buttons = (row) => el("span", { class: "buttons" },
    el("button", { type: "button", onclick: () => undeleteKeyspace(row, context) }, "Undelete…"),
    el("button", { type: "button", class: "danger", onclick: () => purgeKeyspace(row, context) }, "Purge…"));
  return section("Deleted keyspaces",
    found.total > found.rows.length && el("p", { class: "note" }, `The latest ${count(found.rows.length)} of ${count(found.total)}. Search by name to find the others.`),
    table({
      title: "Deleted keyspaces", hideTitle: true, rows: found.rows, key: (row) => row.id, empty: "",
      columns: [
        { name: "Name", of: (row) => said(row.name) },
        { name: "Id", wide: true, of: (row) => el("code", null, row.id) },
        { name: "Deleted (UTC)", wide: true, of: (row) => timestamp(row.at_ms) },
        { name: "Recoverable until", wide: true, of: (row) => timestamp(row.until_ms) },
        !context.session.read_only && { name: "Actions", wide: true, number: true, of: buttons },
      ].filter(Boolean),
    }));
}

export const keyspaces = {
  title: "Keyspaces",
  every: 5000,
  steady: true,
  async load(query, signal, { session }) {
    const [page, found] = await Promise.all([get("keyspaces", { limit: LIMIT, ...query }, signal), session.owner ? null : get("deleted", { search: query.search }, signal)]);
    return { ...page, deleted: found };
  },
  view(page, query, context) {
    const by = query.sort ?? "name";
    const down = (query.order ?? (isFigure(by) ? "down" : "up")) === "down";
    const sort = {
      by, down,
      change: (next) => context.refine({ sort: next, order: next === by ? (down ? "up" : "down") : undefined, offset: undefined }),
    };
    const search = (event) => {
      const { value } = event.currentTarget;
      clearTimeout(waiting);
      waiting = setTimeout(() => context.refine({ search: value, offset: undefined }), 150);
    };
    const filter = (event) => context.refine({ state: event.currentTarget.value, offset: undefined });
    const pages = pager({ ...page, what: "keyspaces", go: (offset) => context.refine({ offset: offset || undefined }) });
    return [
      heading("Keyspaces", !context.session.read_only && el("button", { type: "button", class: "main", onclick: () => createKeyspace(context) }, "Create a keyspace…")),
      el("div", { class: "tools", role: "search" },
        el("label", null, "Name", el("input", { type: "search", value: query.search ?? "", oninput: search, spellcheck: "false", autocapitalize: "off", placeholder: "contains" })),
        el("label", null, "Show", el("select", { onchange: filter, value: query.state ?? "" },
          [["", "all"], ["unwell", "with a problem"], ["closed", "closed"], ["open", "open"]].map(([value, name]) => el("option", { value }, name)))),
        el("label", { class: "narrow" }, "Sort by", el("select", { onchange: (event) => sort.change(event.currentTarget.value), value: by },
          SORTS.map(([value, name]) => el("option", { value }, name)))),
        pages),
      page.silent.length > 0 && el("p", { class: "note" }, "Sizes and rates of keyspaces that ", page.silent.map((name, at) => [at > 0 && ", ", said(name)]), " leads are unknown: no response."),
      table({
        title: "Keyspaces", hideTitle: true, sort, rows: page.rows, key: (row) => row.id,
        empty: page.total ? "No keyspace matches." : "There are no keyspaces.",
        columns: [
          { name: "Name", key: "name", wide: true, of: (row) => [row.shard_of && "↳ ", link("keyspace", { name: row.name }, said(row.name)), row.shard_of && el("small", null, " shard of ", said(row.shard_of))] },
          { name: "State", key: "state", of: (row) => standing(row.state) },
          { name: "Access", of: (row) => (row.closed ? "closed" : state("quiet", "open")) },
          { name: "Replicas", of: (row) => replicas(row.replicas) },
          { name: "Leader", key: "leader", of: (row) => (row.leader ? said(row.leader) : "–") },
          { name: "Writes", key: "rate", number: true, of: (row) => (row.rate ? perSecond(row.rate) : el("small", null, row.rate === null ? "–" : "0")) },
          { name: "Size", key: "size", wide: true, of: (row) => gauge(row.size, row.quota) },
        ],
      }),
      page.rows.length > 0 && replicaLegend(),
      page.matched > LIMIT && el("div", { class: "tools end" }, pager({ ...page, what: "keyspaces", go: (offset) => { context.refine({ offset: offset || undefined }); window.scrollTo(0, 0); } })),
      deleted(page.deleted, context),
    ];
  },
};
