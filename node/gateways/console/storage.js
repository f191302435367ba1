// The data disks and the storage classes, with the forms that change them.

import { badge, command, field, form, h, openDialog, table } from "./dom.js";
import { count, counted, size } from "./format.js";

/** @typedef {import("./app.js").Context} Context */

/** @param {Record<string, string>} fields */
const filled = (fields) => Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== ""));

/** @param {Context} context @param {() => void} close @param {string} method @param {string} path @param {any} body */
async function send(context, close, method, path, body) {
  await context.api.admin(method, path, {}, body);
  close();
  context.refresh();
}

const USE = ["Use again", "undrain", "drain --undo", "New volumes are placed on it again."];
/**
 * For each state of a disk: the button, the action, the command and its effect.
 * @type {Record<string, string[][]>}
 */
const ACTIONS = {
  active: [["Drain", "drain", "drain", "Its volumes move to the other disks of the node. Then it can be removed."]],
  draining: [USE],
  drained: [["Remove", "remove", "remove", "It has no volumes."], USE],
  failed: [
    ["Use again", "add", "add", "Mount it first."],
    ["Give up", "remove-lost", "remove --lost", "Only if it never returns. Its files can never be used again."],
  ],
};

/** @param {Context} context @param {string} route @param {any} disk */
function changeDisk(context, route, { node, path, state }) {
  openDialog(`Change ${path} on ${node}`, (close) =>
    ACTIONS[state].map(([button, action, verb, effect]) =>
      form(
        [h("p.note", {}, effect), command(`meridian disk ${verb} ${node} ${path}`)],
        button,
        () => send(context, close, "POST", route, { node, path, action }),
        action === "remove-lost" ? "danger" : "primary",
      ),
    ),
  );
}

/** @param {Context} context @param {string} route @param {string} node */
function addDisk(context, route, node) {
  openDialog("Add a disk", (close) =>
    form(
      [
        field("Node", "node", { required: true, value: node }),
        field("Directory", "path", { required: true }, "It must exist and be empty."),
        field("Type", "type", {}, "ssd, hdd or any other tag."),
        command("meridian disk add NODE PATH --type hdd"),
      ],
      "Add",
      (fields) => send(context, close, "POST", route, { ...filled(fields), action: "add" }),
    ),
  );
}

/** @param {any} report */
function health(report) {
  if (!report) return "–";
  return [
    report.predicts_failure ? badge("bad", "predicts its failure") : badge("ok", "passed"),
    report.wear_percent === null ? null : h("small", {}, `${report.wear_percent} % worn`),
  ];
}

/** @param {any} listing @returns {any[]} */
export const allDisks = (listing) =>
  (listing?.nodes ?? []).flatMap((/** @type {any} */ { disks, ...node }) =>
    disks.map((/** @type {any} */ disk) => ({ ...node, ...disk })),
  );

/** @param {Context} context @param {any[]} disks @param {string} [datacenter] Absent for this one. */
export function diskTable(context, disks, datacenter) {
  const route = datacenter ? `disks/${encodeURIComponent(datacenter)}` : "disks";
  const add = datacenter ? `Add a disk in ${datacenter}` : "Add a disk";
  const rows = disks.map((disk) => [
    [h("strong", {}, disk.node), h("small", {}, disk.path)],
    disk.type,
    [
      badge(disk.state === "active" ? "ok" : disk.state === "failed" ? "bad" : "busy", disk.state),
      disk.reason ? h("small", {}, disk.reason) : null,
      disk.state === "failed" ? h("small", {}, `${counted(disk.missing_volumes, "volume")} to rebuild`) : null,
      disk.state === "draining" && disk.problem ? h("small", {}, disk.problem) : null,
    ],
    health(disk.smart),
    count(disk.volumes),
    size(disk.occupied_bytes),
    disk.free_bytes === null ? "–" : size(disk.free_bytes),
    h("button.small", { type: "button", onclick: () => changeDisk(context, route, disk) }, "Change"),
  ]);
  return [
    table(["Disk", "Type", "State", "SMART", "Volumes#", "Stored#", "Free#", ""], rows, "There are none."),
    h("button", { type: "button", onclick: () => addDisk(context, route, disks[0]?.node ?? "") }, add),
  ];
}

/** @param {Context} context @param {any} [old] Absent for a new class. */
function editClass(context, old) {
  const onlyNew = [
    field("Name", "name", { required: true }),
    field("Replica code", "replication", {}, "Empty: that of the bucket. It can't be changed later."),
  ];
  const places = old?.datacenters?.join(", ") ?? "";
  const note = h("p.note", { role: "status" });
  /** @type {string | undefined} */
  let estimated;
  openDialog(old ? `Change ${old.name}` : "New class", (close) =>
    form(
      [
        old ? null : onlyNew,
        field("Datacenters", "datacenters", { value: places }, "Only these store its bytes. None can be removed."),
        field("Disk type", "disk_type", { required: true, value: old?.disk_type ?? "any" }),
        field("Compression", "compression", { value: old?.compression ?? "unencrypted" }, "off, unencrypted or all."),
        field(
          "Layouts",
          "layouts",
          { value: old?.layouts?.join(" ") ?? "" },
          "Erasure codes, such as auto or 5+4,after=30d,scope=across. Empty: whole copies. With scope=across, a " +
            "datacenter that is cut off can't read most of these objects. remote=NAME,after=90d moves them to a tier.",
        ),
        command(old ? `meridian class set ${old.name} --disk-type hdd` : "meridian class create NAME"),
        note,
      ],
      "Save",
      async (fields) => {
        const lists = {
          datacenters: fields.datacenters.match(/[^\s,]+/g),
          layouts: fields.layouts.match(/\S+/g) ?? [],
        };
        const body = { name: old?.name, ...filled(fields), ...lists };
        const method = old ? "PUT" : "POST";
        // A change that moves data to or from a remote is saved only after its estimate was shown.
        const { estimate } = await context.api.admin(method, "classes", {}, { ...body, dry_run: true });
        if (!estimate?.read_requests || estimated === fields.layouts) {
          return send(context, close, method, "classes", body);
        }
        estimated = fields.layouts;
        note.textContent =
          `About ${size(estimate.uploaded_bytes)} are uploaded and ${size(estimate.downloaded_bytes)} downloaded, ` +
          `with ${counted(estimate.write_requests + estimate.read_requests, "request")}. Save again to begin.`;
      },
    ),
  );
}

/** @param {Context} context @param {any[]} classes */
export function classTable(context, classes) {
  const rows = classes.map((row) => [
    h("strong", {}, row.name),
    row.replication ?? "of the bucket",
    row.datacenters?.join(", ") ?? "any",
    row.disk_type ?? "any",
    row.compression,
    [row.layouts?.join(" ") || "none", (row.effects ?? []).map((/** @type {string} */ text) => h("small", {}, text))],
    size(row.data_bytes ?? 0),
    size(Object.values(row.occupied_bytes).reduce((sum, bytes) => sum + bytes, 0)),
    h("button.small", { type: "button", onclick: () => editClass(context, row) }, "Change"),
  ]);
  return [
    table(
      ["Class", "Code", "Datacenters", "Disks", "Compression", "Layouts", "Data#", "Stored#", ""],
      rows,
      "There are none.",
    ),
    h("button", { type: "button", onclick: () => editClass(context) }, "New class"),
  ];
}

/** @param {Context} context */
function compact(context) {
  openDialog("Compact", (close) =>
    form(
      [h("p.note", {}, "All datacenters free the space of deleted data now."), command("meridian volume compact")],
      "Compact",
      () => send(context, close, "POST", "volumes/compact", {}),
    ),
  );
}

/** @param {Context} context @param {any} layouts The part of the status about this datacenter. */
export function conversionTable(context, { summary, nodes }) {
  const busy = nodes.filter((/** @type {any} */ node) => node.waiting > 0 || Object.keys(node.held).length > 0);
  const rows = busy.map((/** @type {any} */ node) => [
    h("strong", {}, node.node),
    [
      node.running.map(
        (/** @type {any} */ it) => `${it.task} ${it.volume}: ${size(it.bytes)} of ${size(it.bytes_total)} `,
      ),
      node.failures.map((/** @type {string} */ text) => h("small", {}, text)),
      Object.entries(node.held).map(([reason, held]) => h("small", {}, `${counted(held, "volume")} held: ${reason}`)),
    ],
    count(node.waiting),
    size(node.waiting_bytes),
  ]);
  return [
    h(
      "p.note",
      {},
      `${counted(summary.coded_volumes, "volume")} with ${size(summary.segment_bytes)} of segments here.`,
    ),
    table(["Node", "Doing", "Volumes left#", "Left#"], rows, "No conversion is waiting."),
    h("button", { type: "button", onclick: () => compact(context) }, "Compact"),
  ];
}

/** @param {Context} context */
function confirmDeletes(context) {
  const note = "Confirm only if no removed or forgotten datacenter still runs. It could no longer read its objects.";
  openDialog("Confirm deletes", (close) =>
    form(
      [h("p.note", {}, note), command("meridian remote confirm-deletes")],
      "Confirm",
      () => send(context, close, "POST", "volumes/confirm-deletes", {}),
      "danger",
    ),
  );
}

/** @param {Context} context @param {any[]} tiers */
export function tierTable(context, tiers) {
  const rows = tiers.map((tier) => [
    h("strong", {}, tier.remote),
    ...[tier.stored_bytes, tier.only_there_bytes, tier.retired_bytes].map((bytes) => size(bytes)),
    count(tier.damaged_segments),
  ]);
  return [
    table(["Remote", "Stored#", "Only there#", "To be deleted#", "Damaged segments#"], rows, "There are none."),
    tiers.some((tier) => tier.unconfirmed_bytes > 0)
      ? h("button", { type: "button", onclick: () => confirmDeletes(context) }, "Confirm deletes")
      : null,
  ];
}
