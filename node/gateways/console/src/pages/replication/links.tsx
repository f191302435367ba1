// The state of the links between datacenters in words: how far each is behind, why, and what helps.
//
// All figures come from the reports of the datacenters themselves. A state that is not known here is shown by its name.

import type { Schema } from "../../api/admin";
import { clock, count, counted, list, size, span } from "../../format";
import { Badge, type Child, Command, Detailed, Facts, type Severity } from "../../parts/basics";
import { openDialog } from "../../parts/dialogs";

export type Status = Schema<"ReplicationStatus">;
export type Link = Schema<"LinkStatus">;

/** From best to worst, as in `meridian replication status`. */
const STATES: Record<Link["state"], [rank: number, Severity, text: string]> = {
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

export function stateOf({ state }: Link) {
  const [rank, severity, text] = STATES[state] ?? [3.5, "warn", state.replaceAll("-", " ")];
  return { rank, severity, text };
}

export const nameOf = (link: { from: string; to: string }) => `${link.from} → ${link.to}`;

/** Links that are up to date are not sorted by lag, so that their order is stable. */
export const worstFirst = (a: Link, b: Link) =>
  stateOf(b).rank - stateOf(a).rank || (a.state === "ok" ? 0 : (b.durable_ms ?? 1e15) - (a.durable_ms ?? 1e15));

const reconnect = (silent: string[]) =>
  `Check that the nodes of ${list(silent)} run, and the network in between. ` +
  "Datacenters that run continue to serve their clients, and exchange their changes when the connection is back.";

/** `reporter` is the datacenter that has made the status. */
export function explain(link: Link, reporter: string): { why: string; help: Child } {
  const { from, to, state } = link;
  const reason = link.reason.replace(/[.;\s]*$/, "");
  const given = reason && ` (${reason})`;
  if (link.unreachable) return { why: `${reporter} can't reach ${to}${given}`, help: reconnect([to]) };
  if (state === "down") return { why: `${to} can't reach ${from}${given}`, help: reconnect([from]) };
  if (state === "clock") {
    const help = (
      <>
        Correct the time on the nodes of {from} and {to}:<Command text="sudo chronyc makestep" />
      </>
    );
    return { why: `a clock is wrong${given}`, help };
  }
  if (state === "full-sync") {
    const help = "It copies the metadata of the others by itself. Keep all datacenters running.";
    return { why: `${to} was away for longer than the logs reach back${given}`, help };
  }
  if (link.parked > 0) {
    const help = (
      <>
        Start the nodes that are down, then let it try again:
        <Command text="meridian replication parked retry" />
      </>
    );
    return { why: `${counted(link.parked, "volume")} can't be read from any copy${given}`, help };
  }
  if (state === "held") {
    return {
      why: `${to} can't apply a change${given}`,
      help: "The reason names a clock or a disk that was set back. Correct it there.",
    };
  }
  if (link.backpressure_ms > 0) {
    const help = (
      <>
        Give the link more bandwidth, use faster disks, or raise <code>replication.rate_bytes_per_second_max</code> in{" "}
        {to}.
      </>
    );
    const wait = `each write in ${from} waits ${link.backpressure_ms} ms`;
    return { why: `${to} takes changes more slowly than clients write them, so ${wait}`, help };
  }
  if (state === "relayed") {
    const why = `${to} can't reach ${from}, so ${link.through ?? "another datacenter"} relays its changes${given}`;
    return { why, help: "Nothing is late because of that. Check the network between both." };
  }
  if (state === "unknown") return { why: `${to} has not reported yet${given}`, help: "Wait half a minute." };
  if (state === "ok") return { why: reason, help: null };
  const moves = link.out_per_s > 0 || link.bytes_per_s > 0;
  if (reason) return { why: reason, help: `See the checks on the page Overview, and the log of the nodes of ${to}.` };
  if (moves && link.out_per_s >= link.in_per_s) {
    const help = link.eta_ms ? `Wait: it will have everything in about ${span(link.eta_ms)}.` : "Wait.";
    return { why: `${to} is catching up`, help };
  }
  return {
    why: moves ? `${from} writes faster than ${to} receives` : "nothing arrives",
    help: moves ? "Give the link more bandwidth." : `See the log of the nodes of ${to}.`,
  };
}

/** The state of all links in one sentence. */
export function summary(status: Status): { severity: Severity; title: string; why?: string; help?: Child } {
  const links = [...status.links].sort(worstFirst);
  const [worst, severity] = [
    links.at(0),
    ({ ok: "ok", warn: "warn", critical: "bad" } as const)[status.verdict] ?? "warn",
  ];
  const text = status.summary.replace(/^[A-Z ]+: /, "");
  const lagOf = (links: Link[]) => Math.max(...links.map((link) => link.durable_ms ?? 0));
  if (!worst || worst.state === "ok") {
    // The problem is not in a link. For example, a datacenter is being rebuilt.
    if (severity !== "ok") return { severity, title: text };
    if (!worst) return { severity, title: "There is one datacenter: nothing is replicated." };
    const why = text.split("; ").slice(1).join("; ");
    const title = `Every datacenter has everything up to ${clock(status.now_ms - lagOf(links))}.`;
    return { severity, title, why, help: why && "Start the missing nodes again: see the page Infrastructure." };
  }
  const silent = [...new Set(links.filter((link) => link.unreachable).map((link) => link.to))];
  if (silent.length) {
    const behind = lagOf(links.filter((link) => link.unreachable));
    const lost = links.filter((link) => silent.includes(link.from) && link.state === "down");
    const others = lost.map((link) => link.to).filter((to) => !silent.includes(to));
    const since = behind ? ` since ${clock(status.now_ms - behind)}, ${span(behind)} ago` : "";
    const title = `${list([...new Set([status.asked, ...others])].sort())} can't reach ${list(silent)}${since}.`;
    // The node reports the whole chain of causes. The last one is the most specific.
    const reason = lost.map((link) => link.reason.split(": ").pop()).find(Boolean);
    return { severity, title, why: reason && `Last error: ${reason}`, help: reconnect(silent) };
  }
  const { why, help } = explain(worst, status.asked);
  if (worst.state === "relayed")
    return { severity, title: `Everything is up to date, but ${worst.to} can't reach ${worst.from}.`, why, help };
  const behind = worst.durable_ms === null ? "behind" : `${span(worst.durable_ms)} behind`;
  return { severity, title: `${worst.to} is ${behind} ${worst.from}${why && `: ${why}`}.`, help };
}

export const waiting = (link: Link) =>
  link.pending_entries || link.pending_bytes ? (
    <Detailed note={size(link.pending_bytes)}>{counted(link.pending_entries, "change")}</Detailed>
  ) : (
    "–"
  );

export function speed(link: Link) {
  // Rates are averages over the last seconds of a report, so they outlast a cut.
  if (link.stale) return "unknown";
  if (link.state === "down" || !(link.out_per_s || link.bytes_per_s)) return "–";
  return <Detailed note={`${size(link.bytes_per_s)}/s`}>{count(link.out_per_s)} changes/s</Detailed>;
}

export function timeLeft(link: Link) {
  if (link.eta_ms) return span(link.eta_ms);
  return link.eta_ms === 0 || link.state === "ok" || stateOf(link).rank >= 5 ? "–" : "does not catch up";
}

export function showLink(link: Link, status: Status) {
  const [{ severity, text }, { why, help }, lag] = [stateOf(link), explain(link, status.asked), link.durable_ms];
  const rows: [string, Child][] = [
    ["State", <Badge is={severity}>{text}</Badge>],
    ["Has everything up to", lag === null ? "unknown" : `${clock(status.now_ms - lag)}, ${span(lag)} ago`],
    ["Waiting", waiting(link)],
    ["Arrives", speed(link)],
    ["Time left", timeLeft(link)],
    ["Slowest partition", link.slowest_partition],
    ["Volumes that can't be read", link.parked],
    ["Relayed by", link.through],
    ["Reason", why],
  ];
  openDialog(
    nameOf(link),
    <>
      <Facts rows={rows} />
      {help && <div class="help">{help}</div>}
    </>,
  );
}
