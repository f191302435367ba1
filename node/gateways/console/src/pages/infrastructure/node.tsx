// The page of a node in any datacenter: its disks, its workers, and the ways to take it out.

import { Plus } from "lucide-preact";
import { type PageProps, address, go } from "../../addresses";
import { type Schema, admin } from "../../api/admin";
import { count, counted, date, list, size, span } from "../../format";
import {
  Badge,
  type Child,
  Command,
  Detailed,
  Empty,
  Facts,
  Headline,
  Meter,
  Note,
  Section,
  Title,
} from "../../parts/basics";
import { Button, ClosingForm, Confirmation, edit, openDialog } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { Table } from "../../parts/table";
import { addDisk, diskRow } from "./disk";
import { freeName, noLongerSurvived } from "./membership";
import { type Node, stateOfNode } from "./states";

function drain(datacenter: string, { name, draining, bytes }: Node) {
  const note = draining
    ? "New data is placed on it again."
    : `Its volumes, ${size(bytes)}, move to other nodes. It stays a member.`;
  const [verb, command] = draining
    ? ["Use again", `meridian node drain ${name} --undo`]
    : ["Drain", `meridian node drain ${name}`];
  const send = () =>
    admin.post("datacenters/{datacenter}/drain-node", { datacenter }, { node: name, draining: !draining });
  edit(
    draining ? `Use ${name} again?` : `Drain ${name}?`,
    <>
      <p>{note}</p>
      <Command text={command} />
    </>,
    verb,
    send,
  );
}

function DryRun({ of: it, isLost }: { of: Schema<"RemovedNode">; isLost: boolean }) {
  const loss = it.losses?.length ? it.losses.map((text) => <p class="warning">{text}</p>) : "nothing";
  const rows: [string, Child][] = [
    [
      isLost ? "Copied again" : "Moved",
      `${size(it.bytes + it.mirror_bytes)} in ${counted(it.replicas + it.mirrors, "volume")}`,
    ],
    ["Takes about", span(it.seconds * 1000)],
    ["Lost for good", isLost && loss],
    ["Left without a majority", it.stopped_groups.length > 0 && <Badge is="bad">{list(it.stopped_groups)}</Badge>],
    noLongerSurvived(it),
  ];
  return <Facts rows={rows} />;
}

/** The button appears only below the result of a dry run. */
function remove(datacenter: string, node: string, removal: "leave" | "lost") {
  const [isLost, action] = removal === "lost" ? [true, "Give up"] : [false, "Remove"];
  const send = (removal: Schema<"Removal">, dry_run: boolean) =>
    admin.post("datacenters/{datacenter}/remove-node", { datacenter }, { node, removal, dry_run });
  // The button accepts a loss only if the dry run has shown one.
  const confirmed = (trial: Schema<"RemovedNode">) => (isLost && !trial.losses?.length ? "down" : removal);
  openDialog(`${action} ${node}?`, (close) => (
    <>
      <p>
        {isLost
          ? "Only if it never returns: its disks are never accepted again."
          : "Its data moves to other nodes first."}
      </p>
      <Command text={`meridian node remove ${isLost ? "--lost " : ""}${node}`} />
      <Live load={() => send(removal, true)}>
        {(trial) => (
          <ClosingForm
            close={close}
            action={action}
            isDangerous
            send={() => send(confirmed(trial), false).then(() => go("infrastructure", datacenter))}
          >
            <h3>A dry run shows</h3>
            <DryRun of={trial} isLost={isLost} />
            <Confirmation name={node} />
          </ClosingForm>
        )}
      </Live>
    </>
  ));
}

function keep(datacenter: string, node: string) {
  const send = () => admin.post("datacenters/{datacenter}/remove-node", { datacenter }, { node, removal: "cancel" });
  edit(`Keep ${node}?`, <Command text={`meridian node remove --cancel ${node}`} />, "Keep it", send);
}

function checkStop(datacenter: string, node: string) {
  const load = () => admin.get("datacenters/{datacenter}/nodes/{node}/can-stop", { datacenter, node });
  openDialog(
    `Can ${node} be stopped?`,
    <>
      <Live load={load} every={3000}>
        {(verdict) => (
          <Facts
            rows={[
              ["Now", verdict.can_stop ? <Badge is="ok">yes</Badge> : <Badge is="bad">no</Badge>],
              ["Wait, because", verdict.waits_for.join("; ")],
              ["While it is down", verdict.interrupts.join("; ")],
            ]}
          />
        )}
      </Live>
      <Command text={`meridian node can-stop ${node} --wait 10m`} />
    </>,
  );
}

async function replace(datacenter: string, name: string) {
  const next = freeName(datacenter, (await admin.get("datacenters/{datacenter}/nodes", { datacenter })).nodes);
  const note = (
    <Note>
      The command needs the key of the cluster's CA: run it where <code>meridian init</code> wrote the cluster's
      directory.
    </Note>
  );
  openDialog(
    `Replace ${name}`,
    <>
      {note}
      <Command text={`meridian node replace ${name} ${next} --address HOST`} />
    </>,
  );
}

const workerRow = (worker: Schema<"WorkerReport">) => [
  <strong>{worker.name}</strong>,
  <Detailed note={worker.status}>
    <Badge is={worker.consecutive_failures ? "warn" : worker.state === "busy" ? "busy" : "idle"}>{worker.state}</Badge>
  </Detailed>,
  count(worker.failures),
  worker.last_error && (
    <Detailed note={`${span(worker.last_error_age_ms)} ago`}>
      <span class="prose name">{worker.last_error}</span>
    </Detailed>
  ),
];

function Workers({ workers }: { workers: Schema<"WorkerReport">[] }) {
  const [columns, failing] = [
    ["Worker", "State", "Failures#", "Last error"],
    workers.filter((it) => it.consecutive_failures),
  ];
  return (
    <Section title="Workers" note="They do the background work.">
      <Table columns={columns} rows={failing.map(workerRow)} empty="No worker is failing." />
      <details>
        <summary>All {counted(workers.length, "worker")}</summary>
        <Table columns={columns} rows={workers.map(workerRow)} />
      </details>
    </Section>
  );
}

export const NodePage = ({ path: [datacenter, name] }: PageProps) => (
  <Live load={() => admin.get("datacenters/{datacenter}/nodes/{node}", { datacenter, node: name })} every={3000}>
    {({ node, disks, workers }) => {
      const [[severity, state], { space }, isLive] = [stateOfNode(node), node, node.gossip === "live"];
      const facts: [string, Child][] = [
        [
          "Space",
          space && (
            <Meter value={space.used_bytes} most={space.used_bytes + space.free_bytes}>
              {size(space.used_bytes)} used, {size(space.free_bytes)} free
            </Meter>
          ),
        ],
        ["Rack", node.rack],
        ["Stores", `${counted(node.replicas, "replica")} and ${counted(node.mirrors, "mirror")}`],
        ["Leads", counted(node.leads, "partition")],
        ["S3", <code>{node.s3}</code>],
        ["REST", <code>{node.rest}</code>],
        ["Version", node.version],
        ["Starts", count(node.boot_counter)],
        ["Certificate ends", node.certificate_expires_ms && date(node.certificate_expires_ms)],
      ];
      return (
        <>
          <Title
            text={name}
            trail={[
              ["Infrastructure", address("infrastructure")],
              [datacenter, address("infrastructure", datacenter)],
            ]}
          >
            {isLive && <Button run={() => checkStop(datacenter, name)}>Can it stop?</Button>}
            <Button run={() => drain(datacenter, node)}>{node.draining ? "Use again" : "Drain"}</Button>
            <Button run={() => replace(datacenter, name)}>Replace</Button>
            {node.state === "leaving" && <Button run={() => keep(datacenter, name)}>Keep</Button>}
            <Button kind="danger" run={() => remove(datacenter, name, isLive ? "leave" : "lost")}>
              {isLive ? "Remove" : "Give up"}
            </Button>
          </Title>
          <Headline is={severity} title={`${name}: ${state}.`}>
            {!isLive && (
              <>
                <p>Start it again first:</p>
                <Command text="sudo systemctl start meridian" />
              </>
            )}
          </Headline>
          <div class="card">
            <Facts rows={facts} />
          </div>
          <Section
            title="Disks"
            actions={
              disks && (
                <Button icon={Plus} run={() => addDisk(datacenter, name)}>
                  Add a disk
                </Button>
              )
            }
          >
            {disks ? (
              <Table
                columns={["Disk", "Type", "State", "SMART", "Use", "Volumes#", ""]}
                rows={disks.disks.map((_, at) => diskRow(datacenter, node, disks, at))}
                keys={disks.disks.map((disk) => disk.path)}
              />
            ) : (
              <Empty>The node does not report its disks.</Empty>
            )}
          </Section>
          {workers.length > 0 && <Workers workers={workers} />}
        </>
      );
    }}
  </Live>
);
