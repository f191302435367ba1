// The page of a datacenter: its nodes by rack, and the members of the cluster.

import { Plus } from "lucide-preact";
import { useState } from "preact/hooks";
import { type PageProps, address } from "../../addresses";
import { type Schema, admin } from "../../api/admin";
import { user } from "../../api/session";
import { count, counted, list, size, sum } from "../../format";
import { Badge, Choices, Empty, Headline, Section, type Severity, Title } from "../../parts/basics";
import { Button } from "../../parts/dialogs";
import { Live, useLive } from "../../parts/live";
import { Members, addNode } from "./membership";
import { DiskBars, type Mark, type Node, TROUBLES, disksWith, stateOfNode } from "./states";

const NAMED_MAX = 4;
const byName = new Intl.Collator("en", { numeric: true }).compare;

function verdict(name: string, site: Schema<"DatacenterNodes">, nodes: Node[]): [Severity, string] {
  const down = nodes.filter((node) => node.gossip !== "live").map((node) => node.name);
  const disks = (mark: Mark) => sum(nodes.map((node) => disksWith(node, mark)));
  const troubled = nodes.filter((node) => ["warn", "bad"].includes(stateOfNode(node)[0]));
  const {
    readiness,
    unwritable_partitions: unwritable,
    missing_segments: segments,
    unreachable_datacenters: others,
  } = site;
  const problems = [
    down.length &&
      `${down.length > NAMED_MAX ? `${down.length} nodes` : list(down)} ${down.length > 1 ? "do" : "does"} not run`,
    ...TROUBLES.map((mark) => disks(mark) && counted(disks(mark), `${mark} disk`)),
    segments && `${counted(segments, "segment")} missing`,
    unwritable && `${counted(unwritable, "partition")} can't be written now`,
    others.length && `${list(others)} can't be reached`,
    !readiness.ready && "a node is not ready",
    readiness.full && "new objects are refused",
  ].filter(Boolean);
  const isBad = !readiness.ready || readiness.full || disks("failed");
  if (problems.length) return [isBad ? "bad" : "warn", `${name}: ${problems.join("; ")}.`];
  if (troubled.length)
    return ["warn", `${name}: look at ${list(troubled.slice(0, NAMED_MAX).map((node) => node.name))}.`];
  return ["ok", `${name} works. ${nodes.length === 1 ? "Its node runs" : `All ${count(nodes.length)} nodes run`}.`];
}

function spaceOf(nodes: Node[]) {
  const spaces = nodes.flatMap((node) => node.space ?? []);
  const [used, free] = [sum(spaces.map((it) => it.used_bytes)), sum(spaces.map((it) => it.free_bytes))];
  return spaces.length ? `${size(used)} used, ${size(free)} free` : "space unknown";
}

function NodeTile({ datacenter, node }: { datacenter: string; node: Node }) {
  const [severity, text] = stateOfNode(node);
  return (
    <a class={`card node ${severity}`} href={address("node", datacenter, node.name)}>
      <span class="row apart">
        <strong>{node.name}</strong> <Badge is={severity}>{text}</Badge>
      </span>
      <DiskBars disks={node.disks} />
      <small>{spaceOf([node])}</small>
    </a>
  );
}

function Nodes({ name, site }: { name: string; site: Schema<"DatacenterNodes"> }) {
  const [showsAll, setShowsAll] = useState(true);
  const nodes = site.nodes.filter((node) => node.state !== "removed").sort((a, b) => byName(a.name, b.name));
  const shown = nodes.filter((node) => showsAll || stateOfNode(node)[0] !== "ok");
  const [severity, title] = verdict(name, site, nodes);
  const rack = (rack: string) => {
    const own = nodes.filter((node) => node.rack === rack);
    return (
      <div class="rack" key={rack}>
        <h3>
          {rack}{" "}
          <small>
            {counted(own.length, "node")},{" "}
            {counted(sum(own.map((node) => node.disks.length - disksWith(node, "drained"))), "disk")}: {spaceOf(own)}
          </small>
        </h3>
        <div class="nodes">
          {shown.map((node) => node.rack === rack && <NodeTile key={node.name} datacenter={name} node={node} />)}
        </div>
      </div>
    );
  };
  const actions = (
    <>
      <Choices
        label="Nodes"
        options={[
          [true, "All"],
          [false, "Unusual"],
        ]}
        now={showsAll}
        choose={setShowsAll}
      />
      <Button icon={Plus} run={() => addNode(name, site.nodes)}>
        Add a node
      </Button>
    </>
  );
  return (
    <>
      <Headline is={severity} title={title}>
        {[...site.readiness.missing, site.readiness.full].map((text) => text && <p>{text}</p>)}
      </Headline>
      <Section title="Nodes" note="By rack. Each bar is a disk, filled as far as it is used." actions={actions}>
        {shown.length ? (
          [...new Set(shown.map((node) => node.rack))].sort(byName).map(rack)
        ) : (
          <Empty>All nodes run as usual.</Empty>
        )}
      </Section>
    </>
  );
}

export function InfrastructurePage({ path: [datacenter = user.datacenter] }: PageProps) {
  // The members are in the catalog, which can't be read without a quorum. The status then still names them.
  const status = useLive({ load: () => admin.get("replication/status"), every: 10_000 });
  const members = useLive({ load: () => admin.get("datacenters"), every: 10_000 });
  return (
    <>
      <Title text="Infrastructure">
        <nav class="choices" aria-label="Datacenters">
          {status.data?.datacenters.map(({ name }) => (
            <a href={address("infrastructure", name)} aria-current={name === datacenter ? "page" : undefined}>
              {name}
            </a>
          ))}
        </nav>
      </Title>
      <Live load={() => admin.get("datacenters/{datacenter}/nodes", { datacenter })} every={5000}>
        {(site) => <Nodes name={datacenter} site={site} />}
      </Live>
      {status.data && members.data && !status.error && <Members members={members.data} status={status.data} />}
    </>
  );
}
