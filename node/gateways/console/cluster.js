// The nodes and volumes of the datacenter that serves this page, what it repairs, and the disks of all datacenters.

import { badge, command, confirmation, form, h, openDialog, section, table } from "./dom.js";
import { count, counted, date, list, size, span } from "./format.js";
import { disksOf, siteTables } from "./sites.js";
import { remoteSection } from "./remotes.js";
import { allDisks, classTable, conversionTable, diskTable } from "./storage.js";

const DAY = 864e5;

/**
 * Returns the name for a new node, such as dc-a-4. Its number follows the highest number in use.
 * @param {any[]} nodes @param {string} datacenter
 */
function freeName(nodes, datacenter) {
  const highest = Math.max(0, ...nodes.map((node) => Number(/-(\d+)$/.exec(node.name)?.[1] ?? 0)));
  return `${datacenter}-${highest + 1}`;
}

/** @param {import("./app.js").Context} context @param {any} node @param {string} next */
function change(context, node, next) {
  const isLive = node.gossip === "live";
  /** @param {string} text @param {string} path @param {any} body @param {import("./dom.js").Child} [fields] */
  const act = (text, path, body, fields) => {
    const send = async () => {
      await context.api.admin("POST", path, {}, { node: node.name, ...body });
      dialog.close();
      await context.refresh();
    };
    return form(fields, text, send, fields ? "danger" : "primary");
  };
  /** @param {string} title @param {string} note @param {string[]} commands @param {Element} [action] */
  const step = (title, note, commands, action) => [
    h("h3", {}, title),
    h("p.note", {}, note),
    commands.map(command),
    action,
  ];
  const dialog = openDialog(`Change ${node.name}`, () => [
    isLive
      ? null
      : h("p", {}, badge("bad", "It does not run. Start it again first:"), command("sudo systemctl start meridian")),
    node.draining
      ? step(
          "Use it again",
          "New data is placed on it again.",
          [`meridian node drain ${node.name} --undo`],
          act("Use again", "nodes/drain", { draining: false }),
        )
      : step(
          "Empty it, for example before a longer maintenance",
          "Its volumes move to other nodes. It stays a member.",
          [`meridian node drain ${node.name}`],
          act("Drain", "nodes/drain", { draining: true }),
        ),
    isLive
      ? step(
          "Remove it",
          "Its data moves to other nodes first. The first command shows what would move.",
          [`meridian node remove ${node.name} --dry-run`, `meridian node remove ${node.name}`],
          act("Remove", "nodes/remove", { removal: "leave" }, confirmation(node.name)),
        )
      : step(
          "Give it up",
          "Only if it never returns. What was stored only there is lost. The first command shows what that is.",
          [`meridian node remove --lost ${node.name} --dry-run`, `meridian node remove --lost ${node.name}`],
          act("Give up", "nodes/remove", { removal: "lost" }, confirmation(node.name)),
        ),
    step(
      "Replace it by a new machine",
      "The command needs the key of the cluster's CA: run it where meridian init wrote the cluster's directory.",
      [`meridian node replace ${node.name} ${next} --address HOST`],
    ),
  ]);
}

/** @param {string} next */
function add(next) {
  openDialog("Add a node", () => [
    h(
      "ol",
      {},
      h(
        "li",
        {},
        "Write the directory of the new node, where ",
        h("code", {}, "meridian init"),
        " wrote that of the cluster:",
        command(`meridian node add ${next} --address HOST`),
      ),
      h(
        "li",
        {},
        "Copy the directory that the command names to the new machine, as ",
        h("code", {}, "/etc/meridian"),
        ".",
      ),
      h("li", {}, "Start it there. It joins by itself:", command("sudo systemctl start meridian")),
    ),
    h("p.note", {}, "With ", h("code", {}, "--dry-run"), " the command only shows what would move."),
  ]);
}

/** @param {import("./app.js").Context} context @param {any[]} nodes @param {any} status */
function nodeTable(context, nodes, status) {
  const next = freeName(nodes, status.datacenter);
  const rows = nodes.map((node) => {
    const more = status.nodes?.find((/** @type {any} */ known) => known.name === node.name) ?? {};
    const state =
      node.gossip !== "live"
        ? badge("bad", "does not run")
        : node.state && node.state !== "member"
          ? badge("busy", node.state)
          : node.draining
            ? badge("busy", "is emptied")
            : badge("ok", "runs");
    const free = more.free_bytes;
    const room =
      typeof free !== "number"
        ? "unknown"
        : free < 2 ** 30
          ? badge("bad", size(free))
          : free < 10 * 2 ** 30
            ? badge("warn", size(free))
            : size(free);
    const expires = more.certificate_expires_ms;
    const isOld = expires && expires - Date.now() < 30 * DAY;
    return [
      [h("strong", {}, node.name), h("small", {}, node.rack)],
      [state, isOld ? h("small", {}, `certificate ends ${date(expires)}`) : null],
      room,
      size(node.bytes),
      count(node.replicas + node.mirrors),
      count(node.leads),
      h("button.small", { type: "button", onclick: () => change(context, node, next) }, "Change"),
    ];
  });
  return [
    h("div.row", {}, h("button", { type: "button", onclick: () => add(next) }, "Add a node")),
    table(["Node", "State", "Free#", "Stored#", "Volumes#", "Leads#", ""], rows, "No node is registered."),
  ];
}

/** @param {any[]} datacenters @param {string[]} unreachable */
function datacenterTable(datacenters, unreachable) {
  const changeOf = (/** @type {any} */ row) =>
    openDialog(`Change ${row.name}`, () => [
      h("h3", {}, "Remove it"),
      h(
        "p.note",
        {},
        "It takes no more writes, and the others fetch what only it has. " +
          "Point its clients at another datacenter first. The second command does it.",
      ),
      command(`meridian dc remove ${row.name} --dry-run`),
      command(`meridian dc remove ${row.name}`),
      h("h3", {}, "Give it up after its destruction"),
      h(
        "p.note",
        {},
        "Final. The first command shows what is lost with it, the second one lists the lost writes in a file.",
      ),
      command(`meridian dc forget ${row.name} --dry-run`),
      command(`meridian dc forget ${row.name} --lost`),
    ]);
  const rows = datacenters.map((row) => {
    const waits = row.waits_for?.length ? h("small", {}, `waits for ${row.waits_for.join(", ")}`) : null;
    const copied = row.copy
      ? h("small", {}, `${row.copy.partitions_done} of ${row.copy.partitions} partitions are copied`)
      : null;
    const state = unreachable.includes(row.name)
      ? badge("bad", `${row.state}, can't be reached`)
      : badge(row.state === "member" ? "ok" : row.state === "forgotten" ? "idle" : "busy", row.state);
    const button = h("button.small", { type: "button", onclick: () => changeOf(row) }, "Change");
    return [
      h("strong", {}, row.name),
      [state, waits, copied],
      (row.nodes ?? []).join(", "),
      row.state === "forgotten" ? "" : button,
    ];
  });
  const add = () =>
    openDialog("Add a datacenter", () => [
      h(
        "p",
        {},
        "Write the directories of its nodes, where ",
        h("code", {}, "meridian init"),
        " wrote those of the cluster. All datacenters must be reachable:",
      ),
      command("meridian dc add NAME --nodes 3 --address {node}.example"),
      h(
        "p",
        {},
        "The command prints how to start them. " +
          "The datacenter copies the metadata of all objects, and then takes writes.",
      ),
    ]);
  return [
    table(["Datacenter", "State", "Nodes", ""], rows, "There are none."),
    h("button", { type: "button", onclick: add }, "Add a datacenter"),
  ];
}

/** @param {any} repair @param {any} volumes */
function repairs(repair, volumes) {
  const copies = repair.copies ?? [];
  const left = repair.seconds_left ? `, about ${span(repair.seconds_left * 1000)} left` : "";
  const incomplete = (volumes?.incomplete_count ?? 0) + (repair.mirrors_missing ?? 0);
  const summary = repair.short_volumes
    ? badge(
        "warn",
        `${counted(repair.short_volumes, "volume")} have too few copies: ` +
          `${size(repair.missing_bytes)} are copied at ${size(repair.bytes_per_second)}/s${left}`,
      )
    : incomplete
      ? badge("warn", `A copy is missing or can't be reached for ${counted(incomplete, "volume")}`)
      : badge("ok", "Every volume has all of its copies");
  const rows = copies.map((/** @type {any} */ copy) => [
    `volume ${copy.volume}`,
    `${copy.replaces} → ${copy.to}`,
    [
      h("progress", { max: copy.bytes_total || 1, value: copy.bytes, "aria-label": `Copy of volume ${copy.volume}` }),
      h("small", {}, `${size(copy.bytes)} of ${size(copy.bytes_total)}`),
    ],
    span(copy.seconds * 1000),
  ]);
  const waits = repair.reclaim?.bytes
    ? h(
        "p.note",
        {},
        `${size(repair.reclaim.bytes)} of deleted data are returned later` +
          `${repair.reclaim.reason ? `: ${repair.reclaim.reason}` : ""}.`,
      )
    : null;
  return [
    h("p", {}, summary),
    repair.paused
      ? [h("p", {}, badge("warn", "Repair is paused. Continue it:")), command("meridian repair resume")]
      : null,
    rows.length ? table(["Copy", "From → to", "Progress", "Since#"], rows, "") : null,
    (repair.leaving ?? []).map((/** @type {any} */ node) =>
      h("p", {}, badge("busy", `${node.name ?? node.node ?? "A node"} leaves: its data moves to other nodes`)),
    ),
    waits,
  ];
}

/** @param {any} verification */
function verified(verification) {
  const nodes = verification?.nodes ?? [];
  const damaged = nodes.filter(
    (/** @type {any} */ node) => node.damaged > node.repaired || node.damaged_ranges || node.missing_volumes?.length,
  );
  if (damaged.length) {
    return [
      h("p", {}, badge("bad", `Data is damaged on ${damaged.map((/** @type {any} */ node) => node.node).join(", ")}`)),
      h(
        "p.help",
        {},
        "No copy that can be reached is intact. Start the nodes that are down: " +
          "the repair is tried again each minute. These objects are lost otherwise:",
      ),
      command("meridian repair status"),
    ];
  }
  const oldest = Math.max(0, ...nodes.map((/** @type {any} */ node) => node.oldest_seconds ?? 0));
  return h(
    "p",
    {},
    badge("ok", `No damage is known. All data was read and checked within the last ${span(oldest * 1000)}.`),
  );
}

/** @param {any} volumes */
function volumeTables(volumes) {
  if (!volumes) return h("p.note", {}, "This node is older than the console and does not summarise its volumes.");
  const names = Object.entries(volumes.states).map(([state, number]) => `${count(Number(number))} ${state}`);
  const rows = Object.entries(volumes.datacenters).map(([name, there]) => {
    const { copies, unavailable, live_bytes: live, occupied_bytes: occupied } = /** @type {any} */ (there);
    return [
      h("strong", {}, name),
      count(copies),
      unavailable ? badge("bad", count(unavailable)) : "0",
      size(live),
      size(occupied),
    ];
  });
  const missing = volumes.incomplete.map((/** @type {any} */ volume) => [
    String(volume.volume),
    volume.code,
    volume.copies
      .filter((/** @type {any} */ copy) => copy.live !== true || copy.length === null)
      .map((/** @type {any} */ copy) =>
        h(
          "div",
          {},
          `${copy.node ?? "no node"} in ${copy.datacenter}` +
            `${copy.live === null ? " (can't be reached)" : copy.live ? " (has no file yet)" : " (does not run)"}`,
        ),
      ),
  ]);
  const rest = volumes.incomplete_count - missing.length;
  return [
    h("p", {}, `${counted(volumes.volumes, "volume")}: ${names.join(", ")}.`),
    table(["Copies in", "Copies#", "Missing#", "Live data#", "On disk#"], rows, "There are no copies."),
    missing.length
      ? h(
          "details",
          {},
          h("summary", {}, `${counted(volumes.incomplete_count, "volume")} with a missing copy`),
          table(["Volume", "Code", "Missing"], missing, ""),
          rest > 0 ? [h("p.note", {}, `${count(rest)} more:`), command("meridian volume list")] : null,
        )
      : null,
  ];
}

/** @param {any} listing @param {any[]} failing */
function workerTables(listing, failing) {
  const broken = failing.map((worker) => [h("strong", {}, worker.name), worker.node, worker.error]);
  const rows = (listing?.workers ?? []).map((/** @type {any} */ worker) => [
    h("strong", {}, worker.name),
    [
      badge(worker.consecutive_failures ? "warn" : worker.state === "busy" ? "ok" : "idle", worker.state),
      worker.status ? h("small", {}, worker.status) : null,
    ],
    count(worker.failures),
    worker.last_error ? [worker.last_error, h("small", {}, `${span(worker.last_error_age_ms)} ago`)] : "",
  ]);
  return [
    broken.length
      ? [
          h("p", {}, badge("warn", `Repeated failures in ${counted(broken.length, "worker")}`)),
          table(["Worker", "Node", "Error"], broken, ""),
        ]
      : h("p", {}, badge("ok", "No worker keeps failing")),
    listing
      ? h(
          "details",
          {},
          h("summary", {}, `${counted(rows.length, "worker")} on ${listing.node}`),
          table(["Worker", "State", "Failures#", "Last error"], rows, "There are none."),
        )
      : null,
  ];
}

/** @type {import("./app.js").Page} */
export const cluster = {
  title: "Cluster",
  interval: 10_000,
  forAdmins: true,
  async show(context) {
    const { api } = context;
    const [status, nodes, volumes, repair, workers, datacenters, classes, remotes] = await Promise.all([
      api.get("status", { volumes: "false" }),
      api.get("nodes"),
      api.getIfThere("volumes/summary"),
      api.get("repair"),
      api.getIfThere("workers"),
      api.getIfThere("datacenters").catch(() => null), // The Replication page reports unreachable datacenters.
      api.getIfThere("classes").catch(() => null), // The catalog can't be read without a quorum.
      api.getIfThere("remotes").catch(() => null),
    ]);
    const silent = (status.partitions ?? []).filter((/** @type {any} */ partition) => partition.writable === false);
    const unreachable = status.unreachable_datacenters ?? [];
    const isOther = (/** @type {any} */ it) => it.name !== status.datacenter && it.state !== "forgotten";
    const others = await disksOf(api, (datacenters ?? []).filter(isOther));
    const down = nodes.filter((/** @type {any} */ node) => node.gossip !== "live");
    const disks = allDisks(status.disks);
    const problems = [
      ...(status.missing ?? []),
      ...(down.length
        ? [
            `${down.map((/** @type {any} */ node) => node.name).join(", ")} ` +
              `${down.length === 1 ? "does" : "do"} not run`,
          ]
        : []),
      ...disks.filter((disk) => disk.state === "failed").map((disk) => `${disk.path} on ${disk.node} has failed`),
      ...(status.layouts?.summary.missing_segments
        ? [`${counted(status.layouts.summary.missing_segments, "segment")} missing`]
        : []),
      ...(silent.length ? [`${counted(silent.length, "partition")} can't be written now`] : []),
      ...(unreachable.length ? [`${list(unreachable)} can't be reached`] : []),
    ];
    const isBad = !status.ready;
    const title = problems.length
      ? `${status.datacenter}: ${problems.join("; ")}.`
      : `${status.datacenter} works. ${nodes.length === 1 ? "Its node runs" : `All ${count(nodes.length)} nodes run`}.`;
    const severity = problems.length ? (isBad ? "bad" : "warn") : "ok";
    return [
      h(`div.headline.${severity}`, { role: "status" }, h("h1", {}, badge(severity, title))),
      section("Nodes", null, nodeTable(context, nodes, status)),
      section("Repair", null, repairs(repair, volumes), verified(repair.verification)),
      datacenters ? section("Datacenters", null, datacenterTable(datacenters, unreachable)) : null,
      status.disks ? section("Disks", null, diskTable(context, disks)) : null,
      others.length ? section("Nodes and disks of other datacenters", null, siteTables(context, others)) : null,
      classes ? section("Storage classes", null, classTable(context, classes)) : null,
      remotes ? remoteSection(context, remotes) : null,
      status.layouts ? section("Erasure codes", null, conversionTable(context, status.layouts)) : null,
      section(
        "Volumes",
        "Objects are stored in volumes, large files that are copied as a whole.",
        volumeTables(volumes),
      ),
      section("Workers", "They do the background work.", workerTables(workers, status.failing_workers ?? [])),
    ];
  },
};
