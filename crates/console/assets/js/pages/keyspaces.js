// All keyspaces: searched, sorted and cut into pages by the store, so that 100,000 cost the browser no more than fifty.

import { get } from "../api.js";
import { el, said } from "../dom.js";
import { perSecond } from "../format.js";
import { gauge, link, pager, replicas, state, table } from "../parts.js";

const LIMIT = 50;

const STATES = {
  well: ["well", "serves"],
  leaderless: ["critical", "no leader"],
  full: ["critical", "full"],
  corrupt: ["critical", "replicas differ"],
  failed: ["critical", "a replica has failed"],
  restoring: ["warning", "being restored"],
  degraded: ["well", "serves, not on all stores"],
  dormant: ["well", "dormant until it is asked"],
  unknown: ["warning", "not known"],
};

export const standing = (name) => state(...(STATES[name] ?? ["warning", name]));

const SORTS = [["name", "name"], ["size", "size"], ["rate", "writes"], ["leader", "leader"], ["state", "state"]];

let waiting = 0;

/** The figures are sorted with the largest first, words from A. */
const isFigure = (by) => by === "size" || by === "rate" || by === "used";

export const keyspaces = {
  title: "Keyspaces",
  every: 5000,
  steady: true,
  load: (query, signal) => get("keyspaces", { limit: LIMIT, ...query }, signal),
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
      el("h1", null, "Keyspaces"),
      el("div", { class: "tools", role: "search" },
        el("label", null, "Name", el("input", { type: "search", value: query.search ?? "", oninput: search, spellcheck: "false", autocapitalize: "off", placeholder: "any part of it" })),
        el("label", null, "Show", el("select", { onchange: filter, value: query.state ?? "" },
          [["", "all"], ["unwell", "only with a problem"]].map(([value, name]) => el("option", { value }, name)))),
        el("label", { class: "narrow" }, "Sort by", el("select", { onchange: (event) => sort.change(event.currentTarget.value), value: by },
          SORTS.map(([value, name]) => el("option", { value }, name)))),
        pages),
      page.silent.length > 0 && el("p", { class: "note" }, "Sizes and rates of keyspaces that ", page.silent.map((name, at) => [at > 0 && ", ", said(name)]), " leads are not known: no answer."),
      table({
        title: "Keyspaces", hideTitle: true, sort, rows: page.rows, key: (row) => row.id,
        empty: page.total ? "No keyspace is like that." : "There is no keyspace yet. Make one: pontoon keyspace create NAME",
        columns: [
          { name: "Name", key: "name", wide: true, of: (row) => link("keyspace", { name: row.name }, said(row.name)) },
          { name: "State", key: "state", of: (row) => standing(row.state) },
          { name: "Replicas", of: (row) => replicas(row.replicas) },
          { name: "Leader", key: "leader", of: (row) => (row.leader ? said(row.leader) : "–") },
          { name: "Writes", key: "rate", number: true, of: (row) => (row.rate ? perSecond(row.rate) : el("small", null, row.rate === null ? "–" : "0")) },
          { name: "Size", key: "size", wide: true, of: (row) => gauge(row.size, row.quota) },
        ],
      }),
      page.matched > LIMIT && el("div", { class: "tools end" }, pager({ ...page, what: "keyspaces", go: (offset) => { context.refine({ offset: offset || undefined }); window.scrollTo(0, 0); } })),
    ];
  },
};
