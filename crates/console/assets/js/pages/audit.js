// The audit log, newest records first.

import { get } from "../api.js";
import { el, said } from "../dom.js";
import { timestamp } from "../format.js";
import { prose, state, table } from "../parts.js";

const CLASSES = [["", "changes"], ["tenant-data", "access to tenants' keys"], ["refused", "operators' denied calls"], ["unauthenticated", "tenants' and anonymous attempts"]];

function outcome(record) {
  if (record.outcome === "Ok" || record.outcome === "Allowed") return state("well", record.outcome);
  return [state(record.outcome === "Pending" ? "warning" : "critical", record.outcome), record.why && el("small", null, " ", said(record.why))];
}

const ESCAPES = { n: 10, r: 13, t: 9 };

/** Replaces each digest in a request, which the log has as escaped bytes, with its first 16 hex digits. That is a certificate's id. */
function shortenDigests(request) {
  const byte = ([text, octal, escaped]) => (octal ? parseInt(octal, 8) : ESCAPES[escaped] ?? (escaped ?? text).charCodeAt(0));
  const hex = (escaped) => [...escaped.matchAll(/\\([0-7]{3})|\\(.)|./g)].slice(0, 8).map((match) => byte(match).toString(16).padStart(2, "0")).join("");
  return request.replace(/sha256:"((?:\\.|[^"\\])*)"/g, (_, escaped) => `sha256:${hex(escaped)}…`);
}

/**
 * For each call: its verb in the past tense and in the infinitive, and the rest of the sentence. The request's first name follows.
 * @type {Record<string, string[]>}
 */
const ACTIONS = {
  AddCertificates: ["added", "add", "a certificate to"],
  AddJoinToken: ["created", "create", "a join token"],
  AddOperator: ["set up", "set up", "the operator"],
  AddToken: ["created", "create", "a token for"],
  CloseKeyspace: ["changed", "change", "the access to"],
  CreateClosedKeyspace: ["created", "create", "the closed keyspace"],
  CreateKeyspace: ["created", "create", "the keyspace"],
  CreateLog: ["created", "create", "the log"],
  CreateMany: ["created", "create", "keyspaces, first"],
  CreateWithin: ["created", "create", "the keyspace"],
  DeleteKeyspace: ["deleted", "delete", "the keyspace"],
  DeleteLog: ["deleted", "delete", "the log"],
  DeleteRange: ["deleted", "delete", "keys of"],
  DrainStore: ["changed", "change", "the drain of the store"],
  History: ["read", "read", "a key's history in"],
  Join: ["joined", "join", "as the store"],
  KickStore: ["removed", "remove", "the store"],
  MemberAdd: ["announced", "announce", "a store at"],
  Move: ["moved", "move", "a replica of"],
  Put: ["wrote", "write", "to"],
  Range: ["read", "read", "keys of"],
  RemoveOperator: ["removed", "remove", "the operator"],
  Retire: ["deleted", "delete", "the keyspace"],
  RetireMany: ["deleted", "delete", "keyspaces, first"],
  RevokeCertificate: ["revoked", "revoke", "a certificate of"],
  RevokeToken: ["revoked", "revoke", "a token"],
  Save: ["saved", "save", "the keyspace"],
  SetKeyspace: ["changed", "change", "the settings of"],
  SetLimits: ["changed", "change", "the limits of"],
  TransferLeadership: ["moved", "move", "the leadership of"],
  Txn: ["ran", "run", "a transaction in"],
  Undelete: ["brought back", "bring back", "the keyspace"],
  UpdateKeyspace: ["changed", "change", "the definition of"],
  Usage: ["measured", "measure", "the usage of"],
  Watch: ["watched", "watch", "keys of"],
};

/** Describes a record as a sentence, such as "ann deleted the keyspace orders". */
function describe(record) {
  const method = record.call.split("/").at(-1);
  const [did, to, rest] = Object.hasOwn(ACTIONS, method) ? ACTIONS[method] : ["called", "call", method];
  const name = record.request.match(/\b(?:names?|keyspace|operator|store|group|peerURLs):\[?"((?:\\.|[^"\\])*)"/)?.[1];
  const isDone = ["Ok", "Allowed", "PartlyFailed"].includes(record.outcome);
  return [
    record.operator ? said(record.operator) : "An unnamed caller", ` ${isDone ? did : `tried to ${to}`} `, said(rest, { name: "span" }), name && [" ", said(name)], ".",
    el("br"), el("code", { class: "request" }, said(`${method} ${shortenDigests(record.request)}`)),
  ];
}

export const audit = {
  title: "Audit log",
  every: 10_000,
  steady: true,
  load: (query, signal) => get("audit", query, signal),
  view(page, query, context) {
    const heading = el("h1", null, "Audit log");
    if (!page.enabled) return [heading, el("p", { class: "empty" }, prose("The audit log starts with the first admin. Add one with `pontoon operator add NAME --role admin`."))];
    const search = (event) => {
      event.preventDefault();
      context.refine({ search: event.currentTarget.elements.search.value, before: undefined });
    };
    return [
      heading,
      el("form", { class: "tools", role: "search", onsubmit: search },
        el("label", null, "Show", el("select", { value: query.class ?? "", onchange: (event) => context.refine({ class: event.currentTarget.value, before: undefined }) },
          CLASSES.map(([value, name]) => el("option", { value }, name)))),
        el("label", null, "Contains", el("input", { name: "search", type: "search", value: query.search ?? "", spellcheck: "false", autocapitalize: "off", placeholder: "operator, call or keyspace" })),
        el("button", { type: "submit" }, "Search")),
      table({
        title: "Audit records", hideTitle: true, rows: page.records, key: (row) => row.key,
        empty: page.older ? "No match so far. Older records have not been searched yet." : "No records.",
        columns: [
          { name: "Time (UTC)", of: (row) => el("span", { class: "used" }, timestamp(row.at)) },
          { name: "Event", wide: true, of: describe },
          { name: "From", of: (row) => el("small", { class: "used" }, row.from) },
          { name: "Outcome", wide: true, of: outcome },
        ],
      }),
      el("div", { class: "tools end" },
        query.before && el("button", { type: "button", onclick: () => context.refine({ before: undefined }) }, "Newest"),
        page.older && el("button", { type: "button", onclick: () => context.refine({ before: page.older }) }, "Older")),
    ];
  },
};
