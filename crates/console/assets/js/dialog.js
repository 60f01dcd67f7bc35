// Modal forms. A dialog lives outside the page's content, so a refresh of the page does not disturb what the user types.

import { el, said } from "./dom.js";
import { prose, sentence } from "./parts.js";

function show(title, ...children) {
  closeDialog();
  const dialog = el("dialog", { "aria-labelledby": "dialog-title" }, el("h2", { id: "dialog-title" }, title), children);
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** Closes the open dialog, if there is one. */
export const closeDialog = () => document.querySelectorAll("dialog").forEach((dialog) => dialog.close());

/**
 * A labelled text input.
 * @param {unknown} label
 * @param {string} name
 * @param {{ hint?: string, [attribute: string]: unknown }} options
 */
export function field(label, name, { hint, ...attributes } = {}) {
  return el("label", null, label, el("input", { name, autocomplete: "off", spellcheck: "false", autocapitalize: "off", ...attributes }), hint && el("small", null, hint));
}

/** A labelled select. `options` are `[value, text]` pairs. */
export function choice(label, name, options, value = options[0][0]) {
  return el("label", null, label, el("select", { name, value }, options.map(([option, text]) => el("option", { value: option }, text))));
}

export const checkbox = (label, name, checked = false) => el("label", { class: "check" }, el("input", { type: "checkbox", name, checked }), label);

/**
 * Opens a form. `submit` receives the form's values and the dialog, which closes on success and shows the error otherwise. With `confirm`,
 * the submit button stays disabled until the user has typed that text. `busy` is the button's label during a slow `submit`; if the user
 * closes the dialog meanwhile, an error goes to `context.say`.
 * @param {{
 *   title: unknown, content: unknown, action: string, busy?: string, danger?: boolean, confirm?: string,
 *   context?: { say(text: string): void }, submit(values: any, dialog: HTMLDialogElement): Promise<void>,
 * }} options
 */
export function formDialog({ title, content, action, busy = action, danger = false, confirm, context, submit }) {
  const error = el("p", { class: "bad", role: "alert", hidden: true });
  const button = el("button", { type: "submit", class: danger ? "main danger" : "main", disabled: confirm !== undefined }, action);
  const cancel = el("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
  let isRunning = false;
  const update = () => {
    button.disabled = isRunning || (confirm !== undefined && form.elements.confirm.value.trim() !== confirm);
    button.textContent = isRunning ? busy : action;
    // Closing the dialog does not stop a request that was sent.
    cancel.textContent = isRunning ? "Close" : "Cancel";
  };
  const onsubmit = async (event) => {
    event.preventDefault();
    if (button.disabled) return;
    [isRunning, error.hidden] = [true, true];
    update();
    try {
      await submit(Object.fromEntries(new FormData(form)), dialog);
      dialog.close();
    } catch (failure) {
      const message = sentence(failure.message.replace(/^pontoon: /, ""));
      if (!dialog.open) context?.say(message);
      error.replaceChildren(...prose(message));
      [isRunning, error.hidden] = [false, false];
      update();
    }
  };
  const form = el("form", { onsubmit, oninput: update },
    content,
    confirm !== undefined && field(el("span", null, "Type ", el("b", null, said(confirm)), " to confirm"), "confirm"),
    error,
    el("div", { class: "buttons" }, button, cancel));
  const dialog = show(title, form);
}

/** Opens a dialog that shows a result. */
export function resultDialog({ title, content }) {
  const close = el("button", { type: "button", class: "main", onclick: () => dialog.close() }, "Done");
  const dialog = show(title, el("form", null, content, el("div", { class: "buttons" }, close)));
}

/** Quotes one argument for a POSIX shell. */
const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** Opens a form that builds a command line, for a task that must run on the user's machine. `words` maps the form's values to the arguments. */
export function commandDialog({ title, content, words }) {
  const output = el("pre", { class: "shell", tabindex: 0, "aria-label": "Command" });
  const update = () => {
    output.textContent = ["pontoon", ...words(Object.fromEntries(new FormData(form))).flat().filter(Boolean)].map(quoted).join(" ");
  };
  const form = el("form", { oninput: update, onsubmit: (event) => event.preventDefault() },
    content, output,
    el("p", { class: "note" }, "Run it in a terminal, with your usual ", el("code", null, "--endpoints"), ", TLS and token settings."),
    el("div", { class: "buttons" }, el("button", { type: "button", onclick: () => dialog.close() }, "Close")));
  update();
  const dialog = show(title, form);
}
