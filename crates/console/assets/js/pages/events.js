// The timeline of the cluster or of one tenant, newest event first.

import { get } from "../api.js";
import { el, said } from "../dom.js";
import { timestamp } from "../format.js";
import { link, state, table } from "../parts.js";
import { rewindKeyspace } from "../restore.js";

/** @type {Record<string, string[]>} The grade and the label of each kind of event. */
const KINDS = {
  "store-down": ["critical", "down"], "store-up": ["well", "up"], "store-started": ["warning", "started"], "store-paused": ["warning", "paused"],
  "problem-began": ["warning", "problem"], "problem-ended": ["well", "resolved"], deletion: ["warning", "deletion"],
};

function kind(event) {
  const [grade, label] = Object.hasOwn(KINDS, event.kind) ? KINDS[event.kind] : ["quiet", event.kind];
  return state(grade, label);
}

function describe(event, context) {
  const { accepts_changes: acceptsChanges, role } = context.session;
  const rewind = async () => {
    const keyspace = await get("keyspace", { keyspace: event.keyspace }).catch(() => null);
    // A later keyspace of the same name has other revisions.
    if (keyspace && parseInt(keyspace.id, 16) === event.keyspace_id) rewindKeyspace(keyspace, context, event.revision);
    else location.hash = `#/keyspace?${new URLSearchParams({ name: event.keyspace })}`;
  };
  return [
    said(event.text), event.operator && [", by ", said(event.operator)],
    event.kind === "deletion" && acceptsChanges && role !== "viewer" && [" ", el("button", { type: "button", onclick: rewind }, "Rewind…")],
  ];
}

export const events = {
  title: "Events",
  every: 10_000,
  steady: true,
  load: (query, signal, { session }) => (session.owner && !query.keyspace ? Promise.resolve({ events: [], gaps: [] }) : get("events", query, signal)),
  view(page, query, context) {
    const search = (event) => {
      event.preventDefault();
      context.refine({ keyspace: event.currentTarget.elements.keyspace.value || undefined, before: undefined });
    };
    const isOwner = context.session.owner;
    return [
      el("h1", null, "Events"),
      el("form", { class: "tools", role: "search", onsubmit: search },
        el("label", null, "Tenant", el("input", { name: "keyspace", type: "search", value: query.keyspace ?? "", spellcheck: "false", autocapitalize: "off", placeholder: isOwner ? "name" : "all" })),
        el("button", { type: "submit" }, "Show")),
      page.gaps.map((gap) => el("p", { class: "note" }, "Not listed: ", said(gap), ".")),
      table({
        title: "Events", hideTitle: true, rows: page.events.map((event, at) => ({ ...event, at })), key: (row) => `${row.at_ms}.${row.at}`,
        empty: isOwner && !query.keyspace ? "Enter the name of one of your keyspaces." : "No events.",
        columns: [
          { name: "Time (UTC)", of: (row) => el("span", { class: "used" }, timestamp(row.at_ms)) },
          { name: "Event", wide: true, of: (row) => describe(row, context) },
          { name: "Kind", of: kind },
          { name: "Tenant", of: (row) => (row.keyspace ? link("events", { keyspace: row.keyspace }, said(row.keyspace)) : "–") },
        ],
      }),
      el("div", { class: "tools end" },
        query.before && el("button", { type: "button", onclick: () => context.refine({ before: undefined }) }, "Newest"),
        page.older && el("button", { type: "button", onclick: () => context.refine({ before: page.older }) }, "Older")),
    ];
  },
};
