// Buckets and folders.

import { all, textOf } from "./api.js";
import { address } from "./app.js";
import { Settings, isPublic } from "./bucket.js";
import { badge, button, command, edit, field, form, h, meter, openDialog, table } from "./dom.js";
import { createDrive } from "./drive.js";
import { count, counted, date, parseSize, size } from "./format.js";
import { pastNotice } from "./past.js";
import { chooseFiles, dropZone } from "./upload.js";
import { isOfDisk } from "./vdisks.js";

const PAGE = 100;

/**
 * The continuation tokens of the previous pages of the listing.
 * @type {string[]}
 */
let before = [];
/** Identifies the listing that the tokens in `before` belong to. */
let listed = "";
let showsDeleted = false;
/**
 * The keys and folders that are marked in this listing.
 * @type {Set<string>}
 */
const selected = new Set();
/** The buckets that were opened by name in this tab. */
const OPENED = "meridian-buckets";

/** @param {any} usage @param {any} quota */
export function usageOf(usage, quota) {
  if (!usage) return "unknown";
  const bytes = usage.bytes + usage.noncurrent_bytes + usage.upload_bytes;
  const notes = [
    usage.noncurrent_bytes > 0 && `${size(usage.noncurrent_bytes)} in old versions`,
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
  const drive = api.isAdmin && button("New cloud drive", () => createDrive(context));
  const head = h("div.row.title", {}, h("h1", {}, "Buckets"), h("div.row", {}, drive, create));
  if (!api.isAdmin) {
    const listing = await api.s3("GET", "").catch(nullIfDenied);
    const found = listing ? all(listing.document, "Buckets").flatMap((list) => all(list, "Bucket")) : [];
    const created = new Map(found.map((it) => [textOf(it, "Name"), date(Date.parse(textOf(it, "CreationDate")))]));
    /** @type {string[]} */
    const opened = JSON.parse(sessionStorage.getItem(OPENED) ?? "[]");
    const rows = [...new Set([...created.keys(), ...opened])].map((name) => [link(name), created.get(name) ?? "–"]);
    const open = form(field("Bucket, or bucket/folder/", "place", { required: true }), "Open", async ({ place }) => {
      const [name, ...folders] = place.trim().split("/");
      await api.s3("GET", name, "", { "list-type": "2", prefix: folders.join("/"), delimiter: "/" });
      sessionStorage.setItem(OPENED, JSON.stringify([...new Set([...opened, name])]));
      context.go("objects", name, folders.join("/"));
    });
    return [
      head,
      table(["Name", "Created"], rows, listing ? "There is no bucket yet." : "Your policies allow no list of buckets."),
      h("div.narrow", {}, open),
    ];
  }
  /** @type {any[]} */
  const rows = (await api.get("buckets")).filter((/** @type {any} */ it) => !isOfDisk(it.name));
  // Only a policy or an ACL can make a bucket public.
  const open = rows.filter((it) => ["policy", "acl"].some((name) => it.configurations.includes(name)));
  await Promise.all(open.map(async (it) => (it.public = await isPublic(new Settings(context, it.name)))));
  return [
    head,
    table(
      ["Name", "Objects#", "Stored#", "Versions", "Writes", "Owner", ""],
      rows.map((bucket) => [
        [
          link(bucket.name),
          bucket.public ? [" ", badge("warn", "public")] : null,
          bucket.fork?.inherits && h("small", {}, `Also has the objects that it inherits from ${bucket.fork.parent}`),
        ],
        bucket.usage ? count(bucket.usage.objects) : "unknown",
        usageOf(bucket.usage, bucket.quota),
        bucket.versioning === "enabled" ? "kept" : bucket.versioning,
        bucket.home ? `only in ${bucket.home}` : "everywhere",
        bucket.owner_name ?? h("span", { title: bucket.owner }, "a deleted user"),
        h("a", { href: address("bucket", bucket.name), "aria-label": `Settings of ${bucket.name}` }, "Settings"),
      ]),
      "There is no bucket yet.",
    ),
  ];
}

/** @param {any} error */
function nullIfDenied(error) {
  if (error.code === "AccessDenied") return null;
  throw error;
}

/**
 * Deletes everything whose key begins with `prefix`.
 * @param {import("./app.js").Context} context @param {string} bucket @param {string} prefix
 * @param {boolean} withVersions @param {HTMLElement} progress Closing its dialog stops the work.
 */
export async function deleteBelow({ api }, bucket, prefix, withVersions, progress) {
  for (let deleted = 0; ;) {
    if (!progress.isConnected) throw new Error("Stopped.");
    const { document } = await api.s3("GET", bucket, "", {
      prefix,
      [withVersions ? "versions" : "list-type"]: withVersions ? "" : "2",
    });
    const found = document.children.filter(({ name }) => ["Contents", "Version", "DeleteMarker"].includes(name));
    if (!found.length) return;
    const objects = found.map((it) => ({ key: textOf(it, "Key"), version: textOf(it, "VersionId") || undefined }));
    await api.deleteAll(bucket, objects);
    progress.textContent = `${count((deleted += objects.length))} are deleted${prefix ? ` in ${prefix}` : ""} …`;
  }
}

/** @param {import("./app.js").Context} context @param {string} bucket @param {string[]} folders Those of the page. */
function deleteSelected(context, bucket, folders) {
  const [inner, files] = [true, false].map((is) => [...selected].filter((key) => folders.includes(key) === is));
  const progress = h("p", { role: "status" });
  const what = [files.length && counted(files.length, "object"), inner.length && counted(inner.length, "folder")];
  const note = h("p", {}, "A folder is deleted with all that it contains. Only versions or history can restore it.");
  const send = async () => {
    if (files.length)
      await context.api.deleteAll(
        bucket,
        files.map((key) => ({ key })),
      );
    for (const prefix of inner) await deleteBelow(context, bucket, prefix, false, progress);
    selected.clear();
  };
  edit(context, `Delete ${what.filter(Boolean).join(" and ")}?`, [note, progress], "Delete", send, "danger");
}

/** @param {import("./app.js").Context} context @param {string} bucket @param {string} parent */
function createFolder(context, bucket, parent) {
  const name = field("Name", "name", { required: true, autofocus: true, pattern: "(?!\\.\\.?$)[^\\/]+" });
  edit(context, "New folder", name, "Create", ({ name }) => context.api.s3("PUT", bucket, `${parent}${name}/`));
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
  if (place !== listed) [listed, before] = [place, (selected.clear(), [])];
  const { folders, files, next } = await page(context, bucket, prefix);
  const inner = prefix.slice(0, prefix.lastIndexOf("/") + 1);
  const past = await pastNotice(context, bucket, inner);
  const keys = showsDeleted || past ? [] : [...folders, ...files.map((file) => file.key)];
  [...selected].filter((key) => !keys.includes(key)).forEach((key) => selected.delete(key));
  /** @param {string} label @param {string[]} marked */
  const box = (label, marked) => {
    const checked = marked.every((key) => selected.has(key));
    const onchange = () => {
      const isOn = !marked.every((key) => selected.has(key));
      marked.forEach((key) => (isOn ? selected.add(key) : selected.delete(key)));
      context.refresh();
    };
    return (
      keys.length > 0 && h("input", { type: "checkbox", "aria-label": label, "data-key": marked[0], checked, onchange })
    );
  };
  const rows = [
    ...folders.map((path) => [
      [
        box(`Select ${path}`, [path]),
        h("a.folder", { href: address("objects", bucket, path) }, path.slice(inner.length)),
      ],
      "",
      "",
    ]),
    ...files.map((file) => [
      [
        box(`Select ${file.key}`, [file.key]),
        h("a.file", { href: address("object", bucket, file.key) }, file.key.slice(inner.length)),
      ],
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
    : prefix !== inner
      ? "No name begins so."
      : `The ${prefix ? "folder" : "bucket"} ${past ? "was empty." : "is empty. Drop files here to upload them."}`;
  const content = [
    past,
    breadcrumbs(bucket, inner),
    h(
      "div.row.title",
      {},
      h("h1", {}, inner ? inner.split("/").at(-2) : bucket),
      !past && button("Upload", () => chooseFiles(context, bucket, inner), ".primary"),
      !past && button("New folder", () => createFolder(context, bucket, inner)),
      h(
        "button",
        { type: "button", "aria-pressed": String(showsDeleted), onclick: turn(() => (showsDeleted = !showsDeleted)) },
        "Deleted objects",
      ),
      !past && [
        context.api.isAdmin && button("Conflicts", () => conflicts(context, bucket)),
        h("a.button", { href: address("history", bucket) }, "History"),
        h("a.button", { href: address("bucket", bucket) }, "Settings"),
      ],
      search,
    ),
    keys.length > 0 &&
      h(
        "div.row.selection",
        {},
        h(
          "label.check",
          {},
          box("Select all", keys),
          selected.size ? `${count(selected.size)} selected` : "Select all",
        ),
        selected.size > 0 && button("Delete selected", () => deleteSelected(context, bucket, folders), ".danger.small"),
      ),
    table(["Name", "Size#", "Changed#"], rows, empty),
    h(
      "div.row",
      {},
      before.length > 0 && h("button", { type: "button", onclick: turn(() => before.pop()) }, "Previous page"),
      next && h("button", { type: "button", onclick: turn(() => before.push(next)) }, "Next page"),
    ),
  ];
  return past ? content : dropZone(context, bucket, inner, content);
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
        "Buckets with versions keep both. A late write has taken effect, but its bucket had a new home by then.",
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
