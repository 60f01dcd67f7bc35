// The keys of a keyspace: folders, one value, and its history. Editing is off until the user enables it.

import { asText, fromBase64, get, post, setUser, toBase64, userOf } from "../api.js";
import { field, formDialog } from "../dialog.js";
import { el, said } from "../dom.js";
import { bytes, count, plural } from "../format.js";
import { kubernetesObject } from "../kubernetes.js";
import { userForm } from "../login.js";
import { facts, heading, link } from "../parts.js";

const LIMIT = 100;
/** The bytes of a value that are shown until the user asks for all. */
const SHOWN_MAX = 64 << 10;

/** Renders a key as text if it is valid UTF-8, and in hex otherwise. */
export function keyText(data) {
  const text = asText(data);
  return text === null ? el("span", { class: "hex", title: "not UTF-8, so shown in hex" }, hexadecimal(data)) : text === "" ? el("em", null, "(empty)") : said(text);
}

const hexadecimal = (data) => Array.from(data, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

/** A hex dump: the offset, 16 bytes in hex, and the same bytes as ASCII. */
function dump(data) {
  const lines = [];
  for (let at = 0; at < data.length; at += 16) {
    const some = data.subarray(at, at + 16);
    const text = Array.from(some, (byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${hexadecimal(some).padEnd(47)}  ${text}`);
  }
  return lines.join("\n");
}

/** Pretty-prints JSON; returns `null` if the text is not JSON. */
function json(text) {
  if (text === null || !/^\s*[[{"]/.test(text)) return null;
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  // Only whitespace changes. `JSON.stringify` would round integers above 2^53.
  let out = "";
  let depth = 0;
  const line = () => `\n${"  ".repeat(depth)}`;
  for (const [part] of text.matchAll(/"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+/g)) {
    if (part === "{" || part === "[") out += part + ((depth += 1), line());
    else if (part === "}" || part === "]") out = ((depth -= 1), /[{[]\s*$/.test(out) ? out.trimEnd() : out + line()) + part;
    else out += part === "," ? part + line() : part === ":" ? ": " : part;
  }
  return out;
}

let form = "";
let whole = false;
let editing = false;
let draft = null;
let trouble = "";
let sure = false;

const FORMS = [["text", "Text"], ["json", "JSON"], ["hex", "Hex"]];

function forget() {
  [whole, draft, trouble, sure] = [false, null, "", false];
}

/** @param {ReturnType<typeof kubernetesObject>} object */
function kubernetesFacts({ encrypted, kind, apiVersion, name, namespace }) {
  if (encrypted) return el("p", { class: "note" }, "A Kubernetes object, encrypted at rest by the API server.");
  return facts([["Kubernetes kind", said(kind), " ", el("small", null, said(apiVersion))], name && ["Name", said(name)], namespace && ["Namespace", said(namespace)]]);
}

function shown(value, context) {
  const data = fromBase64(value);
  const some = whole ? data : data.subarray(0, SHOWN_MAX);
  // The truncation may have split a character of up to four bytes.
  const text = asText(some) ?? (some.length < data.length ? asText(some.subarray(0, some.length - 1)) ?? asText(some.subarray(0, some.length - 2)) ?? asText(some.subarray(0, some.length - 3)) : null);
  const pretty = data.length === some.length ? json(text) : null;
  const can = { text: text !== null, json: pretty !== null, hex: true };
  const object = kubernetesObject(data);
  const now = can[form] ? form : can.json ? "json" : can.text && !object ? "text" : "hex";
  const body = now === "hex" ? el("pre", { tabindex: 0, class: "dump" }, dump(some)) : said(now === "json" ? pretty : text, { lines: true, name: "pre", tabindex: 0, dir: "auto" });
  return [
    object && kubernetesFacts(object),
    el("div", { class: "forms", role: "group", "aria-label": "Show the value as" }, FORMS.map(([name, title]) =>
      el("button", { type: "button", disabled: !can[name], "aria-pressed": name === now ? "true" : "false", onclick: () => { form = name; context.redraw(); } }, title))),
    data.length ? body : el("p", { class: "empty" }, "The value is empty."),
    some.length < data.length && el("p", { class: "note" }, `The first ${bytes(some.length)} of ${bytes(data.length)}. `, el("button", { type: "button", onclick: () => { whole = true; context.redraw(); } }, "Show all")),
  ];
}

function editor(found, query, context) {
  if (!editing || query.revision) return null;
  const value = fromBase64(found.value);
  // A text area would rewrite the line ends of a protobuf message that happens to be valid UTF-8.
  const text = kubernetesObject(value) ? null : asText(value);
  const change = async (path, body, words) => {
    try {
      await post(path, { keyspace: query.keyspace }, { key: query.key, mod_revision: found.mod_revision, ...body });
      forget();
      context.say(words);
      context.reload();
    } catch (error) {
      trouble = error.message;
      context.redraw();
    }
  };
  return el("form", { class: "editor", onsubmit: (event) => { event.preventDefault(); change("put", { value: toBase64(event.currentTarget.elements.value.value) }, "Written."); } },
    text === null
      ? el("p", { class: "note" }, "Binary values cannot be edited here.")
      : [el("label", null, "New value", el("textarea", { name: "value", rows: 8, spellcheck: "false", value: draft ?? text, oninput: (event) => { draft = event.currentTarget.value; } })),
        el("button", { type: "submit", class: "main" }, "Write")],
    el("button", { type: "button", class: "danger", onclick: () => { if (sure) change("delete", {}, "Deleted."); else { sure = true; context.redraw(); } } }, sure ? "Yes, delete this key" : "Delete…"),
    sure && el("button", { type: "button", onclick: () => { sure = false; context.redraw(); } }, "Keep it"),
    trouble && el("p", { class: "bad", role: "alert" }, said(trouble, { name: "span" })));
}

function past(found, query) {
  if (!found.history.length) return null;
  return el("section", { "data-key": "history" },
    el("h3", null, "History"),
    el("ol", { class: "history" }, found.history.map((version) =>
      el("li", { "data-key": version.revision },
        link("keys", { ...query, revision: version.revision }, `revision ${count(version.revision)}`),
        el("small", null, ` version ${count(version.version)}`, String(version.revision) === query.revision && ", shown")))),
    found.end && el("p", { class: "note" }, found.end));
}

function detail(found, query, context) {
  if (!query.key) return el("p", { class: "empty" }, "Choose a key to see its value.");
  // The last response may be for the previously selected key.
  if (found.asked !== `${query.key} ${query.revision ?? ""}`) return el("p", { class: "empty waiting" }, "Loading…");
  const name = keyText(fromBase64(query.key));
  const close = el("p", { class: "path narrow" }, link("keys", { ...query, key: undefined, revision: undefined }, "Back to the keys"));
  if (!found.found) {
    return [close, el("h2", { class: "key" }, name), el("p", { class: "empty" }, query.revision ? "It did not exist at that revision." : "It does not exist, or no longer."), past(found, query)];
  }
  const kv = found.found;
  return [
    close,
    el("h2", { class: "key" }, name),
    el("p", null, link("history", { keyspace: query.keyspace, key: query.key }, "Versions and authors")),
    query.revision && el("p", { class: "warn" }, `As it was at revision ${count(Number(query.revision))}. `, link("keys", { ...query, revision: undefined }, "Show it as it is now")),
    el("p", { class: "note" }, `${bytes(kv.size)}, version ${count(kv.version)}, written at revision ${count(kv.mod_revision)}, created at ${count(kv.create_revision)}${kv.lease !== "0" ? `, on lease ${kv.lease}` : ""}`),
    shown(kv.value, context),
    editor(kv, query, context),
    past(found, query),
  ];
}

function addKey(query, context) {
  formDialog({
    title: "Add a key", action: "Add",
    content: [field("Key", "key", { value: query.prefix ?? "", required: true }), el("label", null, "Value", el("textarea", { name: "value", rows: 6, spellcheck: "false" }))],
    async submit({ key, value }) {
      await post("put", { keyspace: query.keyspace }, { key: toBase64(key), mod_revision: 0, value: toBase64(value) });
      forget();
      context.say("Added the key.");
      context.refine({ key: toBase64(key), revision: undefined });
    },
  });
}

/** Links to the folders above the current prefix. */
function breadcrumbs({ keyspace, prefix }) {
  const parts = prefix.match(/^\/?[^/]*\/|[^/]*\/|[^/]+$/g);
  return el("nav", { class: "crumbs", "aria-label": "Folders" }, link("keys", { keyspace }, "All keys"),
    parts.map((part, at) => (at === parts.length - 1 ? said(part) : link("keys", { keyspace, prefix: parts.slice(0, at + 1).join("") }, said(part)))));
}

function entry(row, query) {
  const name = fromBase64(row.key);
  // Inside a folder, names are relative to it.
  const folder = query.flat ? "" : (query.prefix ?? "").replace(/[^/]*$/, "");
  const start = new TextEncoder().encode(folder).length;
  const label = keyText(start < name.length ? name.subarray(start) : name);
  if (row.folder) {
    const anchor = link("keys", { keyspace: query.keyspace, prefix: asText(name) }, label, row.count !== null && el("small", null, count(row.count)));
    anchor.className = "folder";
    return el("li", { "data-key": `${row.key}/` }, anchor);
  }
  const href = `#/keys?${new URLSearchParams(Object.entries({ ...query, key: row.key, revision: "" }).filter(([, value]) => value))}`;
  return el("li", { "data-key": row.key }, el("a", { href, "aria-current": row.key === query.key ? "true" : undefined, onclick: forget }, label));
}

export const keys = {
  title: ({ keyspace }) => `Keys of ${keyspace ?? ""}`,
  every: 0,
  steady: true,
  async load({ keyspace, prefix, from, flat, key, revision }, signal) {
    const list = await get("keys", { keyspace, prefix: prefix ? toBase64(prefix) : undefined, from, folders: flat ? undefined : 1, limit: LIMIT }, signal);
    if (!key || list.login) return { list };
    return { list, asked: `${key} ${revision ?? ""}`, ...(await get("key", { keyspace, key, revision }, signal)) };
  },
  view(found, query, context) {
    const { list } = found;
    const title = [el("p", { class: "path" }, link("keyspaces", {}, "Keyspaces"), " / ", link("keyspace", { name: query.keyspace }, said(query.keyspace ?? ""))),
      heading("Keys", !list.login && el("button", { type: "button", onclick: () => addKey(query, context) }, "Add a key…"))];
    if (list.login) {
      const ended = userOf(query.keyspace) !== undefined;
      return [title, userForm({ keyspace: query.keyspace, ended, redraw: context.redraw, done: context.reload })];
    }
    const user = userOf(query.keyspace);
    const search = (event) => {
      event.preventDefault();
      forget();
      context.refine({ prefix: event.currentTarget.elements.prefix.value, from: undefined, key: undefined, revision: undefined });
    };
    return [
      title,
      el("form", { class: "tools", role: "search", onsubmit: search },
        el("label", null, "Prefix", el("input", { name: "prefix", type: "search", value: query.prefix ?? "", spellcheck: "false", autocapitalize: "off", placeholder: "any key" })),
        el("button", { type: "submit" }, "Find"),
        el("label", { class: "check" }, el("input", { type: "checkbox", checked: !query.flat, onchange: (event) => context.refine({ flat: event.currentTarget.checked ? undefined : 1, from: undefined }) }), "Folders"),
        el("label", { class: "check" }, el("input", { type: "checkbox", checked: editing, onchange: (event) => { editing = event.currentTarget.checked; sure = false; context.redraw(); } }), "Allow changes"),
        user !== undefined && el("span", { class: "note" }, "as ", said(user), " ", el("button", { type: "button", class: "quiet", onclick: () => { setUser(query.keyspace); context.reload(); } }, "Log out"))),
      list.maybe_old && el("p", { class: "warn" }, "The keyspace has no quorum. This is one replica's data, which may be stale."),
      el("div", { class: `browser ${query.key ? "chosen" : ""}` },
        el("div", { class: "list" },
          query.prefix && breadcrumbs(query),
          list.keys.length
            ? el("ul", { "aria-label": "Keys" }, list.keys.map((row) => entry(row, query)))
            : el("p", { class: "empty" }, query.prefix || query.from ? "No key has this prefix." : "This keyspace has no keys yet."),
          el("div", { class: "tools end" },
            el("span", { class: "note" }, `${plural(list.count, "key")}${query.prefix ? " with this prefix" : ""}${query.from ? " from here on" : ""}`),
            query.from && el("button", { type: "button", onclick: () => context.refine({ from: undefined }) }, "First page"),
            list.more && el("button", { type: "button", onclick: () => context.refine({ from: list.next }) }, "Next page"))),
        el("div", { class: "detail" }, detail(found, query, context))),
    ];
  },
};
