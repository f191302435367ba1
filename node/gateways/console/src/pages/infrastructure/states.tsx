// The states of nodes and disks in words and colours.

import type { Schema } from "../../api/admin";
import { now } from "../../api/signing";
import { DAY, counted, date } from "../../format";
import { type Severity, severityOfUse } from "../../parts/basics";

export type Node = Schema<"NodeState">;
export type Mark = Node["disks"][number][0];

export const SEVERITIES: Record<Mark, Severity> = {
  active: "ok",
  draining: "busy",
  drained: "idle",
  full: "bad",
  failing: "warn",
  failed: "bad",
};
/** The worst first. */
export const TROUBLES = ["failed", "full", "failing"] as const;

export const disksWith = (node: Node, mark: Mark) => node.disks.filter(([own]) => own === mark).length;

/** The most important fact about a node. */
export function stateOfNode(node: Node): [Severity, string] {
  if (node.state === "removed") return ["idle", "removed"];
  if (node.gossip !== "live") return node.state === "joining" ? ["warn", "not started yet"] : ["bad", "does not run"];
  if (!node.space) return ["warn", "does not report"];
  const trouble = TROUBLES.find((mark) => disksWith(node, mark));
  if (trouble) return [SEVERITIES[trouble], counted(disksWith(node, trouble), `${trouble} disk`)];
  if (node.failing_workers) return ["warn", `${counted(node.failing_workers, "worker")} failing`];
  const expires = node.certificate_expires_ms;
  if (expires && expires - now() < 30 * DAY) return ["warn", `certificate ends ${date(expires)}`];
  if (node.state !== "member") return ["busy", node.state];
  return node.draining ? ["busy", "is emptied"] : ["ok", "runs"];
}

/** A small bar for each disk, filled as far as it is used. */
export const DiskBars = ({ disks }: { disks: Node["disks"] }) => (
  <div class="disks" aria-hidden>
    {disks.map(([mark, percent]) => (
      <i
        class={mark === "active" ? severityOfUse(percent) : `${SEVERITIES[mark]} ${mark}`}
        style={{ "--used": `${Math.max(percent, 8)}%` }}
      />
    ))}
  </div>
);
