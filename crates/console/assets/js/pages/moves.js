// Long-running work: backups and copies, stores that join or leave, replica moves, snapshots and restores.

import { get } from "../api.js";
import { el, said } from "../dom.js";
import { bytes, count, plural, span } from "../format.js";
import { link, progress, section, state, table } from "../parts.js";

function entries(move) {
  if (move.leaves) return state("warning", "being removed");
  if (move.have === null) return state("warning", "catching up");
  return progress(move.have, move.of);
}

const KINDS = { save: "snapshot", backup: "backup", restore: "restore", import: "import from etcd", move: "move from another cluster", export: "export to etcd" };

function completed({ done, total, unit }) {
  if (total) return progress(done, total, unit);
  if (!done) return "starting";
  return unit === "bytes" ? bytes(done) : `${count(done)} ${unit}`;
}

export function worksTable(all) {
  return table({
    title: "Backups and copies", hideTitle: true, rows: all, key: (row) => `${row.kind} ${row.keyspace} ${row.place} ${row.store}`, empty: "",
    columns: [
      { name: "Keyspace", of: (row) => (row.keyspace ? link("keyspace", { name: row.keyspace }, said(row.keyspace)) : "all") },
      { name: "Task", wide: true, of: (row) => [KINDS[row.kind] ?? said(row.kind), row.place && [row.kind === "restore" ? " from " : row.kind === "export" ? ": " : " to ", said(row.place)]] },
      { name: "Done", wide: true, of: completed },
      { name: "State", wide: true, of: (row) => (row.trouble ? state("critical", said(row.trouble, { name: "span" })) : row.behind_ms > 0 ? state(row.behind_ms > 60_000 ? "warning" : "well", `${span(row.behind_ms)} behind`) : state("well", "running")) },
      { name: "Duration", number: true, of: (row) => span(row.for_ms) },
    ],
  });
}

function restored(row) {
  if (row.given_up) return state("warning", "aborted; delete the keyspace");
  return row.follows ? state("warning", "follows its etcd until the cut-over") : state("warning", "restoring");
}

export const moves = {
  title: "Moves",
  every: 2000,
  load: (query, signal) => get("moves", {}, signal),
  view(found) {
    // The continuous backup never ends, and has its own page.
    const works = found.works.filter((work) => work.kind !== "archive");
    const nothing = !works.length && !found.stores.length && !found.moves.length && !found.restores.length && !found.snapshots.length && !found.leftovers;
    return [
      el("h1", null, "Moves"),
      nothing && el("p", { class: "empty" }, "Nothing is in progress. This page shows replica moves, stores that join or leave, snapshots, backups and restores."),
      works.length > 0 && section("Backups and copies", worksTable(works)),
      found.stores.length > 0 && section("Stores", table({
        title: "Stores that join or leave", hideTitle: true, rows: found.stores, key: (row) => row.id, empty: "",
        columns: [
          { name: "Store", of: (row) => link("store", { id: row.id }, said(row.name)) },
          { name: "State", of: (row) => state("warning", row.state) },
          { name: "Replicas", number: true, of: (row) => count(row.replicas) },
        ],
      })),
      found.moves.length > 0 && section("Replicas", found.total > found.moves.length && el("p", { class: "note" }, `The first ${count(found.moves.length)} of ${count(found.total)}.`), table({
        title: "Replica moves", hideTitle: true, rows: found.moves, key: (row) => `${row.group_id} ${row.store}`, empty: "",
        columns: [
          { name: "Keyspace", of: (row) => (row.keyspace ? link("keyspace", { name: row.group }, said(row.group)) : said(row.group)) },
          { name: "Store", of: (row) => link("store", { id: row.store }, said(row.name)) },
          { name: "Entries copied", wide: true, of: entries },
        ],
      })),
      found.snapshots.length > 0 && section("Snapshots", table({
        title: "Snapshots in flight", hideTitle: true, rows: found.snapshots, key: (row) => `${row.from} ${row.to}`, empty: "",
        columns: [
          { name: "From", of: (row) => said(row.from) },
          { name: "To", of: (row) => said(row.to) },
          { name: "Groups", number: true, of: (row) => count(row.groups) },
          { name: "Entries behind", number: true, of: (row) => count(row.entries) },
        ],
      })),
      found.restores.length > 0 && section("Restores", table({
        title: "Keyspaces that are being restored", hideTitle: true, rows: found.restores, key: (row) => row.name, empty: "",
        columns: [
          { name: "Keyspace", of: (row) => link("keyspace", { name: row.name }, said(row.name)) },
          { name: "State", of: restored },
          { name: "Chunks received", number: true, of: (row) => count(row.pieces) },
          { name: "Target revision", number: true, of: (row) => count(row.revision) },
        ],
      })),
      found.leftovers > 0 && el("p", { class: "note" }, `${plural(found.leftovers, "removed replica")} on this store ${found.leftovers === 1 ? "is" : "are"} being destroyed.`),
    ];
  },
};
