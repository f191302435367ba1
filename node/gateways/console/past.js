// One moment of a bucket's history: browsing, forking and restoring it.

import { address } from "./app.js";
import { badge, button, checkbox, confirmation, edit, failure, field, form, h, openDialog, table } from "./dom.js";
import { clock, count, counted, date, size, span } from "./format.js";
import { encode } from "./sign.js";

/** @typedef {import("./app.js").Context} Context */
/**
 * A snapshot or a time, as the node takes it and as the user reads it.
 * @typedef {{id: string, text: string}} Moment
 */

const AT = "--at-";
const BUCKET_NAME_MAX = 63;
/** How many pages of differences the preview of a restore counts, and how many keys it lists. */
const [PREVIEW_PAGES_MAX, PREVIEW_KEYS_MAX] = [10, 100];
const INCOMPLETE = "Accept a moment that omits writes of a datacenter that was behind or lost";

/** @param {string} bucket @param {string} rest */
export const pathOf = (bucket, rest) => `buckets/${encode(bucket)}/${rest}`;

/** @param {string} bucket The node calls a deleted bucket `NAME~ID`. */
export const isDeleted = (bucket) => bucket.includes("~");

/** @param {number} at Unix time in milliseconds. @returns {Moment} */
export function atTime(at) {
  const id = new Date(at).toISOString().replace(/\.000|[-:.]/g, "");
  return { id: id.toLowerCase(), text: clock(at) };
}

/**
 * The name under which S3 shows a moment, or null if there is none.
 * @param {string} bucket @param {Moment} moment
 */
export function pastName(bucket, moment) {
  const name = bucket + AT + moment.id;
  return isDeleted(bucket) || name.length > BUCKET_NAME_MAX ? null : name;
}

/**
 * The notice above a page that shows the past, or null if `name` is an ordinary bucket.
 * @param {Context} context @param {string} name @param {string} [folder] The folder that can be restored from here.
 */
export async function pastNotice(context, name, folder) {
  const place = name.lastIndexOf(AT);
  if (place < 0) return null;
  const head = await context.api.s3("HEAD", name).catch(() => null); // The page's own request shows the error.
  const at = Number(head?.headers.get("x-meridian-moment-ms"));
  if (head && !at) return null; // The own name of a fork can have this form too.
  const [bucket, id] = [name.slice(0, place), name.slice(place + AT.length)];
  const moment = { id, text: !at ? id : /^\d{8}t/.test(id) ? clock(at) : `${id} (${clock(at)})` };
  return h(
    "div.warning.row.title",
    {},
    h("strong.note", {}, `This is ${bucket} at ${moment.text}. It is read-only.`),
    folder !== undefined &&
      button(`Restore this ${folder ? "folder" : "moment"}`, () => restore(context, bucket, moment, folder)),
    button("Fork", () => fork(context, bucket, moment)),
    h("a.button", { href: address("history", bucket) }, "History"),
  );
}

/** @param {Context} context @param {string} bucket @param {Moment} moment @param {string} [kind] */
export function momentActions(context, bucket, moment, kind) {
  const name = pastName(bucket, moment);
  return [
    name && button("Browse", () => context.go("objects", name), kind ?? ".primary"),
    !isDeleted(bucket) && button("Restore", () => restore(context, bucket, moment, ""), kind),
    button("Fork", () => fork(context, bucket, moment), kind),
  ];
}

/** @param {Context} context @param {string} bucket @param {Moment | null} moment Null: the present. */
export function fork(context, bucket, moment) {
  const fields = [
    h("p.note", {}, "A fork is a private, writable copy. It is made at once, and copies no bytes."),
    field("Name of the new bucket", "name", { required: true, autofocus: true, maxlength: BUCKET_NAME_MAX }),
    checkbox(INCOMPLETE, "incomplete"),
  ];
  openDialog(`Fork ${bucket}${moment ? ` at ${moment.text}` : ""}`, () =>
    form(fields, "Create", async ({ name, incomplete }) => {
      const request = { name, at: moment?.id, allow_incomplete: Boolean(incomplete) };
      context.go("objects", (await context.api.admin("POST", pathOf(bucket, "fork"), {}, request)).name);
    }),
  );
}

/**
 * What a restore would change now.
 * @param {Context} context @param {string} bucket @param {Moment} moment @param {string} prefix
 */
async function preview({ api }, bucket, moment, prefix) {
  const [counts, rows] = [{ revert: 0, undelete: 0, delete: 0 }, /** @type {string[][]} */ ([])];
  const shown = (/** @type {any} */ it) => (it ? `${size(it.size_bytes)}, ${date(it.modified_unix_ms)}` : "–");
  /** @type {any} */
  let page = null;
  for (let pages = 0; pages < PREVIEW_PAGES_MAX && (!page || page.next); pages++) {
    page = await api.get(pathOf(bucket, "diff"), { from: moment.id, prefix, ...(page && { after: page.next }) });
    for (const { key, from, to } of page.keys) {
      const action = !from ? "delete" : to ? "revert" : "undelete";
      counts[action]++;
      if (rows.length < PREVIEW_KEYS_MAX) rows.push([key, action, shown(to), shown(from)]);
    }
  }
  const parts = Object.entries(counts).map(([action, number]) => `${count(number)} to ${action}`);
  const isCut = page.next || counts.revert + counts.undelete + counts.delete > rows.length;
  return [
    h("p.strong", {}, `${page.next ? "Among the first keys" : "Objects"}: ${parts.join(", ")}.`),
    rows.length > 0 && h("div.excerpt", { tabindex: 0 }, table(["Key", "Action", "Now", "Then"], rows, "")),
    isCut && h("p", {}, "For all keys, run ", h("code", {}, `meridian bucket diff ${bucket} --from ${moment.id}`)),
    page.is_incomplete && checkbox(INCOMPLETE, "incomplete"),
  ];
}

/** @param {Context} context @param {string} bucket @param {Moment} moment @param {string} prefix */
async function restore(context, bucket, moment, prefix) {
  const content = h("div", {}, h("p.empty", {}, "Comparing …"));
  openDialog(`Restore ${bucket}${prefix && `/${prefix}`} to ${moment.text}?`, () => content);
  const send = async (/** @type {Record<string, string>} */ { incomplete, snapshot }) => {
    const request = { to: moment.id, prefix, allow_incomplete: Boolean(incomplete), no_snapshot: !snapshot };
    await context.api.admin("POST", pathOf(bucket, "restore"), {}, request);
    document.querySelectorAll("dialog").forEach((dialog) => dialog.close()); // that of the moment too
    scrollTo(0, 0);
    if (location.hash === address("history", bucket)) await context.refresh();
    else context.go("history", bucket);
  };
  const fields = [checkbox("Take a snapshot first, so that it can be undone", "snapshot", true), confirmation(bucket)];
  const asked = preview(context, bucket, moment, prefix).then((it) => form([it, fields], "Restore", send, "danger"));
  content.replaceChildren(await asked.catch(failure));
}

/** @param {any} report Of a restore, or null. */
export const isRunning = (report) => ["counting", "writing", "ending"].includes(report?.state);

/**
 * The progress or the result of the last restore.
 * @param {Context} context @param {any} history @param {any} report
 */
export function restoreState(context, { bucket, holds }, report) {
  const { to, prefix, state, undo, total, restored, deleted, kept, failed } = report;
  /** @type {Record<string, [import("./dom.js").Severity, string]>} */
  const ends = {
    done: [report.omits_writes || kept ? "warn" : "ok", "is done"],
    failed: ["bad", "has failed"],
    cancelled: ["warn", "was stopped"],
  };
  const [severity, text] = ends[state] ?? ["busy", "is running"];
  const [path, isOpen] = [pathOf(bucket, "restore"), isRunning(report) || state === "failed"];
  const stop = () => {
    const note = h("p", {}, "The keys that it has restored stay.");
    edit(context, "Stop the restore?", note, "Stop", () => context.api.admin("DELETE", path), "danger");
  };
  const retry = () =>
    edit(context, "Retry the failed keys?", [], "Retry", () => context.api.admin("POST", path, {}, { to, prefix }));
  const figures = [
    `Begun ${date(report.started_unix_ms)}: ${count(restored)} restored and ${count(deleted)} deleted`,
    ` of ${counted(total, "key")}${state === "counting" ? " found so far" : ""}, ${size(report.copied_bytes)} copied`,
    report.left_ms === null ? "." : `, about ${span(report.left_ms)} left.`,
  ];
  /** @param {number} number @param {string} what @param {string[]} examples */
  const keys = (number, what, examples) => {
    const lines = examples.map((it) => h("small", {}, it));
    return number > 0 && h("details", {}, h("summary", {}, `${counted(number, "key")} ${what}`), lines);
  };
  const failures = report.failures.map((/** @type {any} */ it) => `${it.key}: ${it.reason}`);
  const progress = state === "counting" ? {} : { max: total || 1, value: restored + deleted + kept + failed };
  const hasUndo = holds.some((/** @type {any} */ it) => it.kind === "snapshot" && it.name === undo);
  return h(
    `div.headline.${severity}`,
    { role: "status" },
    h("h2", {}, badge(severity, `The restore ${prefix && `of ${prefix} `}to ${to} ${text}`)),
    h("p", {}, figures),
    isRunning(report) && h("progress", { "aria-label": "Restored keys", "data-key": state, ...progress }),
    report.problem && h("p", {}, report.problem),
    report.omits_writes && h("p", {}, "A datacenter was behind. Restore again when its writes have arrived."),
    keys(kept, "changed meanwhile, and left alone", report.kept_keys),
    keys(failed, "could not be restored", failures),
    h(
      "div.row",
      {},
      state === "failed" && button("Retry", retry),
      isOpen && button("Stop", stop),
      !isOpen && hasUndo && button("Undo", () => restore(context, bucket, { id: undo, text: undo }, prefix)),
    ),
  );
}
