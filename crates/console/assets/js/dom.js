// Builds DOM nodes, and patches a page to match a new rendering. Strings always become text nodes; nothing here parses markup.

const SVG = "http://www.w3.org/2000/svg";

/** Handlers are properties, so that `morph` can carry them over. */
const HANDLERS = [
  "onclick", "oninput", "onchange", "onsubmit", "onkeydown", "onpointermove", "onpointerleave", "onfocus", "onblur", "ontoggle",
];

function build(node, given, children) {
  for (const [name, value] of Object.entries(given ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (name === "value") continue;
    if (name.startsWith("on") || name === "checked") node[name] = value;
    else if (name === "width%") node.style.width = `${value}%`;
    else node.setAttribute(name, value === true ? "" : String(value));
  }
  node.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false));
  // A select's value must be set after its options exist.
  if (given?.value !== undefined) [node.value, node.isGiven] = [given.value, true];
  return node;
}

/** Creates an HTML element with attributes, handlers and children. Strings become text nodes. */
export const el = (name, given, ...children) => build(document.createElement(name), given, children);

/** Like `el`, for an SVG element. */
export const svg = (name, given, ...children) => build(document.createElementNS(SVG, name), given, children);

/** Invisible and reordering characters: controls, bidirectional marks, joiners, unusual spaces and tags. */
const UNSEEN =
  /[\u0000-\u001f\u007f-\u00a0\u00ad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2000-\u200f\u2028-\u202f\u205f-\u206f\u3000\u3164\ufe00-\ufe0f\ufeff\uffa0\ufff0-\uffff]|[\ud800-\udbff](?![\udc00-\udfff])|(?<![\ud800-\udbff])[\udc00-\udfff]|\udb40[\udc00-\udfff]/g;

const SHORT = { "\n": "\\n", "\r": "\\r", "\t": "\\t", "\0": "\\0" };

function sign(character) {
  const code = `U+${character.codePointAt(0).toString(16).toUpperCase().padStart(4, "0")}`;
  return el("span", { class: "unseen", title: code }, SHORT[character] ?? code);
}

/**
 * Renders untrusted text, isolated from the surrounding text direction, with a visible marker for each invisible character.
 * @param {string} text
 * @param {{ lines?: boolean, name?: string, [attribute: string]: unknown }} options `lines` keeps newlines and tabs; `name` is the element.
 */
export function said(text, { lines = false, name = "bdi", ...given } = {}) {
  const parts = [];
  let end = 0;
  for (const found of text.matchAll(UNSEEN)) {
    if (lines && (found[0] === "\n" || found[0] === "\t")) continue;
    parts.push(text.slice(end, found.index), sign(found[0]));
    end = found.index + found[0].length;
  }
  parts.push(text.slice(end));
  return el(name, given, parts.filter((part) => part !== ""));
}

function sameKind(old, fresh) {
  return old.nodeType === fresh.nodeType && old.nodeName === fresh.nodeName && old.id === fresh.id
    && old.dataset?.key === fresh.dataset?.key;
}

function update(old, fresh) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    // A details element that the user opened stays open.
    if (!fresh.hasAttribute(name) && !(name === "open" && old.nodeName === "DETAILS")) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) === value) continue;
    // The content security policy forbids the `style` attribute, but allows the `style` property.
    if (name === "style") old.style.cssText = value;
    else old.setAttribute(name, value);
  }
  for (const name of HANDLERS) if (old[name] !== fresh[name]) old[name] = fresh[name];
  // Do not overwrite the focused input, or an input whose value the page does not set.
  if (fresh.isGiven && old !== document.activeElement && old.value !== fresh.value) old.value = fresh.value;
  if ("checked" in fresh) old.checked = fresh.checked;
  morph(old, [...fresh.childNodes]);
}

/** Patches the children of `parent` to match `fresh`. It reuses matching nodes, which preserves focus, selection and scrolling. */
export function morph(parent, fresh) {
  const old = [...parent.childNodes];
  fresh.forEach((node, at) => {
    if (at >= old.length) parent.append(node);
    else if (sameKind(old[at], node)) update(old[at], node);
    else old[at].replaceWith(node);
  });
  old.slice(fresh.length).forEach((node) => node.remove());
}
