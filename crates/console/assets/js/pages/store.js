// One store: its resources, its recent activity, and draining it for maintenance.

import { get, post } from "../api.js";
import { chart } from "../chart.js";
import { formDialog } from "../dialog.js";
import { el, said } from "../dom.js";
import { bytes, count, latency, perSecond, plural, span } from "../format.js";
import { facts, gauge, heading, link, section } from "../parts.js";
import { cpuWait, storeState } from "./overview.js";

function drain({ id, name, leaders, replicas }, context) {
  formDialog({
    title: ["Drain ", said(name)], action: "Drain", danger: true, confirm: name,
    content: el("p", null, `The store leads ${count(leaders)} of its ${plural(replicas, "replica")}. It transfers its leaderships, and moves each replica that another store can take. It stays a member, and receives no replicas or leaders until you end the drain.`),
    async submit({ confirm }) {
      await post("store/drain", {}, { store: id, draining: true, confirm });
      context.say(`The store ${name} is draining.`);
      context.reload();
    },
  });
}

function endDrain({ id, name }, context) {
  formDialog({
    title: ["End the drain of ", said(name)], action: "End the drain",
    content: el("p", null, "The store receives replicas and leaders again."),
    async submit() {
      await post("store/drain", {}, { store: id, draining: false });
      context.say(`The store ${name} is no longer draining.`);
      context.reload();
    },
  });
}

function drainProgress({ replicas, replicas_to_move: replicasLeft, leaders_to_move: leadersLeft }) {
  if (replicasLeft + leadersLeft > 0) return el("p", { class: "warn" }, `Draining: ${plural(replicasLeft, "replica")} and ${plural(leadersLeft, "leader")} still have to move.`);
  return el("p", null, "The store is drained.", replicas > 0 && ` It keeps ${plural(replicas, "replica")} that no other store can take.`);
}

function canStop({ would_fail: total, groups, reasons }) {
  if (total === 0) return el("p", null, "It can stop now: every group keeps its quorum without it.");
  const names = `${groups.join(", ")}${total > groups.length ? ", …" : ""}`;
  return el("p", { class: "bad" }, `Do not stop it now: ${plural(total, "group")} would become unavailable (`, said(names), ").", reasons.map((reason) => [" ", said(reason), "."]));
}

export const store = {
  title: "Store",
  every: 5000,
  async load({ id }, signal) {
    // The page must appear even without a quorum, when the drain's status is unavailable.
    const [health, trends, maintenance] = await Promise.all([get("overview", {}, signal), get("trends", { store: id }, signal), get("store/drain", { store: id }, signal).catch(() => null)]);
    return { health, trends, maintenance };
  },
  view({ health, trends, maintenance }, { id }, context) {
    const { redraw } = context;
    const one = health.stores.find((each) => each.id === id);
    if (!one) return [el("h1", null, "There is no such store"), el("p", null, "It may have left the cluster. ", link("", {}, "To the overview"))];
    const { interval_ms: interval } = trends;
    const line = trends.stores.find((each) => each.id === id);
    const of = (title, what, show, least) => chart({ title, lines: [{ name: title, values: line[what] }], show, interval, least, redraw });
    return [
      heading(said(one.name), !context.session.read_only && el("button", { type: "button", onclick: () => (one.draining ? endDrain : drain)(one, context) }, one.draining ? "End the drain…" : "Drain…")),
      one.silent && el("p", { class: "bad" }, "The store is down: ", said(one.silent, { name: "span" })),
      facts([
        ["State", storeState(one)],
        one.zone && ["Zone", said(one.zone)],
        ["Id", el("code", null, one.id)],
        ["Client address", said(one.client || "not known")],
        ["Peer address", said(one.address)],
        ["Uptime", span(one.up_ms)],
        ["Version", one.version ? said(one.version) : "–"],
        ["Leads", `${count(one.leaders)} of ${count(one.replicas)} replicas`],
        ["Memory", bytes(one.memory)],
        ["Disk", gauge(one.disk && one.disk.total - one.disk.free, one.disk?.total)],
        one.sizes && ["Logical size", bytes(one.sizes.logical)],
        one.sizes && ["Size on disk", bytes(one.sizes.physical), el("small", null, ` (${bytes(one.sizes.reclaimable)} reclaimable)`)],
        ["Waiting for a CPU", cpuWait(one)],
        ["Log sync p99", latency(one.sync_p99)],
        one.queue_p99 > 0 && ["Fair queue wait p99", latency(one.queue_p99)],
        one.restarts > 0 && ["Automatic restarts", `${count(one.restarts)}; last cause: `, said(one.restart_reason, { name: "span" })],
      ]),
      maintenance && !one.silent && section("Maintenance", one.draining && drainProgress(maintenance), canStop(maintenance)),
      section("Recent activity", line
        ? el("div", { class: "charts" },
          of("Writes", "writes", perSecond, 10), of("Reads", "reads", perSecond, 10),
          chart({ title: "p99", lines: [{ name: "write", values: line.write_p99.map((value) => value || null) }, { name: "read", values: line.read_p99.map((value) => value || null) }], show: latency, interval, least: 10_000, redraw }),
          of("Leads", "leaders", count, 4), of("CPU used", "cpu", (cores) => `${count(Math.round(cores * 100))} %`, 1), of("Memory", "memory", bytes, 1 << 27),
          of("Disk writes/s", "disk_write", bytes, 1 << 20), of("Free disk space", "disk_free", bytes, 1 << 30),
          chart({ title: "Network/s", lines: [{ name: "in", values: line.network_in }, { name: "out", values: line.network_out }], show: bytes, interval, least: 1 << 20, redraw }))
        : el("p", { class: "empty" }, "No data: the store does not respond, or its version keeps no history.")),
      el("p", null, link("links", { store: id }, "Links and flow control")),
    ];
  },
};
