// The datacenters on a ring, with the lag and the traffic of the links between them.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { address } from "../../addresses";
import type { Schema } from "../../api/admin";
import { counted, size, span, sum } from "../../format";
import type { Severity } from "../../parts/basics";
import { type Status, nameOf, showLink, stateOf, worstFirst } from "./links";

const [BOX_WIDTH, BOX_HEIGHT] = [116, 52];
/** With more datacenters, only the links that have a problem are labelled. */
const LABELLED_MAX = 4;

function stateOfSite(site: Schema<"DatacenterStatus">, disks?: Schema<"DatacenterSummary">): [Severity, string] {
  const nodes = `${site.nodes_live} of ${counted(site.nodes_registered, "node")}`;
  if (site.unreachable) return ["bad", "no response"];
  if (site.rebuild) return ["bad", "is rebuilt"];
  if (site.nodes_live < site.nodes_registered) return ["warn", nodes];
  if (!disks || disks.silent_nodes) return ["warn", "disks unknown"];
  if (disks.failed_disks) return ["bad", counted(disks.failed_disks, "failed disk")];
  if (disks.full_disks)
    return [disks.full_disks < disks.disks ? "warn" : "bad", counted(disks.full_disks, "full disk")];
  return site.state === "member" ? ["ok", nodes] : ["busy", site.state];
}

/** The centres of so many boxes within the width. Two are side by side if there is room for their link. */
function placesOf(count: number, width: number) {
  const isFlat = count === 1 || (count === 2 && width > 400);
  const angles = Array.from(
    { length: count },
    (_, at) => (2 * Math.PI * at) / count - (isFlat ? Math.PI : Math.PI / 2),
  );
  const widest = Math.max(...angles.map((angle) => Math.abs(Math.cos(angle))));
  const across = count > 1 && widest > 0.1 ? ((width - BOX_WIDTH) / 2 - 2) / widest : 0;
  const down = isFlat ? 0 : 25 + 30 * count;
  return angles.map((angle) => ({
    x: width / 2 + across * Math.cos(angle),
    y: BOX_HEIGHT / 2 + 2 + down * (1 + Math.sin(angle)),
  }));
}

export function SiteMap({ status, summaries }: { status: Status; summaries: Schema<"Overview">["datacenters"] }) {
  const [frame, [room, setRoom]] = [useRef<HTMLDivElement>(null), useState(0)];
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([{ contentRect }]) => setRoom(contentRect.width));
    observer.observe(frame.current!);
    return () => observer.disconnect();
  }, []);
  const sites = status.datacenters;
  // A crowded ring is drawn larger, and scaled down.
  const width = Math.max(Math.min(room, 520), 330, 80 * sites.length);
  const [places, byName] = [placesOf(sites.length, width), new Map(status.links.map((link) => [nameOf(link), link]))];
  const link = (one: number, other: number) => {
    const [from, to, a, b] = [sites[one].name, sites[other].name, places[one], places[other]];
    const both = [nameOf({ from, to }), nameOf({ from: to, to: from })].flatMap((name) => byName.get(name) ?? []);
    const [worst] = both.sort((a, b) => worstFirst(a, b) || (b.durable_ms ?? 0) - (a.durable_ms ?? 0));
    if (!worst) return null;
    const { severity, text } = stateOf(worst);
    const isKnown = both.every((link) => !link.stale && link.state !== "down");
    const traffic = isKnown
      ? `${size(sum(both.map((link) => link.bytes_per_s)))}/s`
      : worst.state === "down"
        ? text
        : "unknown";
    // Links that cross in the middle get their labels before it.
    const share = sites.length > 3 && 2 * (other - one) === sites.length ? 0.33 : 0.5;
    const [x, y, show] = [a.x + share * (b.x - a.x), a.y + share * (b.y - a.y), () => showLink(worst, status)];
    const onKeyDown = (event: KeyboardEvent) => [" ", "Enter"].includes(event.key) && (event.preventDefault(), show());
    return (
      <g class={`link ${severity}`} role="button" tabindex={0} onClick={show} onKeyDown={onKeyDown}>
        <title>{`${from} and ${to}: ${text}`}</title>
        <line x1={a.x} y1={a.y} x2={b.x} y2={b.y} />
        {(sites.length <= LABELLED_MAX || severity !== "ok") && (
          <>
            <rect x={x - 38} y={y - 19} width={76} height={38} rx={8} />
            <text class="strong" x={x} y={y - 2}>
              {worst.durable_ms === null ? "unknown" : span(worst.durable_ms)}
            </text>
            <text x={x} y={y + 12}>
              {traffic}
            </text>
          </>
        )}
      </g>
    );
  };
  const box = (site: Schema<"DatacenterStatus">, at: number) => {
    const [{ x, y }, [severity, note]] = [places[at], stateOfSite(site, summaries[site.name])];
    return (
      <a class={`site ${severity}`} href={address("infrastructure", site.name)}>
        <rect x={x - BOX_WIDTH / 2} y={y - BOX_HEIGHT / 2} width={BOX_WIDTH} height={BOX_HEIGHT} rx={10} />
        <text
          class="strong"
          x={x}
          y={y - 3}
          textLength={site.name.length > 14 ? BOX_WIDTH - 12 : undefined}
          lengthAdjust="spacingAndGlyphs"
        >
          {site.name}
        </text>
        <text x={x} y={y + 14}>
          {note}
        </text>
      </a>
    );
  };
  const bottom = Math.max(...places.map(({ y }) => y)) + BOX_HEIGHT / 2 + 2;
  return (
    <div class="card map" ref={frame}>
      <svg width={width} viewBox={`0 0 ${width} ${bottom}`} role="group" aria-label="The datacenters and their links">
        {sites.flatMap((_, one) => sites.map((_, other) => other > one && link(one, other)))}
        {sites.map(box)}
      </svg>
    </div>
  );
}
