// The state of the continuous backup at each store, and the backups and restores that are running.

import { get } from "../api.js";
import { el, said } from "../dom.js";
import { span, timestamp } from "../format.js";
import { heading, link, prose, section, state, table } from "../parts.js";
import { restoreKeyspace } from "../restore.js";
import { worksTable } from "./moves.js";

/** A lag above this is shown as a warning. */
const LAG_WARNING_MS = 60_000;

function status({ store, backup }) {
  if (!store.version) return state("critical", "the store does not respond");
  if (!backup) return state("critical", "no backup: the keyspaces that this store leads are not covered");
  if (backup.trouble) return state("critical", said(backup.trouble, { name: "span" }));
  return backup.behind_ms > LAG_WARNING_MS ? state("warning", "lagging") : state("well", "up to date");
}

export const backups = {
  title: "Backups",
  every: 5000,
  async load(query, signal) {
    const [{ stores, restorable_ms }, { works }] = await Promise.all([get("overview", {}, signal), get("moves", {}, signal)]);
    return { stores, works, restorable_ms };
  },
  view({ stores, works, restorable_ms }, query, context) {
    const rows = stores.flatMap((store) => (store.backups?.length ? store.backups.map((backup) => ({ store, backup })) : [{ store }]));
    const place = rows.find((row) => row.backup)?.backup.place;
    const running = works.filter((work) => work.kind !== "archive");
    return [
      heading("Backups", context.session.has_backup && !context.session.read_only && el("button", { type: "button", onclick: () => restoreKeyspace({}, context) }, "Restore a keyspace…")),
      section("Continuous backup", place
        ? [el("p", {}, restorable_ms
          ? `Restorable up to ${timestamp(restorable_ms)} UTC.`
          : "The restorable time is unknown until every keyspace and log has a confirmed upload."), table({
          title: "Continuous backup", hideTitle: true, rows, key: (row) => `${row.store.id} ${row.backup?.place}`, empty: "",
          columns: [
            { name: "Store", of: (row) => link("store", { id: row.store.id }, said(row.store.name)) },
            { name: "Destination", wide: true, of: (row) => (row.backup ? said(row.backup.place) : "–") },
            { name: "State", wide: true, of: status },
            { name: "Lag", wide: true, number: true, of: (row) => span(row.backup?.behind_ms) },
          ],
        }), el("p", { class: "note" }, prose(`\`pontoon backup list ${place}\` shows the restore points, and \`pontoon backup verify ${place}\` checks them.`))]
        : el("p", { class: "warn" }, prose("No store has a continuous backup. Start every store with `--backup-to URL` to enable point-in-time restore."))),
      section("Running backups, restores and copies", running.length
        ? worksTable(running)
        : el("p", { class: "empty" }, prose("Nothing is running. `pontoon backup DIRECTORY` takes a one-off backup."))),
    ];
  },
};
