// Buckets and folders.

import { all, textOf } from "./api.js";
import { address } from "./app.js";
import { badge, command, field, form, h, meter, openDialog, table } from "./dom.js";
import { count, date, parseSize, size } from "./format.js";
import { chooseFiles, dropZone } from "./upload.js";

const PAGE = 100;

/**
 * The continuation tokens of the previous pages of the listing.
 * @type {string[]}
 */
let before = [];
/** Identifies the listing that the tokens in `before` belong to. */
let listed = "";
let showsDeleted = false;

/** @param {any} usage @param {any} quota */
export function usageOf(usage, quota) {
  if (!usage) return "unknown";
  const bytes = usage.bytes + usage.noncurrent_bytes + usage.upload_bytes;
  const notes = [
    usage.noncurrent_bytes > 0 && `${size(usage.noncurrent_bytes)} in old versions`,
    usage.counting && "still counting",
  ];
  const text = quota?.bytes ? meter(bytes, quota.bytes, `${size(bytes)} of ${size(quota.bytes)}`) : size(bytes);
  const extra = notes.filter(Boolean).join(", ");
  return [text, extra ? h("small", {}, extra) : null];
}

/**
 * Sets how much a bucket or user may store.
 * @param {import("./app.js").Context} context @param {string} path @param {any} quota
 */
export function editQuota(context, path, quota) {
  const fields = [
    field(
      "Bytes",
      "bytes",
      { value: quota?.bytes ? size(quota.bytes) : "", placeholder: "any number" },
      "For example 500 GiB",
    ),
    field(
      "Objects",
      "objects",
      { value: quota?.objects ?? "", placeholder: "any number", inputmode: "numeric", pattern: "[0-9]*" },
      "Old versions count too",
    ),
  ];
  openDialog("Quota", (close) =>
    form(fields, "Save", async ({ bytes, objects }) => {
      const limit = bytes.trim() ? parseSize(bytes) : null;
      if (bytes.trim() && !limit) throw new Error(`“${bytes}” is no size: write a number and a unit, such as 500 GiB.`);
      await context.api.admin("PUT", `${path}/quota`, {}, { bytes: limit, objects: objects ? Number(objects) : null });
      close();
      await context.refresh();
    }),
  );
}

/** @param {import("./app.js").Context} context */
function createBucket(context) {
  const name = field(
    "Name",
    "name",
    { required: true, minlength: 3, maxlength: 63, pattern: "[a-z0-9][a-z0-9.\\-]+[a-z0-9]", autofocus: true },
    "3 to 63 small letters, digits, dots and hyphens",
  );
  const versions = h(
    "label.check",
    {},
    h("input", { type: "checkbox", name: "versions", checked: true }),
    "Keep old versions of objects",
  );
  openDialog("New bucket", (close) =>
    form([name, versions], "Create", async (fields) => {
      await context.api.s3("PUT", fields.name);
      if (fields.versions) {
        const body = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        await context.api.s3("PUT", fields.name, "", { versioning: "" }, { body });
      }
      close();
      context.go("objects", fields.name);
    }),
  );
}

/** @param {import("./app.js").Context} context */
async function buckets(context) {
  const { api } = context;
  const create = h("button.primary", { type: "button", onclick: () => createBucket(context) }, "New bucket");
  const head = h("div.row.title", {}, h("h1", {}, "Buckets"), create);
  if (!api.isAdmin) {
    const { document } = await api.s3("GET", "");
    const found = all(document, "Buckets").flatMap((list) => all(list, "Bucket"));
    const rows = found.map((bucket) => [
      link(textOf(bucket, "Name")),
      date(Date.parse(textOf(bucket, "CreationDate"))),
    ]);
    return [head, table(["Name", "Created"], rows, "There is no bucket yet.")];
  }
  /** @type {any[]} */
  const rows = await api.get("buckets");
  return [
    head,
    table(
      ["Name", "Objects#", "Stored#", "Versions", "Writes", "Owner", ""],
      rows.map((bucket) => [
        link(bucket.name),
        bucket.usage ? count(bucket.usage.objects) : "unknown",
        usageOf(bucket.usage, bucket.quota),
        bucket.versioning === "enabled" ? "kept" : bucket.versioning,
        bucket.home ? `only in ${bucket.home}` : "everywhere",
        bucket.owner.length > 24 ? h("span", { title: bucket.owner }, `${bucket.owner.slice(0, 8)}…`) : bucket.owner,
        h(
          "button.small",
          {
            type: "button",
            onclick: () => editQuota(context, `buckets/${encodeURIComponent(bucket.name)}`, bucket.quota),
          },
          "Quota",
        ),
      ]),
      "There is no bucket yet.",
    ),
  ];
}

/** @param {string} bucket */
const link = (bucket) => h("a.strong", { href: address("objects", bucket) }, bucket);

/**
 * Shows the breadcrumb links from the list of buckets to a folder.
 * @param {string} bucket @param {string} prefix @param {string} [last]
 */
export function breadcrumbs(bucket, prefix, last) {
  const folders = prefix.split("/").filter((_, place, parts) => place < parts.length - 1);
  const links = folders.map((folder, place) =>
    h("a", { href: address("objects", bucket, folders.slice(0, place + 1).join("/") + "/") }, folder || "(empty name)"),
  );
  const rest = last ?? prefix.slice(prefix.lastIndexOf("/") + 1);
  const steps = [
    h("a", { href: address("objects") }, "Buckets"),
    h("a", { href: address("objects", bucket) }, bucket),
    ...links,
  ];
  return h("nav.crumbs", { "aria-label": "Folders" }, steps, rest ? h("span", {}, rest) : null);
}

/** @typedef {{key: string, size: number, at: number, isDeleted: boolean}} Listed */

/**
 * A page of a folder.
 * @param {import("./app.js").Context} context @param {string} bucket @param {string} prefix
 */
async function page(context, bucket, prefix) {
  const after = before[before.length - 1] ?? "";
  /** @type {Record<string, string>} */
  const query = { prefix, delimiter: "/", "max-keys": String(PAGE) };
  if (showsDeleted) {
    const [key, version] = after ? JSON.parse(after) : ["", ""];
    Object.assign(query, {
      versions: "",
      ...(key && { "key-marker": key }),
      ...(version && { "version-id-marker": version }),
    });
  } else Object.assign(query, { "list-type": "2", ...(after && { "continuation-token": after }) });
  const { document } = await context.api.s3("GET", bucket, "", query);
  const entry = (/** @type {import("./api.js").Element} */ element) => ({
    key: textOf(element, "Key"),
    size: Number(textOf(element, "Size")),
    at: Date.parse(textOf(element, "LastModified")),
    isDeleted: element.name === "DeleteMarker",
  });
  const isListed = (/** @type {import("./api.js").Element} */ element) =>
    showsDeleted
      ? textOf(element, "IsLatest") === "true" && element.name === "DeleteMarker"
      : element.name === "Contents";
  const isMore = textOf(document, "IsTruncated") === "true";
  const next = showsDeleted
    ? JSON.stringify([textOf(document, "NextKeyMarker"), textOf(document, "NextVersionIdMarker")])
    : textOf(document, "NextContinuationToken");
  return {
    folders: all(document, "CommonPrefixes").map((element) => textOf(element, "Prefix")),
    files: document.children
      .filter(isListed)
      .map(entry)
      .filter((file) => file.key !== prefix),
    next: isMore ? next : null,
  };
}

/** @param {import("./app.js").Context} context @param {string} bucket @param {string} prefix */
async function folder(context, bucket, prefix) {
  const place = JSON.stringify([bucket, prefix, showsDeleted]);
  if (place !== listed) [listed, before] = [place, []];
  const { folders, files, next } = await page(context, bucket, prefix);
  const inner = prefix.slice(0, prefix.lastIndexOf("/") + 1);
  const rows = [
    ...folders.map((path) => [
      h("a.folder", { href: address("objects", bucket, path) }, path.slice(inner.length)),
      "",
      "",
    ]),
    ...files.map((file) => [
      h("a.file", { href: address("object", bucket, file.key) }, file.key.slice(inner.length)),
      file.isDeleted ? badge("idle", "deleted") : size(file.size),
      date(file.at),
    ]),
  ];
  const turn = (/** @type {() => void} */ change) => () => (change(), context.refresh());
  const search = h(
    "form.search",
    {
      role: "search",
      onsubmit: (/** @type {SubmitEvent} */ event) => {
        event.preventDefault();
        const text = String(new FormData(/** @type {HTMLFormElement} */ (event.target)).get("start") ?? "");
        context.go("objects", bucket, inner + text);
      },
    },
    h("input", {
      name: "start",
      type: "search",
      placeholder: "Names that begin with …",
      "aria-label": "Names that begin with",
      value: prefix.slice(inner.length),
    }),
  );
  const empty = showsDeleted
    ? "Nothing is deleted on this page."
    : prefix
      ? "No name begins so."
      : "The bucket is empty. Drop files here to upload them.";
  return dropZone(
    context,
    bucket,
    inner,
    breadcrumbs(bucket, inner),
    h(
      "div.row.title",
      {},
      h("h1", {}, inner ? inner.split("/").at(-2) : bucket),
      h("button.primary", { type: "button", onclick: () => chooseFiles(context, bucket, inner) }, "Upload"),
      h(
        "button",
        { type: "button", "aria-pressed": String(showsDeleted), onclick: turn(() => (showsDeleted = !showsDeleted)) },
        "Deleted objects",
      ),
      context.api.isAdmin && h("button", { type: "button", onclick: () => conflicts(context, bucket) }, "Conflicts"),
      search,
    ),
    table(["Name", "Size#", "Changed#"], rows, empty),
    h(
      "div.row",
      {},
      before.length > 0 && h("button", { type: "button", onclick: turn(() => before.pop()) }, "Previous page"),
      next && h("button", { type: "button", onclick: turn(() => before.push(next)) }, "Next page"),
      !prefix &&
        !rows.length &&
        !before.length &&
        !showsDeleted &&
        h("button.danger", { type: "button", onclick: () => deleteBucket(context, bucket) }, "Delete the bucket"),
    ),
  );
}

/** @param {import("./app.js").Context} context @param {string} bucket */
function deleteBucket(context, bucket) {
  openDialog(`Delete ${bucket}?`, (close) => [
    h("p", {}, "It must be empty, also of old versions, in every datacenter."),
    form(
      [],
      "Delete the bucket",
      async () => {
        await context.api.s3("DELETE", bucket);
        close();
        context.go("objects");
      },
      "danger",
    ),
  ]);
}

/** @param {import("./app.js").Context} context @param {any} conflict */
function restoreLost(context, { bucket, key, restore_id: id, loser }) {
  openDialog("Restore the write that lost?", () => [
    h("p", {}, `${key} gets the content that was written in ${loser.datacenter}. Its present content is replaced.`),
    form([], "Restore", async () => {
      await context.api.admin("POST", "replication/restore", {}, { bucket, key, id });
      document.querySelectorAll("dialog").forEach((dialog) => dialog.close()); // the list of conflicts too
      await context.refresh();
    }),
  ]);
}

/**
 * Writes that lost against concurrent ones.
 * @param {import("./app.js").Context} context @param {string} bucket
 */
async function conflicts(context, bucket) {
  const page = await context.api.get("replication/conflicts", { bucket, limit: "100" });
  const written = (/** @type {any} */ side) => `${side.datacenter}, ${date(side.at_ms)}`;
  const rows = page.conflicts.map((/** @type {any} */ conflict) => [
    conflict.key ? h("a", { href: address("object", bucket, conflict.key) }, conflict.key) : "the bucket",
    [conflict.lost, conflict.lost_size ? `, ${size(conflict.lost_size)}` : "", h("small", {}, written(conflict.loser))],
    written(conflict.winner),
    conflict.restore_id
      ? h("button.small", { type: "button", onclick: () => restoreLost(context, conflict) }, "Restore")
      : "",
  ]);
  openDialog(`Conflicts in ${bucket}`, () => [
    h(
      "p.note",
      {},
      "Two datacenters wrote the same object at the same time. All of them show the later write. " +
        "The other one can be restored for a week, unless the object is deleted. " +
        "Buckets with versions keep both.",
    ),
    page.not_asked?.length
      ? h("p", {}, badge("warn", `Those of ${page.not_asked.join(", ")} are missing: it can't be reached.`))
      : null,
    table(["Object", "Lost", "Won", ""], rows, "No write has lost."),
    page.next
      ? [
          h("p.note", {}, "These are the oldest. The rest:"),
          command(`meridian replication conflicts --bucket ${bucket}`),
        ]
      : null,
  ]);
}

/** @type {import("./app.js").Page} */
export const objects = {
  title: "Objects",
  interval: 0,
  async show(context) {
    const [bucket, prefix = ""] = context.path;
    return bucket ? folder(context, bucket, prefix) : buckets(context);
  },
};
