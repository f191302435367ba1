// The first page of an administrator: capacity, requests, and the datacenters with their links.

import { badge, h, meter, section } from "./dom.js";
import { count, counted, size, span } from "./format.js";
import { historyTable } from "./history.js";
import { headline, losses, showLink, stateOf, worstFirst } from "./replication.js";
import { capacityOf, disksOf } from "./sites.js";
import { isOfDisk } from "./vdisks.js";

const SAMPLES_MAX = 60;
/**
 * The counters of this node at each refresh of the page.
 * @type {{at: number, requests: number, refused: number, failed: number}[]}
 */
const samples = [];

/** @param {string} metrics */
function sample(metrics) {
  const now = { at: Date.now(), requests: 0, refused: 0, failed: 0 };
  const lines = metrics.matchAll(/^meridian_requests_total\{gateway="s3".*status="(\d)\d\d"\} (\d+)$/gm);
  for (const [, kind, number] of lines) {
    now.requests += Number(number);
    if (kind === "4") now.refused += Number(number);
    if (kind === "5") now.failed += Number(number);
  }
  if (now.requests < (samples.at(-1)?.requests ?? 0)) samples.length = 0; // the node has restarted
  samples.push(now);
  samples.splice(0, samples.length - SAMPLES_MAX);
}

/** @param {string} title @param {import("./dom.js").Child} value @param {...import("./dom.js").Child} more */
const figure = (title, value, ...more) => h("div.figure", {}, h("h3", {}, title), h("p.large", {}, value), more);

/** @param {string} title @param {"requests" | "refused" | "failed"} counter */
function rate(title, counter) {
  const rates = samples
    .slice(1)
    .map((it, last) => (1000 * (it[counter] - samples[last][counter])) / (it.at - samples[last].at));
  const [now, top] = [rates.at(-1), Math.max(1, ...rates)];
  const points = rates.map(
    (value, place) => `${100 - ((rates.length - 1 - place) * 100) / SAMPLES_MAX} ${19 - (18 * value) / top}`,
  );
  return figure(
    title,
    now === undefined ? "…" : `${now < 10 ? now.toFixed(1) : count(now)} /s`,
    h(
      "svg.spark",
      { viewBox: "0 0 100 20", preserveAspectRatio: "none", "aria-hidden": "true" },
      points.length > 1 && h(`path.line.line-${counter === "requests" ? 0 : 1}`, { d: `M${points.join("L")}` }),
    ),
    h("small", {}, `${count(samples.at(-1)?.[counter] ?? 0)} since the start of the node`),
  );
}

/** @param {any} status @param {number} available The width, in pixels. */
function map(status, available) {
  /** @type {any[]} */
  const sites = status.datacenters;
  const [width, height] = [Math.min(available, 720), sites.length > 2 ? 170 + 40 * sites.length : 90];
  const places = sites.map((_, place) => {
    const angle = (2 * Math.PI * place) / sites.length + (sites.length === 2 ? Math.PI : -Math.PI / 2);
    const radius = sites.length === 1 ? 0 : 1;
    const y = height / 2 + radius * (height / 2 - 34) * Math.sin(angle);
    return { x: width / 2 + radius * (width / 2 - 66) * Math.cos(angle), y };
  });
  const pairs = sites.flatMap((one, first) => sites.slice(first + 1).map((other) => [one, other]));
  const links = pairs.map((pair) => {
    const isBetween = (/** @type {any} */ link) => pair.every((site) => [link.from, link.to].includes(site.name));
    const [worst] = status.links.filter(isBetween).sort(worstFirst);
    if (!worst) return null;
    const [[, severity, state], [a, b]] = [stateOf(worst.state), pair.map((site) => places[sites.indexOf(site)])];
    return h(
      `g.link.${severity}`,
      { onclick: () => showLink(worst, status) },
      h("title", {}, `${worst.from} → ${worst.to}: ${state}`),
      h("line", { x1: a.x, y1: a.y, x2: b.x, y2: b.y }),
      h("text", { x: (a.x + b.x) / 2, y: (a.y + b.y) / 2 + 4 }, worst.state === "ok" ? span(worst.durable_ms) : state),
    );
  });
  const boxes = sites.map((site, place) => {
    const { x, y } = places[place];
    const severity = site.unreachable ? "bad" : site.nodes_live < site.nodes_registered ? "warn" : "ok";
    const note = site.unreachable ? "no response" : `${site.nodes_live} of ${counted(site.nodes_registered, "node")}`;
    return h(
      `g.site.${severity}`,
      {},
      h("rect", { x: x - 60, y: y - 27, width: 120, height: 54, rx: 9 }),
      h("text.strong", { x, y: y - 3 }, site.name),
      h("text", { x, y: y + 15 }, note),
    );
  });
  const label = `The datacenters and their links. ${status.summary}`;
  const bottom = Math.max(...places.map(({ y }) => y)) + 34;
  return h("svg.map", { width, height: bottom, role: "img", "aria-label": label }, links, boxes);
}

/**
 * The health checks, the errors first.
 * @param {any} status @param {any[]} checks
 */
function banner(status, checks) {
  const open = checks.filter((check) => !check.muted_until_unix_ms);
  const links = headline(status);
  const worst = open[0]?.severity === "error" || links.severity === "bad" ? "bad" : "warn";
  const severity = open.length ? worst : links.severity;
  const title = open.length ? `${counted(open.length, "problem")} found. ${links.title}` : links.title;
  const line = (/** @type {any} */ check) =>
    h(
      "p.help",
      {},
      h("strong", {}, `${check.id} in ${check.datacenter}${check.muted_until_unix_ms ? " (muted)" : ""}`),
      `: ${check.text}. Next: ${check.next_step}.`,
    );
  return h(`div.headline.${severity}`, { role: "status" }, h("h1", {}, badge(severity, title)), checks.map(line));
}

/** @type {import("./app.js").Page} */
export const overview = {
  title: "Overview",
  interval: 5000,
  forAdmins: true,
  async show({ api, width }) {
    const [status, metrics, { checks }] = await Promise.all([
      api.get("replication/status"),
      api.metrics(),
      api.get("status", { volumes: "false" }),
    ]);
    sample(metrics);
    const [sites, buckets, histories] = await Promise.all([
      disksOf(api, status.datacenters),
      api.get("buckets").catch(() => null), // The catalog can't be read without a quorum.
      api.get("histories").catch(() => null),
    ]);
    const total = (/** @type {(usage: any) => number} */ of) =>
      buckets.reduce((/** @type {number} */ sum, /** @type {any} */ it) => sum + (it.usage ? of(it.usage) : NaN), 0);
    const disks = buckets?.filter((/** @type {any} */ it) => isOfDisk(it.name)).length;
    const isCounted = buckets && !Number.isNaN(total(() => 0));
    const capacities = sites.map(({ name, listing }) => {
      if (!listing) return figure(name, "unknown", badge("bad", "It can't be reached"));
      const { used, free } = capacityOf(listing);
      const silent = Object.keys(listing.silent);
      const note = silent.length ? badge("warn", `without ${silent.join(", ")}`) : null;
      return figure(name, `${size(free)} free`, meter(used, used + free, `${size(used)} used`), note);
    });
    return [
      banner(status, checks),
      section(
        "Capacity",
        null,
        h(
          "div.tiles",
          {},
          figure(
            "Stored by clients",
            isCounted ? size(total((it) => it.bytes + it.noncurrent_bytes + it.upload_bytes)) : "unknown",
            isCounted &&
              h(
                "small",
                {},
                `${counted(
                  total((it) => it.objects),
                  "object",
                )} in ${counted(buckets.length - disks, "bucket")}`,
                disks > 0 && ` and ${counted(disks, "virtual disk")}`,
              ),
          ),
          capacities,
        ),
      ),
      section(
        "S3 requests at this node",
        null,
        h("div.tiles", {}, rate("All", "requests"), rate("Refused (4xx)", "refused"), rate("Failed (5xx)", "failed")),
      ),
      section("Datacenters", "A link shows how far its slower direction is behind.", map(status, width)),
      status.datacenters.length > 1 && section("If a datacenter were lost now", null, losses(status)),
      histories?.length > 0 &&
        section("Held by history", "Replaced and deleted objects, without their copies.", historyTable(histories)),
    ];
  },
};
