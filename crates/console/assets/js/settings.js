// The dialog for a keyspace's settings other than its limits.

import { post } from "./api.js";
import { checkbox, choice, field, formDialog } from "./dialog.js";
import { said } from "./dom.js";

const UNITS_MS = { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 };

/** Formats a retention as `pontoon keyspace set --auto-compaction` takes it. */
export function formatRetention(retention) {
  if (typeof retention === "string") return retention;
  if (retention.revisions) return `${retention.revisions}rev`;
  const [unit, size] = Object.entries(UNITS_MS).find(([, each]) => retention.period_ms % each === 0);
  return `${retention.period_ms / size}${unit}`;
}

function parseRetention(input) {
  const text = input.trim().toLowerCase();
  if (text === "" || text === "default") return "default";
  if (text === "off" || text === "0") return "off";
  const [, number, unit] = /^(\d+(?:\.\d+)?) ?(rev|revisions|d|h|min|ms|m|s)$/.exec(text) ?? [];
  if (unit?.startsWith("rev") && Number.isSafeInteger(Number(number)) && Number(number) > 0) return { revisions: Number(number) };
  const period = Math.round(Number(number) * UNITS_MS[unit === "min" ? "m" : unit]);
  if (Number.isSafeInteger(period) && period >= 1000) return { period_ms: period };
  throw new Error("Automatic compaction must be a period of 1s or more such as 5m, a number of revisions such as 1000rev, off, or default");
}

/** The settings that differ from `current`. Untouched fields are left out, so they cannot undo a concurrent change. */
function changedSettings(values, current) {
  const aliases = values.aliases.toLowerCase().split(/[\s,]+/).filter(Boolean);
  const added = aliases.filter((alias) => !current.aliases.includes(alias));
  const removed = current.aliases.filter((alias) => !aliases.includes(alias));
  const retention = parseRetention(values.retention);
  return {
    ...(Number(values.replicas) !== current.replicas && { replicas: Number(values.replicas) }),
    ...((values.zone ?? current.leader_zone) !== current.leader_zone && { leader_zone: values.zone }),
    ...(added.length > 0 && { add_aliases: added }),
    ...(removed.length > 0 && { remove_aliases: removed }),
    ...(formatRetention(retention) !== formatRetention(current.retention) && { retention }),
  };
}

export function changeSettings({ name, id, settings, zones, limits }, context) {
  const recordsAuthors = Boolean(limits?.configured.record_authors);
  const choices = [...new Set([...zones, settings.leader_zone])].filter(Boolean);
  formDialog({
    title: ["Settings of ", said(name)], action: "Save",
    content: [
      field("Replicas", "replicas", { type: "number", value: settings.replicas, min: 1, max: 9, required: true, hint: "Replicas are added or removed in the background." }),
      choices.length > 0 && choice("Preferred leader zone", "zone", [["", "any"], ...choices.map((zone) => [zone, zone])], settings.leader_zone),
      field("Automatic compaction", "retention", { value: formatRetention(settings.retention), hint: "The history to retain: 5m, 1000rev, off, or default for the stores' setting." }),
      field("Aliases", "aliases", { value: settings.aliases.join(", "), hint: "Host names that select this keyspace, separated by commas." }),
      limits && checkbox("Record the author and time of each write", "authors", recordsAuthors),
    ],
    async submit(values) {
      const changed = changedSettings(values, settings);
      if (Object.keys(changed).length > 0) await post("keyspace/settings", {}, { name, id, ...changed });
      if (limits && "authors" in values !== recordsAuthors) await post("keyspace/limits", {}, { name, limits: { record_authors: !recordsAuthors } });
      context.say(`Saved the settings of ${name}.`);
      context.reload();
    },
  });
}
