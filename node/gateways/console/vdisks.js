// Virtual disks and their snapshots. Requests name a disk by its id, so that an open dialog never reaches a later disk
// of the same name.

import { RequestError } from "./api.js";
import { address } from "./app.js";
import { line } from "./bucket.js";
import { badge, button, checkbox, command, confirmation, edit, field, h, section, table } from "./dom.js";
import { clock, date, parseSize, size } from "./format.js";
import { isDeleted } from "./past.js";
import { encode } from "./sign.js";

/** @typedef {import("./app.js").Context} Context */

const BLOCK_SIZE = 4096;
/** The pause before a request is repeated whose work is not complete, in milliseconds. */
const REPEAT_PAUSE = 300;

/** @param {string} bucket The bucket of a disk has its id as its name. */
export const isOfDisk = (bucket) => /^d--[0-7][0-9a-v]{9}(~|$)/.test(bucket);

/** @param {string} bucket Of a disk. */
export const diskLink = (bucket) =>
  isDeleted(bucket)
    ? h("a.strong", { href: address("vdisks") }, `Deleted virtual disk ${bucket.split("~")[0]}`)
    : h("a.strong", { href: address("vdisks", bucket) }, `Virtual disk ${bucket}`);

/** @param {string} id */
const pathOf = (id) => `vdisks/${encode(id)}`;

/** @param {Context} context @param {string} id @param {string} action @param {unknown} body */
const post = ({ api }, id, action, body) => api.admin("POST", `${pathOf(id)}/${action}`, {}, body);

/** @param {string} label */
const nameField = (label) => field(label, "name", { required: true, autofocus: true });

const sizeField = () => field("Size", "size", { required: true }, "For example 20 GiB");

/** @param {string} text @returns {number} Bytes, rounded up to whole blocks. */
function bytesOf(text) {
  const bytes = parseSize(text);
  if (!bytes) throw new RequestError(400, `${text} is not a size.`, "Write a number and a unit, such as 20 GiB.");
  return Math.ceil(bytes / BLOCK_SIZE) * BLOCK_SIZE;
}

/**
 * Repeats `step` until it returns true, or until the dialog with `progress` is closed.
 * @param {HTMLElement} progress @param {() => Promise<boolean>} step
 */
async function complete(progress, step) {
  progress.textContent = "Working … If you close this dialog, press the same button later to continue.";
  try {
    while (progress.isConnected && !(await step())) await new Promise((done) => setTimeout(done, REPEAT_PAUSE));
  } finally {
    progress.textContent = "";
  }
}

/** @param {Context} context */
function create(context) {
  const fields = [
    nameField("Name"),
    sizeField(),
    field("Storage class", "class"),
    field("Replica code", "replica_code", { pattern: "[0-9]{3}" }),
    field("Failover datacenters", "failover", {}, "Separated by commas. Each gets all bytes of the disk"),
    checkbox("Each write waits for the other datacenters", "remote_ack"),
    checkbox("Thick: reserve quota for the whole disk", "thick"),
    checkbox("Compress", "compressed"),
    checkbox("Encrypt", "encrypted"),
    field("KMS key", "kms_key"),
    command("meridian vdisk create NAME --size SIZE"),
  ];
  edit(context, "New virtual disk", fields, "Create", (values) => {
    const disk = {
      name: values.name,
      size: bytesOf(values.size),
      class: values.class || null,
      replica_code: values.replica_code || null,
      failover: values.failover.split(/[\s,]+/).filter(Boolean),
      remote_ack: Boolean(values.remote_ack),
      thick: Boolean(values.thick),
      compressed: Boolean(values.compressed),
      encrypted: Boolean(values.encrypted || values.kms_key),
      kms_key: values.kms_key || null,
    };
    return context.api.admin("POST", "vdisks", {}, disk);
  });
}

/** @param {Context} context @param {any} disk */
function resize(context, { id, name }) {
  const note = h("p", {}, "A disk can only grow. Then grow the file system on it.");
  const fields = [note, sizeField(), command(`meridian vdisk resize ${name} --size SIZE`)];
  edit(context, `Resize ${name}`, fields, "Resize", ({ size }) => post(context, id, "resize", { size: bytesOf(size) }));
}

/** @param {Context} context @param {any} disk */
function detach(context, { id, name, host, generation }) {
  const note = h("p", {}, `All further writes of ${host} fail, as if its cable were pulled. Stop the guest first.`);
  const fields = [note, command(`meridian vdisk detach ${name}`)];
  const send = async () => {
    const now = (await post(context, id, "detach", { host, generation })).host;
    if (now) throw new RequestError(409, `The disk was attached to ${now} meanwhile.`, "It stays attached.");
  };
  edit(context, `Detach ${name}?`, fields, "Detach", send, "danger");
}

/** @param {Context} context @param {any} disk @param {string} [snapshot] */
function clone(context, { id, name }, snapshot) {
  const text = `meridian vdisk clone ${name} NAME${snapshot ? ` --snapshot ${snapshot}` : ""}`;
  edit(context, `Clone ${snapshot ?? name}`, [nameField("Name of the new disk"), command(text)], "Clone", ({ name }) =>
    post(context, id, "clone", { name, snapshot }).then((made) => context.go("vdisks", made.id)),
  );
}

/** @param {Context} context @param {any} disk */
function failOver(context, { id, name, datacenter }) {
  const fields = [
    h("p", {}, "This makes a new disk in the datacenter of this console, from the writes that have arrived here."),
    h("p.warning", {}, `The old disk does not change. Stop its guest in ${datacenter}, because it can go on writing.`),
    nameField("Name of the new disk"),
    command(`meridian vdisk failover ${name} NAME --datacenter DATACENTER`),
  ];
  edit(context, `Fail over ${name}`, fields, "Fail over", async ({ name }) => {
    const made = await post(context, id, "failover", { name });
    if (made.unreadable) throw new Error(`The new disk is missing bytes, such as ${made.unreadable}`);
    context.go("vdisks", made.disk.id, `${made.recovery_point_unix_ms}`);
  });
}

/** @param {Context} context @param {any} disk */
function move(context, { id, name }) {
  const fields = [
    field("Datacenter", "datacenter", { required: true }, "It can attach the disk as soon as it has all writes"),
    command(`meridian vdisk move ${name} --to DATACENTER`),
  ];
  edit(context, `Move ${name}`, fields, "Move", ({ datacenter }) => post(context, id, "move", { datacenter }));
}

/** @param {Context} context @param {any} disk */
function remove(context, { id, name }) {
  const [note, progress] = [h("p", {}, "Its snapshots and clones stay."), h("p", { role: "status" })];
  const fields = [note, confirmation(name), command(`meridian vdisk delete ${name}`), progress];
  const step = async () => {
    await context.api.admin("DELETE", pathOf(id));
    const isGone = !(await context.api.getIfThere(pathOf(id)));
    if (isGone) context.go("vdisks");
    return isGone;
  };
  edit(context, `Delete ${name}?`, fields, "Delete", () => complete(progress, step), "danger");
}

/** @param {Context} context @param {any} disk */
function createSnapshot(context, { id, name }) {
  const fields = [nameField("Name"), command(`meridian vdisk snapshot create ${name} NAME`)];
  edit(context, "New snapshot", fields, "Create", ({ name }) => post(context, id, "snapshots", { name }));
}

/** @param {Context} context @param {any} disk @param {string} snapshot */
function restore(context, { id, name }, snapshot) {
  const note = h("p", {}, `This undoes all writes since ${snapshot}. To keep them, clone the snapshot instead.`);
  const progress = h("p", { role: "status" });
  const fields = [note, confirmation(name), command(`meridian vdisk restore ${name} --to ${snapshot}`), progress];
  const step = async () => {
    const { generation } = await context.api.admin("GET", pathOf(id));
    return (await post(context, id, "restore", { snapshot, if_generation: generation })).state !== "restoring";
  };
  edit(context, `Restore ${name}?`, fields, "Restore", () => complete(progress, step), "danger");
}

/** @param {Context} context @param {any} disk @param {string} snapshot */
function removeSnapshot(context, { id, name }, snapshot) {
  const note = h("p", {}, "What only this snapshot keeps is deleted for good.");
  const fields = [note, command(`meridian vdisk snapshot delete ${name} ${snapshot}`)];
  const send = () => context.api.admin("DELETE", `${pathOf(id)}/snapshots/${encode(snapshot)}`);
  edit(context, `Delete ${snapshot}?`, fields, "Delete", send, "danger");
}

/** @param {Context} context @param {any[]} snapshots @param {any} [live] Their disk, unless it is deleted. */
function snapshotTable(context, snapshots, live) {
  const rows = snapshots.map((it) => {
    const disk = live ?? { id: it.disk, name: it.disk };
    const actions = [
      !it.unusable && button("Clone", () => clone(context, disk, it.name), ".small"),
      !it.unusable &&
        ["detached", "restoring"].includes(disk.state) &&
        button("Restore", () => restore(context, disk, it.name), ".small"),
      button("Delete", () => removeSnapshot(context, disk, it.name), ".small"),
    ];
    const title = [h("strong", {}, it.name), !live && h("small", {}, it.disk)];
    const bytes = it.unusable ? h("span", { title: it.unusable }, "unusable") : size(it.size);
    return [title, date(it.created_unix_ms), bytes, h("div.row", {}, actions)];
  });
  return table(["Name", "Taken", "Size#", ""], rows, "There is no snapshot.");
}

/** @param {any} disk */
const stateOf = ({ state }) => badge(state === "attached" ? "ok" : state === "detached" ? "idle" : "busy", state);

/** @param {{failover: any[]}} disk */
const recoveryPoints = ({ failover }) =>
  failover.length
    ? failover.map(({ datacenter, unix_ms: at }) =>
        h("div", {}, `${datacenter}: `, at ? clock(at) : badge("warn", "unknown")),
      )
    : "none";

/** @param {Context} context */
async function allDisks(context) {
  /** @type {any[][]} */
  const [disks, snapshots] = await Promise.all([context.api.get("vdisks"), context.api.get("vdisk-snapshots")]);
  const ids = new Set(disks.map((it) => it.id));
  const left = snapshots.filter((it) => !ids.has(it.disk));
  const rows = disks.map((it) => [
    h("a.strong", { href: address("vdisks", it.id) }, it.name),
    stateOf(it),
    it.datacenter,
    it.host ?? "–",
    size(it.size),
    size(it.used),
    recoveryPoints(it),
  ]);
  const add = button("New virtual disk", () => create(context), ".primary");
  return [
    h("div.row.title", {}, h("h1", {}, "Virtual disks"), add),
    table(["Name", "State", "Datacenter", "Host", "Size#", "Stored#", "Recovery points"], rows, "There is none yet."),
    left.length > 0 && section("Snapshots of deleted disks", null, snapshotTable(context, left)),
  ];
}

/** @param {Context} context Its path has the disk and, after a failover, the recovery point. */
async function oneDisk(context) {
  const [path, recovered] = [pathOf(context.path[0]), Number(context.path[1])];
  const [disk, snapshots] = await Promise.all([context.api.get(path), context.api.get(`${path}/snapshots`)]);
  /** @param {string} text @param {typeof resize} open */
  const offer = (text, open, kind = ".small") => button(text, () => open(context, disk), kind);
  const [isAttached, isDetached] = [disk.state === "attached", disk.state === "detached"];
  const settings = [
    disk.thick ? "thick" : "thin",
    disk.compressed && "compressed",
    disk.encrypted && (disk.kms_key ? `encrypted with ${disk.kms_key}` : "encrypted"),
    disk.class && `class ${disk.class}`,
    disk.replica_code && `replica code ${disk.replica_code}`,
    disk.remote_ack && "writes wait for the other datacenters",
  ];
  const actions = [
    offer("New snapshot", createSnapshot, ".primary"),
    offer("Clone the present", clone, ""),
    !isAttached && offer("Delete the disk", remove, ""),
  ];
  const meaning = h("small", {}, "A failover keeps every write that was acknowledged before this time.");
  return [
    h("div.row.title", {}, h("h1", {}, disk.name), actions),
    recovered > 0 && h("p.warning", {}, `Writes to the old disk after ${clock(recovered)} may be missing.`),
    h(
      "div.settings",
      {},
      line("State", [stateOf(disk), disk.host && ` to ${disk.host}`], isAttached && offer("Detach", detach)),
      line("Size", `${size(disk.size)}; ${size(disk.used)} stored`, offer("Resize", resize)),
      line("Belongs to", disk.datacenter, isDetached && offer("Move", move)),
      line("Recovery points", [recoveryPoints(disk), meaning], offer("Fail over", failOver)),
      line("Settings", settings.filter(Boolean).join(", ")),
      disk.source && line("Cloned from", disk.source),
    ),
    isDetached && section("Attach it", "On its host:", command(`meridian vdisk attach ${disk.name} --device auto`)),
    section("Snapshots", isAttached && "Detach the disk to restore one.", snapshotTable(context, snapshots, disk)),
  ];
}

/** @type {import("./app.js").Page} */
export const vdisks = {
  title: "Virtual disks",
  interval: 5000,
  show: (context) => (context.path[0] ? oneDisk(context) : allDisks(context)),
};
