// The client certificates of a keyspace: the table, and the dialogs that issue and revoke one.

import { post } from "./api.js";
import { field, formDialog, resultDialog } from "./dialog.js";
import { el, said } from "./dom.js";
import { timestamp } from "./format.js";
import { facts, state, table } from "./parts.js";

/** Saves text as a file, without a request to the store. */
function download(name, text) {
  const href = URL.createObjectURL(new Blob([text], { type: "application/octet-stream" }));
  el("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** The Kubernetes Secret that `pontoon keyspace credentials --print secret` prints. */
function secret(keyspace, { endpoints, ca, certificate, key }) {
  const block = (name, pem) => [`  ${name}: |`, ...pem.trim().split("\n").map((line) => `    ${line}`)];
  return [
    "apiVersion: v1", "kind: Secret", "metadata:", `  name: ${keyspace}-etcd-client`, "type: kubernetes.io/tls", "stringData:",
    `  endpoints: ${endpoints.join(",")}`, ...block("ca.crt", ca), ...block("tls.crt", certificate), ...block("tls.key", key), "",
  ].join("\n");
}

function showCredentials(keyspace, issued) {
  const files = [["ca.pem", issued.ca], ["client.pem", issued.certificate], ["client.key", issued.key], ["secret.yaml", secret(keyspace, issued)]];
  resultDialog({
    title: ["Credentials of ", said(keyspace)],
    content: [
      el("p", { class: "warn" }, "Download the files now. The cluster keeps no copy of the private key."),
      facts([["Certificate", el("code", null, issued.id)], ["Expires (UTC)", timestamp(issued.ends_ms)]]),
      el("div", { class: "buttons" }, files.map(([name, text]) => el("button", { type: "button", onclick: () => download(name, text) }, name))),
      el("p", { class: "note" }, "secret.yaml holds the other three files as a Kubernetes Secret. To test them:"),
      el("pre", { class: "shell", tabindex: 0, "aria-label": "Command" },
        `etcdctl --endpoints ${issued.endpoints.join(",")} --cacert ca.pem --cert client.pem --key client.key endpoint health`),
    ],
  });
}

export function issueCredentials({ name, id, closed }, context) {
  formDialog({
    title: ["Issue credentials for ", said(name)], action: "Issue",
    content: [
      el("p", null, "The new client certificate gives access to this keyspace and to no other."),
      !closed && el("p", { class: "warn" }, "This keyspace is open, so other clients can use it too until you close it."),
      field("Common name", "common_name", { value: name, required: true, maxlength: 64, hint: "If the keyspace has users, the certificate logs in as the user of this name." }),
      field("Lifetime in days", "days", { type: "number", value: 365, min: 1, max: 3650, required: true }),
    ],
    async submit(values) {
      const issued = await post("keyspace/credentials", {}, { name, id, common_name: values.common_name.trim(), valid_days: Number(values.days) });
      showCredentials(name, issued);
      context.reload();
    },
  });
}

function revoke(name, certificate, context) {
  formDialog({
    title: ["Revoke a certificate of ", said(name)], action: "Revoke", danger: true, confirm: name,
    content: el("p", null, certificate.is_ca ? "Clients with a certificate from the CA " : "Clients with the certificate ", el("code", null, certificate.id),
      " (", said(certificate.common_name), ") are disconnected at once. This cannot be undone."),
    async submit({ confirm }) {
      await post("keyspace/revoke", {}, { name, certificate: certificate.id, confirm });
      context.say(`Revoked the certificate ${certificate.id}.`);
      context.reload();
    },
  });
}

function validity({ revoked, ends_ms: ends }) {
  if (revoked) return state("quiet", "revoked");
  return ends < Date.now() ? state("warning", "expired") : "valid";
}

export function certificateTable({ name, certificates }, context) {
  const revokeButton = (row) => (row.revoked ? "–" : el("button", { type: "button", class: "danger", onclick: () => revoke(name, row, context) }, "Revoke…"));
  return certificates.length > 0 && table({
    title: "Client certificates", hideTitle: true, rows: certificates.toSorted((a, b) => a.revoked - b.revoked || a.ends_ms - b.ends_ms), key: (row) => row.id, empty: "",
    columns: [
      { name: "Certificate", of: (row) => [el("code", null, row.id), row.is_ca && el("small", null, " CA")] },
      { name: "Common name", wide: true, of: (row) => said(row.common_name) },
      { name: "State", wide: true, of: validity },
      { name: "Expires (UTC)", wide: true, of: (row) => timestamp(row.ends_ms) },
      !context.session.read_only && { name: "Action", wide: true, number: true, of: revokeButton },
    ].filter(Boolean),
  });
}
