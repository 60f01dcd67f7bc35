// Requests to the store that served this page. Each carries a login. An operator's token is kept for this tab only. The secret of
// `pontoon console` is shared by all tabs, because its link works once and it is worthless when that command ends.

const STORAGE_KEY = "pontoon-login";

let login = sessionStorage.getItem(STORAGE_KEY) ?? localStorage.getItem(STORAGE_KEY) ?? "";
/** The login of an etcd user for each keyspace. A reload of the page discards them. */
const users = new Map();

export const hasLogin = () => login !== "";

export function setLogin(token, storage = sessionStorage) {
  login = token;
  sessionStorage.removeItem(STORAGE_KEY);
  localStorage.removeItem(STORAGE_KEY);
  if (token) storage.setItem(STORAGE_KEY, token);
  else users.clear();
}

export const setUser = (keyspace, user) => (user ? users.set(keyspace, user) : users.delete(keyspace));
export const userOf = (keyspace) => users.get(keyspace)?.name;

/** A failed request. `status` is the HTTP status, or 0 if the store did not respond. */
export class Failure extends Error {
  constructor(status, message, kind) {
    super(message);
    Object.assign(this, { status, kind });
  }
}

async function request(path, query, options) {
  const given = Object.entries(query ?? {}).filter(([, value]) => value !== undefined && value !== null && value !== "");
  const url = `api/${path}${given.length ? `?${new URLSearchParams(given)}` : ""}`;
  const headers = { "x-pontoon-console": "1", ...options.headers };
  if (login) headers.authorization = `Bearer ${login}`;
  const user = users.get(query?.keyspace);
  if (user) headers["x-pontoon-user"] = user.token;
  let response;
  let body;
  try {
    // By the Fetch standard, `omit` would also withhold the client certificate. The console sets no cookies.
    response = await fetch(url, { ...options, headers, cache: "no-store", credentials: "same-origin", redirect: "error" });
    body = await response.json();
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new Failure(response?.status ?? 0, response ? `the store responded with status ${response.status} and no message` : "The store that served this page does not respond. Open the page at another store.");
  }
  if (!response.ok) throw new Failure(response.status, body.error ?? response.statusText, body.kind);
  return body;
}

export const get = (path, query, signal) => request(path, query, { signal });

export const post = (path, query, body) =>
  request(path, query, { method: "POST", body: JSON.stringify(body), headers: { "content-type": "application/json" } });

const encoder = new TextEncoder();

export function toBase64(data) {
  const all = typeof data === "string" ? encoder.encode(data) : data;
  let binary = "";
  for (let at = 0; at < all.length; at += 0x8000) binary += String.fromCharCode(...all.subarray(at, at + 0x8000));
  return btoa(binary);
}

export const fromBase64 = (text) => Uint8Array.from(atob(text), (character) => character.charCodeAt(0));

/** Decodes UTF-8; returns `null` if the bytes are not valid. */
export function asText(data) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(data);
  } catch {
    return null;
  }
}
