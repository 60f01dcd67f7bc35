// The cluster's health, its problems, and the tenants and stores that need attention.

import { get } from "../api.js";
import { chart, largest, sum } from "../chart.js";
import { el, said } from "../dom.js";
import { bytes, count, latency, perSecond } from "../format.js";
import { cause, facts, gauge, link, problems, prose, section, sentence, state, table } from "../parts.js";

/** The words of `pontoon status`; other states keep their name. */
const STATES = { member: "up", silent: "down" };

/** The latest sample of one of a store's metrics, if there is one. */
const latest = (trends, id, what) => trends.stores.find((store) => store.id === id)?.[what]?.at(-1);

export function storeState(store) {
  if (store.state === "member" && store.draining) return state("warning", "draining");
  if (store.state === "member") return state("well", STATES.member);
  return state(store.state === "silent" || store.state === "fenced" ? "critical" : "warning", STATES[store.state] ?? store.state);
}

/** The share of the time in which a store was ready to run, but had no CPU. */
export const cpuWait = ({ cpu_wait: share }) => (typeof share === "number" ? `${count(Math.round(share * 100))} %` : "–");

function stores(all, trends) {
  return table({
    title: "Stores", hideTitle: true, rows: all, key: (store) => store.id, empty: "No store is known yet.",
    columns: [
      { name: "Store", of: (store) => link("store", { id: store.id }, said(store.name)) },
      { name: "State", of: storeState },
      all.some((store) => store.zone) && { name: "Zone", of: (store) => said(store.zone || "–") },
      { name: "Leads", number: true, of: (store) => [count(store.leaders), el("small", null, ` of ${count(store.replicas)}`)] },
      { name: "Writes", number: true, of: (store) => perSecond(latest(trends, store.id, "writes")) },
      { name: "Reads", number: true, of: (store) => perSecond(latest(trends, store.id, "reads")) },
      { name: "Write p99", number: true, of: (store) => latency(store.write_p99) },
      all.some((store) => store.cpu_wait >= 0.5) && { name: "CPU wait", number: true, of: cpuWait },
      { name: "Memory", number: true, of: (store) => bytes(store.memory) },
      { name: "Disk", wide: true, of: (store) => gauge(store.disk && store.disk.total - store.disk.free, store.disk?.total) },
    ].filter(Boolean),
  });
}

function totals(health, troubled) {
  const up = health.stores.filter((store) => store.state === "member").length;
  const alert = (number, grade) => (number ? link("keyspaces", { state: "unwell", sort: "state" }, state(grade, count(number))) : count(number));
  return el("div", { class: "totals" }, facts([
    ["Stores up", count(up), el("small", null, ` of ${count(health.stores.length)}`)],
    ["Keyspaces", count(health.keyspaces)],
    ["Unavailable", alert(Math.max(health.unavailable, health.without_leader), "critical")],
    ["Under-replicated", alert(health.under_replicated, "warning")],
    ["With trouble", alert(troubled, "warning")],
  ]));
}

const tenantLink = (name) => link("keyspace", { name }, said(name));
const byteRate = (rate) => `${bytes(Math.round(rate))}/s`;

function costs(rows) {
  return section("Most expensive tenants", table({
    title: "Most expensive tenants", hideTitle: true, rows, key: (row) => row.tenant, empty: "No tenant has had work in the last seconds.",
    columns: [
      { name: "Tenant", of: (row) => link("keyspaces", { search: row.tenant }, said(row.tenant)) },
      { name: "CPU, of a core", number: true, of: (row) => `${count(Math.round(row.cpu_cores * 1000) / 10)} %` },
      { name: "Calls", number: true, of: (row) => perSecond(row.calls_per_second) },
      { name: "Received", number: true, of: (row) => byteRate(row.received_bytes_per_second) },
      { name: "Sent", number: true, of: (row) => byteRate(row.sent_bytes_per_second) },
      { name: "Replicated", number: true, of: (row) => byteRate(row.replicated_bytes_per_second) },
      { name: "Events", number: true, of: (row) => perSecond(row.watch_events_per_second) },
      { name: "Connections", number: true, of: (row) => count(row.connections) },
      { name: "Stored", number: true, of: (row) => bytes(row.stored_bytes) },
    ],
  }));
}

function fullest(rows) {
  const columns = [{ name: "Keyspace", of: (row) => tenantLink(row.name) }, { name: "Size", wide: true, of: (row) => gauge(row.size, row.quota) }];
  return section("Fullest tenants",
    table({ title: "Fullest tenants", hideTitle: true, rows, empty: "No keyspace has data yet.", key: (row) => row.id, columns }),
    rows.length > 0 && el("p", { class: "note" }, link("keyspaces", { sort: "size" }, "All by size")));
}

/** The charts of up to an hour, over all stores that responded. */
function activity(trends, context) {
  const of = (what) => trends.stores.map((store) => store[what]);
  const { interval_ms: interval } = trends;
  const { redraw } = context;
  const silent = trends.silent.length > 0 && el("p", { class: "note" }, "Without ", trends.silent.map((name, at) => [at > 0 && ", ", said(name)]), ": no response.");
  return [
    el("div", { class: "charts" },
      chart({ title: "Writes", lines: [{ name: "writes", values: sum(of("writes")) }], show: perSecond, interval, least: 10, redraw }),
      chart({ title: "Reads", lines: [{ name: "reads", values: sum(of("reads")) }], show: perSecond, interval, least: 10, redraw }),
      chart({
        title: "p99", show: latency, interval, least: 10_000, redraw,
        lines: [{ name: "write", values: largest(of("write_p99")) }, { name: "read", values: largest(of("read_p99")) }],
      })),
    silent,
  ];
}

export const overview = {
  title: "Overview",
  every: 5000,
  async load(query, signal) {
    // The verdict must appear even if the tenant figures fail.
    const [health, trends, tenants] = await Promise.all([get("overview", {}, signal), get("trends", {}, signal), get("tenants", {}, signal).catch(() => null)]);
    return { health, trends, tenants };
  },
  view({ health, trends, tenants }, query, context) {
    // The cluster's worst problem is the headline. A note is not a problem.
    const { cluster_problems: own = health.problems, tenant_problems: theirs = [], troubled_keyspaces: troubled = 0 } = health;
    const [worst] = own;
    const isWell = !worst || worst.severity === "note";
    const well = theirs.some((problem) => problem.severity !== "note") ? "The cluster is healthy." : "All is well.";
    const { cluster, cluster_name: name } = context.session.store;
    return [
      el("p", { class: "path note" }, "Cluster ", name && [el("b", null, said(name)), " "], el("code", null, cluster)),
      el("div", { class: `verdict ${worst?.severity ?? "well"}`, role: "status" },
        el("h1", null, isWell ? well : prose(sentence(worst.what, worst))),
        !isWell && cause(worst)),
      totals(health, troubled),
      problems(isWell ? own : own.slice(1)),
      theirs.length > 0 && section(theirs.some((problem) => problem.severity !== "note") ? "Tenants with trouble" : "Notes on tenants", problems(theirs)),
      section("Recent activity", activity(trends, context)),
      section("Stores", stores(health.stores, trends)),
      costs(health.costs),
      tenants && fullest(tenants.fullest),
    ];
  },
};
