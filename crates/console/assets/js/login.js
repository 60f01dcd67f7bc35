// The login forms for operators and for the etcd users of a keyspace.

import { Failure, get, post, setLogin, setUser } from "./api.js";
import { el } from "./dom.js";

let trouble = "";
let busy = false;

const isPrivate = () => window.isSecureContext || location.protocol === "https:";

/** The form for an operator's token. `ended` is set if the previous token was revoked or has expired. */
export function operatorForm({ ended, done, redraw }) {
  const submit = async (event) => {
    event.preventDefault();
    const field = event.currentTarget.elements.token;
    const token = field.value.trim();
    if (!token || busy) return;
    busy = true;
    setLogin(token);
    try {
      const session = await get("session");
      if (session.login !== "given") throw new Failure(401, "The store rejected this token. It may be revoked, or belong to another cluster.");
      trouble = "";
      field.value = "";
      done(session);
    } catch (error) {
      setLogin("");
      trouble = error.message;
      redraw();
      field.focus();
      field.select();
    } finally {
      busy = false;
    }
  };
  return el("form", { class: "login", onsubmit: submit, "data-key": "login" },
    el("h1", null, ended ? "Your login has ended" : "Log in"),
    el("p", null, ended
      ? "The token was revoked or has expired. Log in again to continue."
      : "This cluster requires an operator token."),
    el("label", null, "Token", el("input", {
      name: "token", type: "password", autocomplete: "off", spellcheck: "false", required: true, "aria-describedby": "login-help",
      "aria-invalid": trouble ? "true" : undefined,
    })),
    el("p", { id: "login-help", class: "help" }, "An admin creates one with ", el("code", null, "pontoon operator add"), ". The browser keeps it until this tab is closed."),
    !isPrivate() && el("p", { class: "warn" }, "This connection is not encrypted: the token can be intercepted. Use localhost, or a listener with TLS."),
    trouble && el("p", { class: "bad", role: "alert" }, trouble),
    el("button", { type: "submit", class: "main" }, "Log in"));
}

let userTrouble = "";

/** The form for an etcd user. A keyspace with authentication enabled requires one even from an admin. */
export function userForm({ keyspace, ended, done, redraw }) {
  const submit = async (event) => {
    event.preventDefault();
    const { name, password } = event.currentTarget.elements;
    try {
      const { token } = await post("login", { keyspace }, { name: name.value, password: password.value });
      setUser(keyspace, { name: name.value, token });
      userTrouble = "";
      done();
    } catch (error) {
      userTrouble = error.message;
      redraw();
      password.focus();
      password.select();
    }
  };
  return el("form", { class: "login inline", onsubmit: submit, "data-key": "user-login" },
    el("h2", null, ended ? "Your login to this keyspace has ended" : "This keyspace has users"),
    el("p", null, "Log in as one of them to see the keys that its roles allow."),
    el("label", null, "User", el("input", { name: "name", autocomplete: "off", spellcheck: "false", required: true })),
    el("label", null, "Password", el("input", { name: "password", type: "password", autocomplete: "off", required: true })),
    userTrouble && el("p", { class: "bad", role: "alert" }, userTrouble),
    el("button", { type: "submit", class: "main" }, "Log in as this user"));
}
