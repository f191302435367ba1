// The remote stores, on the page Cluster.

import { badge, button, command, edit, field, form, h, openDialog, section, table } from "./dom.js";

/** @typedef {import("./app.js").Context} Context */

/** @param {Context} context @param {any} [old] */
function editRemote(context, old) {
  const fixed = (/** @type {string} */ name) => ({ value: old?.[name], readonly: Boolean(old) });
  const secret = { type: "password", autocomplete: "new-password", required: !old };
  const fields = [
    field("Name", "name", { required: true, ...fixed("name") }),
    field("Location", "location", { required: true, ...fixed("location") }, "The s3, gs or az URL of a bucket."),
    field("Address", "url", { type: "url", ...fixed("url") }, "Default: that of AWS, Google or Azure."),
    field("Region", "region", { value: old?.region }),
    field("Storage class", "storage_class", { value: old?.storage_class }, "Such as STANDARD_IA."),
    field("Access key", "access_key", { value: old?.access_key }, "For Azure, the storage account."),
    field("Secret key", "secret_key", secret, "For Google, the JSON key of a service account."),
    command(`meridian remote ${old ? `set ${old.name}` : "add NAME LOCATION"} --access-key KEY --secret-file FILE`),
  ];
  edit(context, "Remote store", fields, "Check and save", ({ secret_key, ...values }) =>
    context.api.admin("POST", old ? "remotes/set" : "remotes", {}, { ...values, secret_key: secret_key || null }),
  );
}

/** @param {Context} context @param {string} name */
function checkRemote(context, name) {
  const result = h("p", { role: "status" }, "A test object is written, read, listed and deleted.");
  const send = async () => {
    result.textContent = "";
    const times = await context.api.admin("POST", "remotes/check", {}, { name });
    result.textContent = `It works: write ${times.write_ms} ms, read ${times.read_ms} ms.`;
  };
  openDialog(`Check ${name}`, () => form([result, command(`meridian remote check ${name}`)], "Check", send));
}

/** @param {Context} context @param {string} name */
function removeRemote(context, name) {
  const fields = [h("p", {}, "The objects in it stay."), command(`meridian remote remove ${name}`)];
  const send = () => context.api.admin("POST", "remotes/remove", {}, { name });
  edit(context, `Remove ${name}?`, fields, "Remove", send, "danger");
}

/** @param {Context} context @param {any[]} remotes */
export function remoteSection(context, remotes) {
  const rows = remotes.map((it) => [
    h("strong", {}, it.name),
    [it.location, h("small", {}, it.url)],
    badge(it.state === "active" ? "idle" : "warn", it.state),
    it.used_by.join(", ") || "–",
    h(
      "div.row",
      {},
      button("Check", () => checkRemote(context, it.name), ".small"),
      button("Change", () => editRemote(context, it), ".small"),
      button("Remove", () => removeRemote(context, it.name), ".small"),
    ),
  ]);
  return section(
    "Remote stores",
    null,
    table(["Name", "Location", "State", "Used by", ""], rows, "No remote store is registered."),
    button("New remote", () => editRemote(context)),
  );
}
