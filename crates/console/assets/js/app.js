// The frame around the pages: routing, polling, and the notices shown when a request fails.

import { get, hasLogin, setLogin } from "./api.js";
import { closeDialog } from "./dialog.js";
import { el, morph, said } from "./dom.js";
import { clock, span } from "./format.js";
import { operatorForm } from "./login.js";
import { audit } from "./pages/audit.js";
import { backups } from "./pages/backups.js";
import { keyHistory } from "./pages/history.js";
import { keys } from "./pages/keys.js";
import { events } from "./pages/events.js";
import { keyspace } from "./pages/keyspace.js";
import { keyspaces } from "./pages/keyspaces.js";
import { links } from "./pages/links.js";
import { moves } from "./pages/moves.js";
import { operators } from "./pages/operators.js";
import { overview } from "./pages/overview.js";
import { store } from "./pages/store.js";
import { usage } from "./pages/usage.js";

const PAGES = { "": overview, store, keyspaces, keyspace, keys, usage, history: keyHistory, moves, links, backups, events, audit, operators };
const MENU = [["", "Overview"], ["keyspaces", "Keyspaces"], ["events", "Events"], ["backups", "Backups"], ["moves", "Moves"], ["links", "Links"], ["audit", "Audit log"], ["operators", "Operators"]];
/** The only pages that an owner can open. */
const OWNERS = ["keyspaces", "keyspace", "keys", "usage", "history", "moves", "events"];
/** The menu entry of each page that is not in the menu. */
const ABOVE = { keyspace: "keyspaces", keys: "keyspaces", usage: "keyspaces", history: "keyspaces", store: "" };

const main = document.getElementById("main");
const notice = document.getElementById("notice");
const voice = document.getElementById("said");

let session = null;
let here = { path: null, query: {} };
let data = null;
/** The time at which `data` was loaded. */
let fresh = 0;
let failure = null;
let timer = 0;
let inFlight = null;
let ended = false;
let toastTimer = 0;

function currentRoute() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  return { path: Object.hasOwn(PAGES, path) ? path : null, query: Object.fromEntries(new URLSearchParams(query)) };
}

/** Changes the query without adding a history entry for each keystroke. */
function refine(query) {
  const given = Object.entries({ ...here.query, ...query }).filter(([, value]) => value !== "" && value !== undefined && value !== null);
  const text = new URLSearchParams(given);
  history.replaceState(null, "", `#/${here.path}${given.length ? `?${text}` : ""}`);
  here = currentRoute();
  load();
}

const context = {
  get session() { return session; },
  redraw: () => draw(),
  reload: () => load(),
  refine,
  say(words) {
    voice.textContent = words;
    clearTimeout(toastTimer);
    toastTimer = setTimeout(() => { voice.textContent = ""; }, 5000);
  },
};

/** Whether the menu offers a page. The store enforces the permissions. */
function isOffered(path) {
  if (session?.login === "needed") return false;
  if (session?.owner) return OWNERS.includes(path);
  return !(path === "operators" && session?.role && session.role !== "admin") && !(path === "audit" && session?.role === "viewer");
}

function frame() {
  const current = ABOVE[here.path] ?? here.path;
  morph(document.getElementById("nav"), MENU.filter(([path]) => isOffered(path)).map(([path, name]) => el("a", { href: `#/${path}`, "aria-current": path === current ? "page" : undefined }, name)));
  const dark = document.documentElement.dataset.theme ?? "";
  const [next, now] = { "": ["light", "system"], light: ["dark", "light"], dark: ["", "dark"] }[dark];
  morph(document.getElementById("who"), [
    session?.store && el("span", { class: "at" }, "store ", el("b", null, said(session.store.name))),
    session?.operator && el("span", { class: "at" }, el("b", null, said(session.operator)), session.operator !== session.role && ` (${session.role})`),
    el("button", { type: "button", class: "quiet", title: "Theme: system, light or dark", onclick: () => theme(next) }, "Theme: ", now),
    session?.login === "given" && !hasLogin() && el("button", { type: "button", class: "quiet", title: "Log in as another operator than that of your certificate", onclick: askForToken }, "Use a token"),
    hasLogin() && el("button", { type: "button", class: "quiet", onclick: () => { setLogin(""); [session, data, ended] = [null, null, false]; load(); } }, "Log out"),
  ].filter(Boolean));
}

function askForToken() {
  clearTimeout(timer);
  inFlight = null;
  session = { ...session, login: "needed" };
  draw();
}

function theme(name) {
  if (name) document.documentElement.dataset.theme = name;
  else delete document.documentElement.dataset.theme;
  try {
    localStorage.setItem("pontoon-theme", name);
  } catch {
    // Storage is disabled in this browser, so the theme lasts until the page is reloaded.
  }
  frame();
}

/** The notice above stale data. */
function stale() {
  if (!failure || !data) return [];
  const name = said(session?.store?.name ?? "The store");
  const last = `This data is from ${clock(new Date(fresh))}, ${span(Date.now() - fresh)} ago.`;
  return [el("div", { class: "stale" }, failure.status === 0
    ? [el("strong", null, name, " does not respond."), ` ${last} The console retries every few seconds. The other stores serve it too.`]
    : [el("strong", null, name, " returned an error: "), said(failure.message, { name: "span" }), `. ${last}`])];
}

function draw() {
  frame();
  const page = PAGES[here.path];
  let nodes;
  if (!page) nodes = [el("h1", null, "There is no such page"), el("p", null, el("a", { href: "#/" }, "To the overview"))];
  else if (ended || session?.login === "needed") {
    nodes = [operatorForm({ ended, redraw: draw, done: (loaded) => { session = loaded; ended = false; load(); } })];
  } else if (data) nodes = page.view(data, here.query, context);
  else if (failure) {
    nodes = [el("h1", null, failure.status === 404 ? "Not found" : failure.status === 403 ? "Access denied" : "Request failed"), el("p", { class: "empty" }, said(failure.message, { name: "span" })),
      el("button", { type: "button", onclick: () => load() }, "Retry")];
  } else nodes = [el("p", { class: "empty waiting" }, "Loading…")];
  morph(main, nodes.flat(Infinity).filter(Boolean));
  morph(notice, ended ? [] : stale());
  const name = typeof page?.title === "function" ? page.title(here.query) : page?.title;
  document.title = `${name ?? "Not found"} · Pontoon`;
}

async function load() {
  clearTimeout(timer);
  inFlight?.abort();
  const mine = new AbortController();
  inFlight = mine;
  const page = PAGES[here.path];
  const late = setTimeout(() => mine.abort(new Error("late")), 10_000);
  try {
    if (!session || session.login === "needed") session = await get("session", {}, mine.signal);
    if (session.login === "needed") {
      ended ||= hasLogin();
      setLogin("");
    } else if (session.owner && page && !OWNERS.includes(here.path)) {
      location.replace("#/keyspaces");
      return;
    } else if (page) {
      const loaded = await page.load(here.query, mine.signal, context);
      if (inFlight !== mine) return;
      data = loaded;
      [fresh, failure, ended] = [Date.now(), null, false];
    }
  } catch (error) {
    if (inFlight !== mine) return;
    if (error.status === 401) {
      ended = hasLogin();
      setLogin("");
      closeDialog();
      session = { ...session, login: "needed" };
      data = null;
    } else {
      if (error.status === undefined) console.error(error);
      failure = error;
      // Keep stale data after a server error, but not after a client error such as 403 or 404.
      if (error.status >= 400 && error.status < 500) data = null;
    }
  } finally {
    clearTimeout(late);
  }
  if (inFlight !== mine) return;
  draw();
  schedulePoll();
}

function schedulePoll() {
  clearTimeout(timer);
  const every = failure ? 3000 : PAGES[here.path]?.every;
  if (every && !document.hidden && session?.login !== "needed") timer = setTimeout(load, every);
}

function go() {
  const before = here.path;
  here = currentRoute();
  closeDialog();
  if (before !== here.path || !PAGES[here.path]?.steady) {
    [data, failure] = [null, null];
    PAGES[here.path]?.enter?.(here.query);
  }
  draw();
  load();
  if (before !== null && before !== here.path) {
    window.scrollTo(0, 0);
    main.focus({ preventScroll: true });
  }
}

try {
  const kept = localStorage.getItem("pontoon-theme");
  if (kept) document.documentElement.dataset.theme = kept;
} catch {
  // Storage is disabled in this browser, so the system's theme applies.
}
// The fragment holds the route, so the skip link must not navigate.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
// `pontoon console` passes its session secret in the fragment, which must not stay in the address bar or the history.
if (location.hash.startsWith("#login=")) {
  setLogin(location.hash.slice("#login=".length), localStorage);
  history.replaceState(null, "", location.pathname);
}
window.addEventListener("hashchange", go);
document.addEventListener("visibilitychange", () => (document.hidden ? clearTimeout(timer) : load()));
go();
