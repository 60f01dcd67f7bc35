// The latency between all stores; the connections of one store, and its flow control.

import { get } from "../api.js";
import { el, said } from "../dom.js";
import { bytes, count, latency, plural, span } from "../format.js";
import { facts, gauge, link, section, state, table } from "../parts.js";

const WAITS = {
  stream: "the connection, which is down",
  credit: "flow control credit from the other store",
  acknowledgement: "acknowledgements of messages in flight",
  connection: "other messages on the connection",
};

const MODES = { off: "no write waits for tokens", elastic: "elastic work waits for tokens", all: "all writes wait for tokens" };

function lane(of) {
  if (!of) return state("quiet", "not opened");
  if (of.connected) return state("well", "up ", el("small", null, span(of.since_ms)));
  return state("critical", "down ", el("small", null, span(of.since_ms), of.last_error && [": ", said(of.last_error, { name: "span" })]));
}

/** One sentence for each queue that is blocked, with the reason. */
function waits(found) {
  const lines = [];
  for (const peer of found.peers) {
    for (const [name, of] of Object.entries(peer.to)) {
      if (of?.waits_for) lines.push([`${bytes(of.queued_bytes)} of the ${name} lane to `, said(peer.name), ` ${of.queued_bytes === 1 ? "waits" : "wait"} for ${WAITS[of.waits_for] ?? of.waits_for}.`]);
    }
    if (peer.disk_waits_ms > 0) lines.push(["The log of ", said(peer.name), ` has been waiting for its disk for ${span(peer.disk_waits_ms)}.`]);
    if (peer.pools?.waiting_groups > 0) lines.push([`Writes of ${plural(peer.pools.waiting_groups, "group")} wait for `, said(peer.name), " to return flow control tokens."]);
    if (peer.pools?.waiting_queues > 0) lines.push([`${plural(peer.pools.waiting_queues, "follower")} on `, said(peer.name), " wait in queues for tokens."]);
  }
  return lines;
}

/** A round-trip time from this many microseconds is highlighted. */
const SLOW_ROUND_TRIP = 100_000;

function roundTrip(from, to) {
  if (from === to) return state("quiet", "·");
  const found = from.links[to.id];
  if (!found?.connected) return state("critical", "down");
  return el("span", { class: found.round_trip_us >= SLOW_ROUND_TRIP ? "warn" : undefined }, latency(found.round_trip_us));
}

/** One row and one column for each store. It scrolls sideways, because cards would lose the columns. */
function matrix(stores) {
  const label = ({ id, name, zone }) => [link("store", { id }, said(name)), zone && el("small", null, " ", said(zone))];
  return [
    el("div", { class: "matrix", tabindex: 0, role: "region", "aria-label": "Latency matrix" }, el("table", null,
      el("thead", null, el("tr", null, el("th", { scope: "col" }, "From \\ to"), stores.map((to) => el("th", { scope: "col", class: "number" }, label(to))))),
      el("tbody", null, stores.map((from) => el("tr", { "data-key": from.id },
        el("th", { scope: "row" }, label(from)),
        from.links
          ? stores.map((to) => el("td", { class: "number" }, roundTrip(from, to)))
          : el("td", { colspan: stores.length }, state("critical", "no response"))))))),
    el("p", { class: "note" }, "The round-trip time of the latest probe on the control lane. It includes the scheduling delay in both stores."),
  ];
}

export const links = {
  title: "Links",
  every: 2000,
  steady: true,
  async load({ store }, signal) {
    const [found, latencies] = await Promise.all([get("links", { store }, signal), get("latencies", {}, signal)]);
    return { found, latencies };
  },
  view({ found, latencies }, query, context) {
    const lines = waits(found);
    return [
      el("h1", null, "Links"),
      latencies.length > 1 && section("Latency", matrix(latencies)),
      el("div", { class: "tools" },
        el("label", null, "As seen by", el("select", { onchange: (event) => context.refine({ store: event.currentTarget.value }), value: found.store },
          found.stores.map(({ id, name }) => el("option", { value: id }, said(name, { name: "span" }).textContent))))),
      section("Backpressure", lines.length ? el("ul", { class: "lines" }, lines.map((line) => el("li", null, line))) : el("p", { class: "empty" }, found.peers.length ? "No messages are waiting." : "This is the only store, so it has no links.")),
      found.peers.length > 0 && section("Connections", table({
        title: "Connections", hideTitle: true, rows: found.peers, key: (row) => row.store, empty: "",
        columns: [
          { name: "Store", of: (row) => link("store", { id: row.store }, said(row.name)) },
          { name: "Control lane out", wide: true, of: (row) => lane(row.to.control) },
          { name: "Log lane out", wide: true, of: (row) => lane(row.to.log) },
          { name: "Control lane in", wide: true, of: (row) => lane(row.from.control) },
          { name: "Log lane in", wide: true, of: (row) => lane(row.from.log) },
          { name: "Disconnects", number: true, of: (row) => `${count(row.disconnections)}×` },
          { name: "Queued", number: true, of: (row) => bytes(row.queued_bytes) },
          { name: "In flight", number: true, of: (row) => bytes(row.in_flight_bytes) },
        ],
      })),
      found.flow && section("Flow control",
        facts([
          ["Mode", found.flow.mode, el("small", null, `: ${MODES[found.flow.mode] ?? ""}`)],
          ["Rate limit of elastic work", `${bytes(found.flow.elastic_bytes_per_second)}/s`],
        ]),
        found.peers.some((peer) => peer.pools) && table({
          title: "Tokens", hideTitle: true, rows: found.peers.filter((peer) => peer.pools), key: (row) => row.store, empty: "",
          columns: [
            { name: "Store", of: (row) => said(row.name) },
            { name: "In flight, regular", wide: true, of: ({ pools }) => gauge(Math.max(0, found.flow.regular_limit_bytes - pools.send_regular_bytes), found.flow.regular_limit_bytes) },
            { name: "In flight, elastic", wide: true, of: ({ pools }) => gauge(Math.max(0, found.flow.elastic_limit_bytes - pools.send_elastic_bytes), found.flow.elastic_limit_bytes) },
            { name: "Waiting groups", number: true, of: ({ pools }) => count(pools.waiting_groups) },
            { name: "Sent without tokens", number: true, of: ({ pools }) => bytes(pools.forced_bytes) },
          ],
        })),
    ];
  },
};
