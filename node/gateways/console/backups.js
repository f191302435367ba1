// Backups of buckets in remote stores: their table, and the buttons in the settings of a bucket.

import { badge, button, checkbox, edit, field, h, openDialog, table } from "./dom.js";
import { counted, size, span } from "./format.js";

/** @typedef {import("./app.js").Context} Context */

/** @param {string} bucket */
const pathOf = (bucket) => `buckets/${bucket}/backups`;

/** @param {Context} context @param {any} backup */
async function showKeys(context, { bucket }) {
  const all = h("p", {}, "For the whole list, run ", h("code", {}, `meridian backup keys ${bucket}`));
  const row = (/** @type {any} */ it) => [it.key, it.state, it.reason];
  const found = await context.api.get(`${pathOf(bucket)}/keys`).then(
    (page) => table(["Key", "State", "Reason"], page.keys.map(row), "There is no such key."),
    (error) => h("p", {}, error.message),
  );
  openDialog(`Keys of ${bucket}`, () => [found, all]);
}

/** @param {Context} context @param {any[]} backups */
export function backupTable(context, backups) {
  const remove = (/** @type {any} */ { bucket, to }) => {
    const send = () => context.api.admin("DELETE", pathOf(bucket), { to });
    edit(context, `End the backup to ${to}?`, [h("p", {}, "The remote keeps its objects.")], "End it", send, "danger");
  };
  const acknowledge = (/** @type {any} */ { bucket }) => {
    const send = () => context.api.admin("POST", `${pathOf(bucket)}/seen`);
    edit(context, "Clear the list of missed keys?", [], "Clear it", send);
  };
  const rows = backups.map((it) => [
    h("strong", {}, it.prefix ? `${it.bucket}/${it.prefix}` : it.bucket),
    it.deletes ? `${it.to}, with deletes` : it.to,
    it.datacenter,
    [badge(it.problem ? "warn" : "ok", it.state), it.problem && h("div.note", {}, it.problem)],
    it.lag_ms === null ? "unknown" : span(it.lag_ms),
    it.state === "unknown" ? "unknown" : `${counted(it.backlog_keys, "key")}, ${size(it.backlog_bytes)}`,
    [
      it.failed + it.skipped + it.escaped + it.missed > 0 &&
        button(`${it.failed} failed, ${it.skipped} skipped`, () => showKeys(context, it), ".small"),
      it.missed > 0 && button(`Acknowledge ${it.missed} missed`, () => acknowledge(it), ".small"),
      button("End", () => remove(it), ".small"),
    ],
  ]);
  return table(["Bucket", "To", "Run by", "State", "Lag", "Backlog", ""], rows, "There is no backup.");
}

/** @param {Context} context @param {string} bucket */
export async function bucketBackups(context, bucket) {
  const { backups: any, allowed } = await context.api.get(pathOf(bucket));
  const all = any.length ? (await context.api.get("replication/status")).backups : [];
  const backups = all.filter((/** @type {any} */ it) => it.bucket === bucket);
  const fields = () => [
    field("Destination", "to", { required: true }, "REMOTE, or REMOTE/BUCKET/PREFIX. Objects arrive unencrypted."),
    checkbox("Also delete objects there", "deletes"),
  ];
  const add = (/** @type {Record<string, string>} */ { to, deletes }) =>
    context.api.admin("POST", pathOf(bucket), {}, { to, deletes: Boolean(deletes) });
  const verify = () => context.api.admin("POST", `${pathOf(bucket)}/verify`);
  const restore = async (/** @type {Record<string, string>} */ { from }) => {
    let [after, found] = [null, 0];
    do {
      const page = await context.api.admin("POST", `${pathOf(bucket)}/restore`, {}, { from, after });
      if (page.failures.length) throw new Error(page.failures[0]);
      [after, found] = [page.next, found + page.restored + page.existing];
    } while (after);
    if (!found) throw new Error(`${from} has no backup.`);
  };
  const source = () => [field("From", "from", { required: true }, "As the destination. Existing keys stay as they are.")];
  return [
    backupTable(context, backups),
    allowed.length > 0 && h("p.note", {}, `The owner may replicate to ${allowed.join(", ")}.`),
    button("New backup", () => edit(context, "New backup", fields(), "Begin", add)),
    button("Copy back", () => edit(context, "Copy a backup into this bucket", source(), "Copy", restore)),
    backups.length > 0 && button("Verify", () => edit(context, "Compare every key?", [], "Compare", verify)),
  ];
}
