// The Replication page: the lag of each datacenter, its cause, and advice for the operator.
//
// All figures come from the reports of the datacenters themselves. A state that this page does not know is shown by its
// name.

import { backupTable } from "./backups.js";
import { lagChart } from "./chart.js";
import { badge, command, h, openDialog, section, table } from "./dom.js";
import { clock, count, counted, date, list, size, span } from "./format.js";
import { tierTable } from "./storage.js";

/** @typedef {import("./dom.js").Severity} Severity */
/** @typedef {any} Link A link of `meridian replication status --json`. */

/**
 * The states from best to worst, as in `meridian replication status`.
 * @type {Record<string, [number, Severity, string]>}
 */
const STATES = {
  ok: [0, "ok", "up to date"],
  relayed: [1, "warn", "through another datacenter"],
  warn: [2, "warn", "late"],
  unknown: [3, "warn", "no report yet"],
  critical: [4, "bad", "far behind"],
  down: [5, "bad", "cut off"],
  clock: [6, "bad", "wrong clock"],
  held: [7, "bad", "held"],
  "full-sync": [8, "bad", "copies everything"],
};
/** Returns the rank, severity and label of a state. An unknown state is shown as a warning. */
export const stateOf = (/** @type {string} */ state) =>
  STATES[state] ?? [3.5, "warn", String(state).replaceAll("-", " ")];

const LINES_MAX = 6;
const LINKS_SHOWN = 12;
/** The shortest time span of the plot, in milliseconds. */
const SHORTEST_PLOT = 3e5;

let isWeek = false;
let showsAllLinks = false;

/** @param {Link} link */
const name = (link) => `${link.from} → ${link.to}`;

/** @param {Link} a @param {Link} b */
export const worstFirst = (a, b) => {
  const order = stateOf(b.state)[0] - stateOf(a.state)[0];
  // Links that are up to date are not sorted by lag, so that their order is stable.
  return order || (a.state === "ok" ? 0 : (b.durable_ms ?? 1e15) - (a.durable_ms ?? 1e15));
};

/** @param {Link} link */
const isCatchingUp = (link) => link.out_per_s >= link.in_per_s && (link.out_per_s > 0 || link.bytes_per_s > 0);

/**
 * Returns the advice for datacenters that can't be reached.
 * @param {string[]} silent
 */
const reconnect = (silent) =>
  `Check that the nodes of ${list(silent)} run, and the network in between. ` +
  "Datacenters that run continue to serve their clients, and exchange their changes when the connection is back.";

/**
 * Why a link is behind, and what helps.
 * @param {Link} link @param {string} reporter The datacenter that reports. @returns {{why: string, help: any}}
 */
function explain(link, reporter) {
  const reason = link.reason ? link.reason.replace(/[.;\s]*$/, "") : "";
  const server = reason ? ` (${reason})` : "";
  if (link.unreachable || link.state === "down") {
    const who = link.unreachable ? `${reporter} can't reach ${link.to}` : `${link.to} can't reach ${link.from}`;
    const silent = link.unreachable ? link.to : link.from;
    return {
      why: `${who}${server}`,
      help: reconnect([silent]),
    };
  }
  if (link.state === "clock") {
    return {
      why: `a clock is wrong${server}`,
      help: ["Correct the time on the nodes of ", link.from, " and ", link.to, ":", command("sudo chronyc makestep")],
    };
  }
  if (link.state === "full-sync") {
    return {
      why: `${link.to} was away for longer than the logs reach back${server}`,
      help: "It copies the metadata of the others by itself. Keep all datacenters running.",
    };
  }
  if (link.parked > 0) {
    return {
      why: `${counted(link.parked, "volume")} can't be read from any copy${server}`,
      help: ["Start the nodes that are down, then let it try again:", command("meridian replication parked retry")],
    };
  }
  if (link.state === "held") {
    return {
      why: `${link.to} can't apply a change${server}`,
      help: "The reason names a clock or a disk that was set back. Correct it there.",
    };
  }
  if (link.backpressure_ms > 0) {
    return {
      why:
        `${link.to} takes changes more slowly than clients write them, ` +
        `so each write in ${link.from} waits ${link.backpressure_ms} ms`,
      help: [
        "Give the link more bandwidth, use faster disks, or raise ",
        h("code", {}, "replication.rate_bytes_per_second_max"),
        ` in ${link.to}.`,
      ],
    };
  }
  if (link.state === "relayed") {
    return {
      why:
        `${link.to} can't reach ${link.from}, ` +
        `so ${link.through ?? "another datacenter"} relays its changes${server}`,
      help: "Nothing is late because of that. Check the network between both.",
    };
  }
  if (link.state === "unknown") return { why: `${link.to} has not reported yet${server}`, help: "Wait half a minute." };
  if (link.state === "ok") return { why: reason, help: null };
  if (isCatchingUp(link)) {
    const left = link.eta_ms ? ` in about ${span(link.eta_ms)}` : "";
    return { why: reason || `${link.to} is catching up`, help: `Wait: it has everything${left}.` };
  }
  const moves = link.out_per_s > 0 || link.bytes_per_s > 0;
  return {
    why: reason || (moves ? `${link.from} writes faster than ${link.to} receives` : "nothing arrives"),
    help: moves ? "Give the link more bandwidth." : `See the log of the nodes of ${link.to}.`,
  };
}

/**
 * The state of everything in one sentence.
 * @param {any} status
 */
export function headline(status) {
  const links = [...status.links].sort(worstFirst);
  const worst = links[0];
  const severity = /** @type {Record<string, Severity>} */ ({ ok: "ok", critical: "bad" })[status.verdict] ?? "warn";
  if (!worst && severity !== "ok") return { severity, title: String(status.summary), why: "", help: null };
  if (!worst) return { severity, title: "There is one datacenter: nothing is replicated.", why: "", help: null };
  const lag = Math.max(...links.map((link) => link.durable_ms ?? 0));
  if (worst.state === "ok") {
    const rest = String(status.summary ?? "").replace(/^[A-Z ]+: /, "");
    // The problem is not in a link. For example, a datacenter is being rebuilt.
    if (severity !== "ok") return { severity, title: rest, why: "", help: null };
    const missing = rest.split("; ").slice(1).join("; ");
    const title = `Every datacenter has everything up to ${clock(status.now_ms - lag)}.`;
    return {
      severity,
      title,
      why: missing,
      help: missing ? "Start the missing nodes again: see the page Cluster." : null,
    };
  }
  const silent = [...new Set(links.filter((link) => link.unreachable).map((link) => link.to))];
  if (silent.length) {
    const behind = Math.max(...links.filter((link) => link.unreachable).map((link) => link.durable_ms ?? 0));
    const lost = links.filter((link) => silent.includes(link.from) && link.state === "down");
    const others = lost.map((link) => link.to).filter((to) => to !== status.asked && !silent.includes(to));
    const since = behind ? ` since ${clock(status.now_ms - behind)}, ${span(behind)} ago` : "";
    const title = `${list([...new Set([status.asked, ...others])].sort())} can't reach ${list(silent)}${since}.`;
    // The server reports the whole chain of causes. The last cause is the most specific.
    const reason = lost.map((link) => link.reason?.split(": ").pop()).find(Boolean);
    return { severity, title, why: reason ? `Last error: ${reason}` : "", help: reconnect(silent) };
  }
  const { why, help } = explain(worst, status.asked);
  const behind = typeof worst.durable_ms === "number" ? `${span(worst.durable_ms)} behind` : "behind";
  const title =
    worst.state === "relayed"
      ? `Everything is up to date, but ${worst.to} can't reach ${worst.from}.`
      : `${worst.to} is ${behind} ${worst.from}${why ? `: ${why}` : ""}.`;
  return { severity, title, why: worst.state === "relayed" ? why : "", help };
}

/** @param {any} status */
function matrix(status) {
  const names = status.datacenters.map((/** @type {any} */ row) => row.name);
  /** @type {Map<string, Link>} */
  const links = new Map(status.links.map((/** @type {Link} */ link) => [name(link), link]));
  const cell = (/** @type {string} */ from, /** @type {string} */ to) => {
    if (from === to) return h("td.self", {}, "–");
    const link = links.get(`${from} → ${to}`);
    if (!link) return h("td", {}, "no report");
    const [, severity, text] = stateOf(link.state);
    const isKnown = typeof link.durable_ms === "number";
    const note = link.stale ? "last report" : isKnown ? `${span(link.durable_ms)} ago` : "";
    const through = isKnown ? clock(status.now_ms - link.durable_ms) : text;
    const label = `${to} has everything of ${from} up to ${through}. ${text}`;
    const show = () => showLink(link, status);
    return h(
      "td",
      {},
      h(
        `button.cell.${severity}`,
        { type: "button", "aria-label": label, onclick: show },
        badge(severity, h("strong", {}, through)),
        h("small", {}, severity === "ok" ? note : text),
      ),
    );
  };
  return h(
    "div.scroll",
    {},
    h(
      "table.matrix",
      {},
      h(
        "thead",
        {},
        h(
          "tr",
          {},
          h("th", {}, h("small", {}, "written in ↓ stored in →")),
          names.map((/** @type {string} */ to) => h("th", { scope: "col" }, to)),
        ),
      ),
      h(
        "tbody",
        {},
        names.map((/** @type {string} */ from) =>
          h(
            "tr",
            {},
            h("th", { scope: "row" }, from),
            names.map((/** @type {string} */ to) => cell(from, to)),
          ),
        ),
      ),
    ),
  );
}

/** @param {Link} link @param {any} status */
export function showLink(link, status) {
  const [, severity, text] = stateOf(link.state);
  const { why, help } = explain(link, status.asked);
  const facts = [
    ["State", badge(severity, text)],
    [
      "Has everything up to",
      typeof link.durable_ms === "number"
        ? `${clock(status.now_ms - link.durable_ms)}, ${span(link.durable_ms)} ago`
        : "unknown",
    ],
    ["Waiting", waiting(link)],
    ["Arrives", speed(link)],
    ["Time left", left(link)],
    ["Slowest partition", link.slowest_partition],
    ["Volumes that can't be read", link.parked ? count(link.parked) : null],
    ["Relayed by", link.through],
  ];
  openDialog(`${link.from} → ${link.to}`, () => [
    h(
      "dl",
      {},
      facts.filter(([, value]) => value).map(([term, value]) => [h("dt", {}, term), h("dd", {}, value)]),
    ),
    why ? h("p", {}, h("strong", {}, "Reason: "), why) : null,
    help ? h("div.help", {}, help) : null,
  ]);
}

/** @param {Link} link */
const waiting = (link) =>
  link.pending_entries || link.pending_bytes
    ? [counted(link.pending_entries, "change"), h("small", {}, size(link.pending_bytes))]
    : "nothing";
/** @param {Link} link */
const speed = (link) => {
  // Rates are averages over the last seconds of a report, so they outlast a cut.
  if (link.stale) return "unknown";
  if (link.state === "down" || !(link.out_per_s || link.bytes_per_s)) return "–";
  return [`${count(link.out_per_s)} changes/s`, h("small", {}, `${size(link.bytes_per_s)}/s`)];
};
/** @param {Link} link */
const left = (link) => {
  if (link.eta_ms) return span(link.eta_ms);
  return link.eta_ms === 0 || stateOf(link.state)[0] >= 5 ? "–" : "does not catch up";
};

/** @param {any} status */
export function losses(status) {
  return h(
    "div.tiles",
    {},
    (status.exposure ?? []).map((/** @type {any} */ loss) => {
      const writes = (loss.writes_without_copy ?? 0) + (loss.returning_writes ?? 0);
      const missing = (loss.missing ?? []).filter((/** @type {any} */ there) => there.bytes > 0);
      // Only a disconnected datacenter itself knows which writes it has accepted since the disconnection.
      const arrived = status.links.filter((/** @type {Link} */ link) => link.from === loss.datacenter);
      const lag = Math.min(...arrived.map((/** @type {Link} */ link) => link.durable_ms ?? Infinity));
      const since = Number.isFinite(lag) ? `after ${clock(status.now_ms - lag)}` : "after its last report";
      const alone = loss.only_here_bytes ?? 0;
      const assumed = loss.assumed_copies ?? [];
      const notes = [
        loss.lost_copy_bytes > 0 && `the other copy of ${size(loss.lost_copy_bytes)} is missing`,
        writes > 0 && alone > 0 && `${size(alone)} would be unreadable`,
        loss.deletes_without_copy > 0 && `up to ${counted(loss.deletes_without_copy, "deleted blob")} would return`,
        assumed.length > 0 && `This counts the copies in ${list(assumed)}, which can't be reached`,
        ...missing.map((/** @type {any} */ there) => `${size(there.bytes)} are not in ${there.datacenter} yet`),
        loss.unmirrored_bytes > 0 && `${size(loss.unmirrored_bytes)} have no copy elsewhere, by their replica code`,
        loss.returning_bytes > 0 && `${size(loss.returning_bytes)} have their only copy here until others are rebuilt`,
        loss.stale && writes > 0 && `and any writes that it accepted ${since}`,
      ].filter(Boolean);
      const what =
        writes > 0
          ? [h("strong", {}, `up to ${counted(writes, "write")}`), " would be lost"]
          : loss.stale
            ? [h("strong", {}, "amount unknown: "), `any writes that it accepted ${since} would be lost`]
            : alone > 0
              ? [h("strong", {}, size(alone)), " would be unreadable"]
              : "no write would be lost";
      const isSafe = writes === 0 && alone === 0 && !loss.stale && assumed.length === 0;
      return h(
        "div.tile",
        {},
        h("h3", {}, loss.datacenter),
        h("p", {}, badge(isSafe ? "ok" : "warn", h("span", {}, what))),
        notes.map((note) => h("p.note", {}, note)),
      );
    }),
  );
}

/** @param {any} status */
function linkTable(status) {
  const links = [...status.links].sort(worstFirst);
  const shown = showsAllLinks
    ? links
    : links.slice(0, Math.max(LINKS_SHOWN, links.filter((link) => link.state !== "ok").length));
  const helped = new Set();
  const rows = shown.map((link) => {
    const [, severity, text] = stateOf(link.state);
    const { why, help: all } = explain(link, status.asked);
    // Each piece of advice is shown only once.
    const help = helped.has(all) ? null : all;
    helped.add(all);
    const reason = [why ? h("div", {}, why) : null, help ? h("div.help", {}, help) : null];
    const isWaiting = link.pending_entries || link.pending_bytes;
    return [
      h("strong.nowrap", {}, name(link)),
      h("span.nowrap", {}, badge(severity, text)),
      isWaiting ? waiting(link) : "–",
      speed(link),
      left(link),
      why || help ? reason : "–",
    ];
  });
  return table(
    ["Link", "State", "Waiting#", "Arrives#", "Time left#", "Reason and what helps"],
    rows,
    "There is no other datacenter.",
  );
}

/** @param {any} status */
function datacenterTable(status) {
  const rows = status.datacenters.map((/** @type {any} */ row) => {
    const isShort = row.nodes_live < row.nodes_registered;
    const nodes = `${row.nodes_live} of ${row.nodes_registered} run`;
    const clockText =
      row.clock_offset_ms === null ? "unknown" : `${row.clock_offset_ms > 0 ? "+" : ""}${row.clock_offset_ms} ms`;
    const clockSeverity = { ok: "", warn: "warn", clock: "bad" }[/** @type {string} */ (row.clock_state)];
    const isShortLog = row.log_lasts_ms && row.log_lasts_ms < 30 * 864e5;
    const absence = isShortLog ? h("small", {}, `enough for an absence of ${span(row.log_lasts_ms)}`) : null;
    const log = [size(row.log_bytes), absence];
    const age =
      typeof row.report_age_ms === "number"
        ? row.report_age_ms < 5000
          ? "now"
          : `${span(row.report_age_ms)} ago`
        : "never";
    const report = row.unreachable ? badge("bad", `cut off, ${age}`) : row.stale ? badge("warn", `slow, ${age}`) : age;
    const state = row.state && row.state !== "member" ? [" ", badge("busy", row.state)] : null;
    return [
      [h("strong", {}, row.name), state],
      row.unreachable ? "unknown" : isShort ? badge("bad", nodes) : nodes,
      clockSeverity ? badge(/** @type {Severity} */ (clockSeverity), clockText) : clockText,
      log,
      row.conflicts_24h ? count(row.conflicts_24h) : "0",
      row.differences
        ? badge("bad", counted(row.differences, "difference"))
        : row.compared_ms
          ? date(row.compared_ms)
          : "–",
      report,
    ];
  });
  const columns = ["Datacenter", "Nodes", "Clock#", "Log kept for others#", "Conflicts today#", "Compared", "Report"];
  return table(columns, rows, "No datacenter has reported.");
}

/**
 * Shows the buckets that have a loss budget, which limits the writes that may be lost with a datacenter.
 * @param {any[]} budgets
 */
function budgetTable(budgets) {
  /** @type {Record<string, [Severity, string]>} */
  const states = {
    held: ["ok", "holds"],
    waiting: ["warn", "writes wait for a copy elsewhere"],
    refusing: ["bad", "writes are refused until another datacenter can be reached"],
    exceeded: ["bad", "more would be lost: no other datacenter can be reached"],
  };
  const rows = budgets.map((budget) => {
    const [severity, text] = states[budget.state] ?? ["warn", budget.state];
    const now =
      typeof budget.uncopied_ms === "number" ? `${span(budget.uncopied_ms)}, of ${budget.datacenter}` : "unknown";
    return [h("strong", {}, budget.bucket), span(budget.max_loss_ms), now, badge(severity, text)];
  });
  return table(["Bucket", "May be lost#", "Would be lost now#", "State"], rows, "");
}

/**
 * Copies and rebuilds that are running.
 * @param {any} status
 */
function running(status) {
  return status.datacenters.flatMap((/** @type {any} */ row) => {
    const steps = [];
    if (row.copy) {
      const { partitions_done: done, partitions, seconds_left: seconds, waits_for: waits } = row.copy;
      const rest = waits ? `, waits for ${waits}` : seconds ? `, ${span(seconds * 1000)} left` : "";
      steps.push(`${row.name} copies the metadata of the others: ${done} of ${partitions} partitions${rest}`);
    }
    if (row.rebuild) {
      const { missing_bytes: missing, waits_for: waits } = row.rebuild;
      steps.push(
        `${row.name} lost its disks and gets its data back: ${size(missing)} missing` +
          `${waits ? `, waits for ${waits}` : ""}`,
      );
    }
    return steps.map((step) => h("p", {}, badge("busy", step)));
  });
}

/** @type {Record<string, [Severity, string]>} */
const IMPORT_STATES = {
  blocked: ["bad", "does not continue"],
  paused: ["warn", "paused"],
  copying: ["busy", "copying"],
  following: ["ok", "follows its source"],
  ending: ["busy", "ending"],
};

/**
 * Shows the buckets that are imported from other S3 stores.
 * @param {any[]} imports
 */
function importTable(imports) {
  const rows = imports.map((one) => {
    const [severity, text] = IMPORT_STATES[one.state] ?? ["warn", String(one.state)];
    const problem = one.buckets.find((/** @type {any} */ bucket) => bucket.problem)?.problem;
    const left = one.objects_left ? `${counted(one.objects_left, "version")}, ${size(one.bytes_left)}` : "nothing";
    const behind = typeof one.behind_ms === "number" ? span(one.behind_ms) : "unknown";
    const [rate, time] = [`${size(one.rate)}/s`, typeof one.left_ms === "number" ? span(one.left_ms) : "unknown"];
    return [h("strong", {}, one.name), badge(severity, problem || text), behind, left, rate, time, one.source];
  });
  return table(["Import", "State", "Behind#", "Left#", "Rate#", "Time left#", "From"], rows, "");
}

/** @param {any} status @param {any[] | null} history @param {import("./app.js").Context} context */
function past(status, history, context) {
  if (!history) return null;
  const interval = isWeek ? 1_800_000 : 15_000;
  const recorded = Math.min(...history.map((link) => link[isWeek ? "week" : "hour"][0]?.[0] ?? status.now_ms));
  // The plot begins at the first recorded point, for example after a restart of the node.
  const from = Math.max(status.now_ms - (isWeek ? 7 * 864e5 : 36e5), Math.min(recorded, status.now_ms - SHORTEST_PLOT));
  const lines = history.map((link) => {
    /** @type {import("./chart.js").Point[]} */
    const points = link[isWeek ? "week" : "hour"].map((/** @type {any} */ point) => [point[0], point[1]]);
    return { name: name(link), points, worst: Math.max(0, ...points.map(([, lag]) => lag ?? 0)) };
  });
  const shown = lines.sort((a, b) => b.worst - a.worst).slice(0, LINES_MAX);
  shown.sort((a, b) => (a.name < b.name ? -1 : 1)); // A fixed order keeps the colour of each line stable.
  const pick = (/** @type {boolean} */ week, /** @type {string} */ text) =>
    h(
      "button.small",
      { type: "button", "aria-pressed": String(week === isWeek), onclick: () => ((isWeek = week), context.refresh()) },
      text,
    );
  return section(
    "The past",
    null,
    h(
      "div.row",
      {},
      h("span.note", {}, lines.length > LINES_MAX ? "The slowest links" : "How far each link was behind"),
      pick(false, "Last hour"),
      pick(true, "Last week"),
    ),
    lines.length
      ? lagChart(shown, context.width, from, status.now_ms, interval)
      : h("p.empty", {}, "Nothing is recorded yet."),
  );
}

/** @type {import("./app.js").Page} */
export const replication = {
  title: "Replication",
  interval: 5000,
  forAdmins: true,
  async show(context) {
    const [status, history, all] = await Promise.all([
      context.api.get("replication/status"),
      context.api.getIfThere("replication/history"),
      context.api.getIfThere("imports"),
    ]);
    const imports = (all ?? []).filter((/** @type {any} */ one) => one.state !== "finished");
    const { severity, title, why, help } = headline(status);
    const hidden = status.links.length - LINKS_SHOWN;
    return [
      h(
        `div.headline.${severity}`,
        { role: "status" },
        h("h1", {}, badge(severity, title)),
        why ? h("p", {}, why) : null,
        help ? h("div.help", {}, help) : null,
      ),
      running(status),
      section(
        "What each datacenter has",
        "Until when each datacenter has everything that was written in another one.",
        matrix(status),
      ),
      imports.length ? section("Imports from other stores", null, importTable(imports)) : null,
      status.backups?.length ? section("Backups", null, backupTable(context, status.backups)) : null,
      status.tiers?.length ? section("Tiers", null, tierTable(context, status.tiers)) : null,
      section("If a datacenter were lost now", null, losses(status)),
      status.budgets?.length ? section("Buckets that limit their losses", null, budgetTable(status.budgets)) : null,
      past(status, history, context),
      section(
        "Links",
        null,
        linkTable(status),
        hidden > 0 &&
          h(
            "button",
            { type: "button", onclick: () => ((showsAllLinks = !showsAllLinks), context.refresh()) },
            showsAllLinks ? "Show fewer" : `Show all ${status.links.length}`,
          ),
      ),
      section(
        "Datacenters",
        `As seen by ${status.asked} at ${clock(status.now_ms)}.`,
        datacenterTable(status),
        status.datacenters.some((/** @type {any} */ row) => row.differences)
          ? h(
              "div.help",
              {},
              "Datacenters differ, and it is not known which one is right. The objects:",
              command("meridian replication verify"),
            )
          : null,
      ),
    ];
  },
};
