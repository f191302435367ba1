// Cloud drives: buckets that show a bucket of a remote store.

import { badge, button, command, edit, field, h } from "./dom.js";
import { counted, parseSize, size } from "./format.js";

/** @typedef {import("./app.js").Context} Context */

/** @param {string} value */
const cacheField = (value) => field("Cache size", "cache", { required: true, value });

/** @param {string} text */
function cacheSetting(text) {
  const bytes = parseSize(text);
  if (!bytes) throw new Error(`“${text}” is no size: write a number and a unit, such as 500 GiB.`);
  return { cache_size_bytes: bytes };
}

/** @param {Context} context */
export function createDrive(context) {
  const fields = [
    field("Name", "name", { required: true, autofocus: true }),
    field("Remote bucket", "remote", { required: true }, "REMOTE/BUCKET. Writes and deletes go back to it."),
    cacheField("10 GiB"),
    command("meridian bucket create NAME --remote REMOTE/BUCKET --cache-size 10GiB"),
  ];
  edit(context, "New cloud drive", fields, "Create", async ({ name, remote, cache }) =>
    context.api.admin("POST", "buckets", {}, { name, remote, drive: cacheSetting(cache) }),
  );
}

/** @param {any} drive */
export function driveState({ remote, cache_size_bytes: limit, usage }) {
  if (!usage) return remote;
  const waiting = `${counted(usage.unconfirmed_changes, "change")} unconfirmed, ${size(usage.unconfirmed_bytes)}`;
  return [
    `${remote} `,
    usage.unconfirmed_changes ? badge("warn", waiting) : badge("ok", "all written back"),
    h("small", {}, `${size(usage.cached_bytes)} of ${size(limit)} cached`),
  ];
}

/** @param {Context} context @param {any} bucket */
export function cacheButton(context, { name, drive }) {
  const fields = () => [
    cacheField(size(drive.cache_size_bytes)),
    command(`meridian bucket set ${name} --cache-size SIZE`),
  ];
  const send = async (/** @type {Record<string, string>} */ { cache }) =>
    context.api.admin("PUT", `buckets/${encodeURIComponent(name)}/drive`, {}, cacheSetting(cache));
  return button("Cache size", () => edit(context, "Cache", fields(), "Save", send), ".small");
}
