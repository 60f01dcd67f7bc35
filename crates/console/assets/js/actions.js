// The dialogs that change keyspaces. The store passes each change to the admin API, which authorizes and audits it.

import { post } from "./api.js";
import { checkbox, choice, field, formDialog } from "./dialog.js";
import { el, said } from "./dom.js";
import { bytes, plural } from "./format.js";

/** Parses a size as the command line does: `Mi` and `MiB` are powers of 1024, `M` and `MB` powers of 1000. */
function parseSize(text) {
  const [, number, prefix, binary] = /^(\d+(?:\.\d+)?) ?(?:([kmgt])(i?))?b?$/i.exec(text) ?? [];
  if (!prefix) return /^\d+$/.test(number) ? Number(number) : NaN;
  return Math.floor(Number(number) * (binary ? 1024 : 1000) ** ("kmgt".indexOf(prefix.toLowerCase()) + 1));
}

function parseCount(text) {
  const [, number, unit] = /^(\d+(?:\.\d+(?= ?[kKM]))?) ?([kKM]?)$/.exec(text) ?? [];
  return Math.round(Number(number) * (unit === "M" ? 1e6 : unit ? 1e3 : 1));
}

/** Formats a size without rounding, so that an untouched field parses back to the same value. */
function exactSize(value) {
  /** @type {[number, string][]} */
  const units = [[2 ** 30, "GiB"], [1e9, "GB"], [2 ** 20, "MiB"], [1e6, "MB"], [2 ** 10, "KiB"], [1, ""]];
  const [size, unit] = units.find(([each]) => value % each === 0);
  return `${value / size}${unit}`;
}

const SIZE = { parse: parseSize, format: exactSize, example: "500MiB" };
const COUNT = { parse: parseCount, format: String, example: "2k" };

/** @type {[field: string, label: string, kind: typeof SIZE][]} */
const LIMITS = [
  ["storage_bytes", "Storage quota", SIZE],
  ["list_bytes", "Largest response", SIZE],
  ["requests_per_second", "Requests per second", COUNT],
  ["requests_burst", "Request burst", COUNT],
  ["bytes_per_second", "Bytes per second", SIZE],
  ["bytes_burst", "Byte burst", SIZE],
  ["watches", "Watchers", COUNT],
  ["leases", "Leases", COUNT],
  ["connections", "Connections", COUNT],
];

const CLASSES = [["standard", "standard"], ["gold", "gold"], ["background", "background"]];

function limitFields(current = {}) {
  return [
    el("p", { class: "note" }, "Limits apply to all stores together. Leave a field empty for the default. Write sizes as 500MiB or 1.5GB, and counts as 2000 or 2k."),
    el("div", { class: "pairs" },
      LIMITS.map(([name, label, kind]) => field(label, name, { value: current[name] ? kind.format(current[name]) : "" })),
      choice("Service class", "class", CLASSES, current.class)),
  ];
}

/** The limits that differ from `current`; 0 removes one. Untouched fields are left out, so they cannot undo a concurrent change. */
function changedLimits(values, current = { class: "standard" }) {
  const changed = values.class === current.class ? {} : { class: values.class };
  for (const [name, label, kind] of LIMITS) {
    const text = values[name].trim().replace(/ ?\/s$/, "");
    const isUnset = text === "" || text.toLowerCase() === "none";
    const value = isUnset ? 0 : kind.parse(text);
    if (!isUnset && !(Number.isSafeInteger(value) && value > 0)) throw new Error(`${label} must be a positive value such as ${kind.example}, or empty`);
    if (value !== (current[name] ?? 0)) changed[name] = value;
  }
  return changed;
}

const openKeyspace = (name) => { location.hash = `#/keyspace?${new URLSearchParams({ name })}`; };

export function createKeyspace(context) {
  const hasAdmin = context.session.login === "given";
  formDialog({
    title: "Create a keyspace", action: "Create",
    content: [
      field("Name", "name", { required: true, maxlength: 63, hint: "Lower-case letters, digits and inner hyphens." }),
      field("Replicas", "replicas", { type: "number", min: 1, max: 9, placeholder: "3, or every store if there are fewer" }),
      hasAdmin && checkbox("Closed: only operators, owners and bound certificates can use it", "closed", true),
      el("details", null, el("summary", null, "Limits"), limitFields()),
    ],
    async submit(values) {
      const name = values.name.trim();
      await post("keyspace/create", {}, { name, replicas: Number(values.replicas), closed: "closed" in values, limits: changedLimits(values) });
      context.say(`Created the keyspace ${name}.`);
      openKeyspace(name);
    },
  });
}

export function changeLimits({ name, limits }, context) {
  formDialog({
    title: ["Limits of ", said(name)], action: "Save", content: limitFields(limits.configured),
    async submit(values) {
      await post("keyspace/limits", {}, { name, limits: changedLimits(values, limits.configured) });
      context.say(`Changed the limits of ${name}.`);
      context.reload();
    },
  });
}

export function changeAccess({ name, closed }, context) {
  formDialog({
    title: [closed ? "Open " : "Close ", said(name)], action: closed ? "Open" : "Close", danger: true, confirm: name,
    content: el("p", null, closed
      ? "Every client that reaches the cluster will be able to use this keyspace, unless it has its own users."
      : "Only operators, its owners and certificates bound to it will be able to use this keyspace. All other clients lose access at once."),
    async submit({ confirm }) {
      await post("keyspace/access", {}, { name, closed: !closed, confirm });
      context.say(`${closed ? "Opened" : "Closed"} the keyspace ${name}.`);
      context.reload();
    },
  });
}

const HOUR = 3_600_000;
const GRACES = [[24 * HOUR, "24 hours"], [HOUR, "1 hour"], [7 * 24 * HOUR, "7 days"], [30 * 24 * HOUR, "30 days"], [0, "none: remove the data at once"]];

export function deleteKeyspace({ name, id, keys, size }, context) {
  formDialog({
    title: ["Delete ", said(name)], action: "Delete", danger: true, confirm: name,
    content: [
      el("p", null, Number.isInteger(keys) && `It has ${plural(keys, "key")} and uses ${bytes(size)}. `, "It stops serving clients at once, and can be undeleted until the grace period ends."),
      choice("Grace period", "grace", GRACES),
    ],
    async submit({ grace, confirm }) {
      await post("keyspace/delete", {}, { name, id, grace_ms: Number(grace), confirm });
      context.say(`Deleted the keyspace ${name}.`);
      location.hash = "#/keyspaces";
    },
  });
}

export function purgeKeyspace({ name, id }, context) {
  formDialog({
    title: ["Purge ", said(name)], action: "Purge", danger: true, confirm: name,
    content: el("p", null, "The data of the deleted keyspace ", el("code", null, id), " is removed at once and cannot be recovered."),
    async submit({ confirm }) {
      await post("keyspace/purge", {}, { name, id, confirm });
      context.say(`Purged the keyspace ${name}.`);
      context.reload();
    },
  });
}

export function undeleteKeyspace({ name, id }, context) {
  formDialog({
    title: ["Undelete ", said(name)], action: "Undelete",
    content: field("Name", "name", { value: name, required: true, hint: "Choose another name if a newer keyspace has this one." }),
    async submit(values) {
      const newName = values.name.trim();
      await post("keyspace/undelete", {}, { name, id, new_name: newName });
      context.say(`Undeleted the keyspace ${newName}.`);
      openKeyspace(newName);
    },
  });
}
