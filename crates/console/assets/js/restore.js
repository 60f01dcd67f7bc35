// The dialogs that restore and rewind a keyspace. The store runs each as a background job, which the page polls.

import { get, post } from "./api.js";
import { field, formDialog, resultDialog } from "./dialog.js";
import { el, said } from "./dom.js";
import { count, plural } from "./format.js";
import { link, prose, sentence } from "./parts.js";

const POLL_MS = 400;

/** Starts a job and waits for its result, which includes the job's id. */
async function run(path, query, body) {
  const { job } = await post(path, query, body);
  for (;;) {
    await new Promise((resolve) => { setTimeout(resolve, POLL_MS); });
    const { running, result } = await get("job", { id: job });
    if (!running) return { ...result, job };
  }
}

const UNITS_MS = { s: 1000, sec: 1000, second: 1000, m: 60_000, min: 60_000, minute: 60_000, h: 3_600_000, hour: 3_600_000, d: 86_400_000, day: 86_400_000 };

/** Parses a revision, a time (UTC unless it has an offset), or a period such as `1h 30m ago`. */
export function parsePoint(input) {
  const text = input.trim().toLowerCase();
  if (text === "") return "latest";
  // The console shows revisions with thousands separators.
  const revision = /^(\d+|\d{1,3}(,\d{3})+)$/.test(text) ? Number(text.replaceAll(",", "")) : NaN;
  if (Number.isSafeInteger(revision) && revision > 0) return { revision };
  if (/^(\d+(\.\d+)? ?[a-z]+ ?)+ ago$/.test(text)) {
    const parts = [...text.matchAll(/([\d.]+) ?([a-z]+)/g)].map(([, number, unit]) => Number(number) * (UNITS_MS[unit] ?? (unit.length > 2 ? UNITS_MS[unit.replace(/s$/, "")] : NaN)));
    const period = Math.round(parts.reduce((sum, part) => sum + part));
    if (Number.isSafeInteger(period)) return { ago_ms: period };
  }
  const [, date, time, offset] = /^(\d{4}-\d\d-\d\d)[ t](\d\d:\d\d(?::\d\d(?:\.\d+)?)?) ?(?:z|utc|([+-]\d\d:\d\d))?$/.exec(text) ?? [];
  const ms = Date.parse(`${date}T${time}${offset ?? "Z"}`);
  // `Date.parse` accepts 30 February as 2 March.
  if (ms > 0 && new Date(date).toISOString().startsWith(date)) return { time_ms: ms };
  throw new Error("Write a revision such as 4711, a time such as 2026-12-21 14:03:00 (UTC), or a period such as 10m ago");
}

export function restoreKeyspace({ name = "" }, context) {
  formDialog({
    title: "Restore a keyspace", action: "Restore", busy: "Restoring…", context,
    content: [
      el("p", null, "This creates a new keyspace from the cluster's continuous backup, with the original's access rules and limits. No existing keyspace changes."),
      field("Keyspace in the backup", "from", { value: name, required: true, hint: "For a deleted keyspace, give a time before its deletion." }),
      field("Time or revision", "at", { placeholder: "the latest", hint: "For example 10m ago, 2026-12-21 14:03:00 (UTC), or 4711." }),
      field("Name of the new keyspace", "name", { value: name && `${name.slice(0, 54)}-restored`, required: true, maxlength: 63 }),
    ],
    async submit(values, dialog) {
      const restored = await run("keyspace/restore", {}, { from: values.from.trim(), at: parsePoint(values.at), name: values.name.trim() });
      const summary = `Restored the keyspace ${restored.name} at revision ${count(restored.revision)}.`;
      if (restored.warnings.length > 0) {
        const warnings = restored.warnings.map((text) => el("p", { class: "warn" }, prose(sentence(text))));
        resultDialog({ title: "Restored with warnings", content: [el("p", null, summary), warnings, link("keyspace", { name: restored.name }, "Show the keyspace")] });
        return;
      }
      context.say(summary);
      if (dialog.open) location.hash = `#/keyspace?${new URLSearchParams({ name: restored.name })}`;
    },
  });
}

/** One kind of change: its count, and the first keys. */
function keyList(title, { total, keys }, open = false) {
  return total > 0 && el("details", { class: "changes", open },
    el("summary", null, `${title}: ${count(total)}`),
    el("ul", { tabindex: 0 }, keys.map((key) => el("li", null, said(key))), total > keys.length && el("li", { class: "note" }, `and ${count(total - keys.length)} more`)));
}

function showRewound(name, done) {
  resultDialog({
    title: [done.conflicts.total ? "Partly rewound " : "Rewound ", said(name)],
    content: [
      el("p", null, `The rewind wrote ${plural(done.put.total, "key")} and deleted ${count(done.deleted.total)}. To return to the state at the dry run, rewind to revision ${done.from_revision}.`),
      done.conflicts.total > 0 && el("p", { class: "warn" }, "Clients changed some keys after the dry run. These keys keep their new values; rewind again to include them."),
      keyList("Keys that clients changed", done.conflicts, true),
    ],
  });
}

function confirmRewind(name, plan, context) {
  const title = ["Rewind ", said(name), ` to revision ${plan.to_revision}`];
  const leased = keyList("Keys with a lease, which stay as they are", plan.leased);
  if (plan.put.total + plan.deleted.total === 0) {
    resultDialog({ title, content: [el("p", null, "The dry run found nothing to change."), leased] });
    return;
  }
  formDialog({
    title, action: "Rewind", busy: "Rewinding…", danger: true, confirm: name, context,
    content: [
      el("p", null, `The dry run compared that revision with revision ${plan.from_revision}. Nothing has changed yet.`),
      keyList("Keys to write", plan.put, true), keyList("Keys to delete", plan.deleted, true), leased,
    ],
    async submit({ confirm }) {
      showRewound(name, await run("keyspace/rewind/apply", { keyspace: name }, { dry_run: plan.job, confirm }));
      context.reload();
    },
  });
}

export function rewindKeyspace({ name, id, revision, compacted, users }, context, suggested = "") {
  const hasBackup = context.session.has_backup && !context.session.owner;
  const retained = revision ? `The keyspace retains revisions ${Math.max(1, compacted)} to ${revision}. ` : "";
  formDialog({
    title: ["Rewind ", said(name)], action: "Dry run", busy: "Comparing…",
    content: [
      el("p", null, "A rewind writes an earlier state as new revisions, while clients keep running. A dry run lists the changes first."),
      field(hasBackup ? "Revision or time" : "Revision", "to", {
        required: true,
        value: suggested,
        hint: retained + (hasBackup ? "A time, such as 10m ago or 2026-12-21 14:03:00 (UTC), or an older revision comes from the continuous backup." : ""),
      }),
      field("Key prefix", "prefix", { placeholder: "all keys" }),
      users.needs_login && el("p", { class: "warn" }, "This keyspace has users. ", link("keys", { keyspace: name }, "Log in as one of them"), " first."),
    ],
    async submit({ to, prefix }, dialog) {
      const plan = await run("keyspace/rewind/plan", { keyspace: name }, { id, to: parsePoint(to), prefix });
      if (dialog.open) confirmRewind(name, plan, context);
    },
  });
}
