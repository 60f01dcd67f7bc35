// One keyspace: its health, activity, replicas, limits, access and recent changes.

import { changeAccess, changeLimits, deleteKeyspace } from "../actions.js";
import { fromBase64, get } from "../api.js";
import { chart, sum } from "../chart.js";
import { certificateTable, issueCredentials } from "../credentials.js";
import { el, said } from "../dom.js";
import { ago, bytes, count, latency, listed, perSecond, plural, span } from "../format.js";
import { cause, facts, gauge, link, problems, prose, section, sentence, state, table } from "../parts.js";
import { restoreKeyspace, rewindKeyspace } from "../restore.js";
import { changeSettings, formatRetention } from "../settings.js";
import { keyText } from "./keys.js";

const PHASES = { "catch-up": "catching up", "caught-up": "awaiting promotion", committing: "being added", remove: "being removed" };

function replica(row) {
  if (row.silent !== null) return state("critical", "store down");
  if (row.failure) return state("critical", said(row.failure, { name: "span" }));
  if (PHASES[row.phase]) return state("warning", PHASES[row.phase]);
  if (row.role === "leader") return state("well", "leader");
  if (row.snapshot) return state("warning", "receiving a snapshot");
  if (row.lag > 1000) return state("warning", "lagging");
  return state("well", row.learner ? "learner" : "follower");
}

function logPosition(row, last) {
  if (row.at === null || row.at === undefined) return "–";
  if (!last) return count(row.at);
  return row.lag > 0 ? [count(row.lag), el("small", null, ` behind ${count(last)}`)] : ["all", el("small", null, ` of ${count(last)}`)];
}

function changes(found, name) {
  if (found.closed) return el("p", { class: "empty" }, said(found.closed, { name: "span" }));
  return table({
    title: "Recent changes", hideTitle: true, rows: found.changes, key: (row) => `${row.revision} ${row.key}`,
    empty: "Nothing was written since the last compaction.",
    columns: [
      { name: "Key", wide: true, of: (row) => link("keys", { keyspace: name, key: row.key, revision: row.deleted ? row.revision - 1 : undefined }, keyText(fromBase64(row.key))) },
      { name: "Change", of: (row) => (row.deleted ? "deleted" : row.version === 1 ? "created" : `written, version ${count(row.version)}`) },
      { name: "Revision", number: true, of: (row) => count(row.revision) },
      { name: "Size", number: true, of: (row) => (row.deleted ? "–" : bytes(row.size)) },
    ],
  });
}

function access({ closed, users: { closed: hidden, enabled } }) {
  if (closed === null) return null;
  const reach = closed ? "Closed: only operators, its owners and certificates bound to it can use it." : "Open: every client that reaches the cluster can use it.";
  const login = enabled ? " Clients must also log in as one of its users." : closed ? " It has no users of its own." : " It requires no login, so they can read and write all keys.";
  return el("p", { class: "access" }, reach, !hidden && login);
}

function users(found) {
  if (found.closed) return el("p", { class: "empty" }, said(found.closed, { name: "span" }));
  if (!found.enabled) return null;
  return table({
    title: "Users", hideTitle: true, rows: found.users, key: (row) => row.name, empty: "Authentication is enabled, but there are no users.",
    columns: [{ name: "User", of: (row) => said(row.name) }, { name: "Roles", of: (row) => (row.roles.length ? row.roles.map((role, at) => [at > 0 && ", ", said(role)]) : "none") }],
  });
}

const CLASSES = { gold: "gold: 4 times the standard weight", background: "background: a quarter of the standard weight" };

/** The keyspace's limits and usage. Resources with neither are left out. */
function limits(found) {
  if (!found) return [];
  const of = (name, [used, most]) => (used || most !== null) && [name, most === null ? count(used) : gauge(used, most, count)];
  return [
    found.requests !== null && ["Request rate limit", perSecond(found.requests), el("small", null, " across all stores")],
    found.bytes !== null && ["Bandwidth limit", bytes(found.bytes), "/s", el("small", null, " across all stores")],
    found.list_bytes !== null && ["Largest response", bytes(found.list_bytes)],
    of("Watchers", found.watches),
    of("Leases", found.leases),
    found.connections && of("Connections", found.connections),
    CLASSES[found.class] && ["Class", CLASSES[found.class]],
    found.refused > 0 && ["Rejected by limits", plural(found.refused, "request")],
  ];
}

const INTERVAL_MS = 3000;
const SPANS_MS = [600_000];
/** The interval of the stores' history, for a keyspace that has none yet. */
const HISTORY_INTERVAL_MS = 20_000;

/** The outcomes of the keyspace's requests: the current window in words, and the last ten minutes as charts. */
function activity({ activity: found, size }, { redraw }) {
  const common = { interval: found.interval_ms || HISTORY_INTERVAL_MS, spans: SPANS_MS, redraw };
  const line = (name, values, none = 0) => ({ name, values: values.length ? values : [none] });
  const total = (values) => values.reduce((a, b) => a + b, 0);
  // A chart has two line styles, so the less frequent causes share the second.
  const [worst, ...others] = Object.entries(found.failures).sort(([, a], [, b]) => total(b) - total(a));
  const failures = [line(worst?.[0] ?? "failures", worst?.[1] ?? found.reads.map(() => 0))];
  if (others.length) failures.push(line(others.length > 1 ? "other causes" : others[0][0], sum(others.map(([, values]) => values))));
  const { requests, window_ms: window, p99_us: p99, failures: failed } = found.now;
  const causes = Object.entries(failed).map(([name, number]) => `${count(number)} (${name})`);
  return [
    el("p", null, requests
      ? `${plural(requests, "request")} in the last ${span(window)}${p99 ? `, with a p99 of ${latency(p99)}` : ""}. ${causes.length ? `Failed: ${listed(causes)}.` : "None failed."}`
      : "No requests in the last 20 seconds."),
    el("div", { class: "charts" },
      chart({ ...common, title: "Requests", lines: [line("writes", found.writes), line("reads", found.reads)], show: perSecond, least: 10 }),
      chart({ ...common, title: failures.length === 1 && worst ? `Failures: ${worst[0]}` : "Failures", lines: failures, show: perSecond }),
      chart({ ...common, title: "p99 latency", lines: [line("p99", found.p99.map((value) => value || null), null)], show: latency, least: 10_000 }),
      chart({ ...common, title: "Watchers", lines: [line("watchers", found.watchers)], show: count, least: 4 }),
      chart({ ...common, title: "Size", lines: [line("size", found.size, size)], show: bytes, least: 1024 })),
  ];
}

function buttons(it, context) {
  const button = (text, action, style) => el("button", { type: "button", class: style, onclick: () => action(it, context) }, text);
  const { read_only: readOnly, accepts_changes: acceptsChanges, has_backup: hasBackup, uses_certificates: usesCertificates, login, role } = context.session;
  return el("div", { class: "buttons" },
    el("a", { class: "button", href: `#/keys?${new URLSearchParams({ keyspace: it.name })}` }, "Browse keys"),
    el("a", { class: "button", href: `#/usage?${new URLSearchParams({ keyspace: it.name })}` }, "Usage by prefix"),
    el("a", { class: "button", href: `#/events?${new URLSearchParams({ keyspace: it.name })}` }, "Events"),
    !it.managed && [
      !readOnly && it.settings && button("Settings…", changeSettings),
      !readOnly && it.limits && button("Limits…", changeLimits),
      !readOnly && usesCertificates && role !== "operator" && button("Issue credentials…", issueCredentials),
      !readOnly && login === "given" && it.closed !== null && button(it.closed ? "Open access…" : "Close access…", changeAccess),
      acceptsChanges && role !== "viewer" && button("Rewind…", rewindKeyspace),
      !readOnly && hasBackup && button("Restore…", restoreKeyspace),
      !readOnly && it.name !== "default" && button("Delete…", deleteKeyspace, "danger"),
    ]);
}

export const keyspace = {
  title: ({ name }) => name ?? "Keyspace",
  every: INTERVAL_MS,
  load: ({ name }, signal) => get("keyspace", { keyspace: name }, signal),
  view(it, query, context) {
    const { session } = context;
    const whole = it.quota ? gauge(it.size, it.quota) : [bytes(it.size), el("small", null, " without a quota")];
    const [worst] = it.problems;
    const { checked = [], gaps = [], unanswered = [] } = it.evidence ?? {};
    const doubts = [
      unanswered.length > 0 && `No answer came from ${listed(unanswered)}.`,
      it.silent_ms && `Its clients have been silent for ${span(it.silent_ms)}.`,
    ].filter(Boolean);
    const verdict = it.severity ? prose(sentence(worst.what, worst)) : ["It accepts reads and writes.", ...doubts].join(" ");
    return [
      el("p", { class: "path" }, link("keyspaces", {}, "Keyspaces")),
      el("div", { class: `verdict named ${it.severity ?? (doubts.length > 0 ? "note" : "well")}`, role: "status" },
        el("h1", null, said(it.name)), el("p", { class: "answer" }, verdict), it.severity && cause(worst)),
      el("p", { class: "note" }, `Checked: ${checked.join("; ")}. Not checked: ${[...gaps, "its clients' own paths"].join("; ")}.`),
      problems(it.severity ? it.problems.slice(1) : it.problems),
      buttons(it, context),
      section("Activity", activity(it, context)),
      section("Replicas", table({
        title: "Replicas", hideTitle: true, rows: it.replicas, key: (row) => row.store, empty: "No store has a replica.",
        columns: [
          { name: "Store", of: (row) => (session?.owner ? said(row.name) : link("store", { id: row.store }, said(row.name))) },
          { name: "State", wide: true, of: (row) => replica(row) },
          { name: "Log entries", number: true, of: (row) => logPosition(row, it.last) },
          { name: "Last contact", number: true, of: (row) => (row.role === "leader" ? "–" : ago(row.silent_ms)) },
        ],
      })),
      section("Usage and limits", facts([
        ["Logical size", whole],
        it.sizes && ["Size on disk", bytes(it.sizes.physical), el("small", null, ` (${bytes(it.sizes.reclaimable)} reclaimable)`)],
        it.sizes && ["Keys", count(it.keys)],
        ["Revision", count(it.revision), it.compacted > 0 && el("small", null, ` history since ${count(it.compacted)}`)],
        it.queued?.[0] > 0 && ["Queued in the last minute", plural(it.queued[0], "request"), el("small", null, ` p99 ${latency(it.queued[1])}`)],
        ...limits(it.limits),
      ])),
      section("Settings", facts([
        ["Target replicas", count(it.replicas_wanted)],
        it.settings?.leader_zone && ["Preferred leader zone", said(it.settings.leader_zone)],
        it.settings && ["Automatic compaction", formatRetention(it.settings.retention)],
        it.settings?.aliases.length > 0 && ["Aliases", said(it.settings.aliases.join(", "))],
        it.limits && ["Authors of writes", it.limits.configured.record_authors ? "recorded" : "not recorded"],
        ["Election timeout", span(it.timer_ms)],
        ["Id", el("code", null, it.id)],
      ])),
      section("Access", access(it), certificateTable(it, context), users(it.users)),
      section("Recent changes", changes(it.recent, it.name)),
    ];
  },
};
