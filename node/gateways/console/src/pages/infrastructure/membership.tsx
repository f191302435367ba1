// Adds and removes datacenters and nodes. What needs the key of the CA, or a file for the list of lost writes, is done
// by a command, which these dialogs show.

import { Plus } from "lucide-preact";
import { address } from "../../addresses";
import { type Listed, admin } from "../../api/admin";
import { count, counted, date, list, size } from "../../format";
import { Badge, Command, Detailed, Facts, Note, Section } from "../../parts/basics";
import { Button, Form, type Send, closeDialogs, openDialog } from "../../parts/dialogs";
import { refresh } from "../../parts/live";
import { Table } from "../../parts/table";
import type { Status } from "../replication/links";

/** A name such as dc-a-4, whose number follows the highest one in use. */
export function freeName(datacenter: string, nodes: { name: string }[]) {
  return `${datacenter}-${1 + Math.max(0, ...nodes.map((node) => Number(/-(\d+)$/.exec(node.name)?.[1] ?? 0)))}`;
}

/** A row of `Facts` for the dry run of a removal. */
export const noLongerSurvived = (trial: { no_longer_survives?: string[] }): [string, string] => [
  "No longer survives",
  trial.no_longer_survives?.join("; ") ?? "",
];

export const addNode = (datacenter: string, nodes: { name: string }[]) =>
  openDialog(
    `Add a node to ${datacenter}`,
    <>
      <ol>
        <li>
          Write its directory, where <code>meridian init</code> wrote that of the cluster:
          <Command text={`meridian node add ${freeName(datacenter, nodes)} --address HOST`} />
        </li>
        <li>
          Copy the directory that the command names to the new machine, as <code>/etc/meridian</code>.
        </li>
        <li>
          Start it there. It joins by itself:
          <Command text="sudo systemctl start meridian" />
        </li>
      </ol>
      <Note>
        With <code>--dry-run</code>, the command only shows what would move.
      </Note>
    </>,
  );

const addDatacenter = () =>
  openDialog(
    "Add a datacenter",
    <>
      <p>
        Write the directories of its nodes, where <code>meridian init</code> wrote those of the cluster. All datacenters
        must be reachable:
      </p>
      <Command text="meridian dc add NAME --nodes 3 --address {node}.example" />
      <p>
        The command prints how to start them. The datacenter copies the metadata of all objects, and then takes writes.
      </p>
    </>,
  );

function changeDatacenter(name: string, state: string) {
  /** The datacenter stops or resumes taking writes. Only the command takes the steps that are final. */
  const setLeaving = async (isLeaving: boolean) => {
    await admin.post("datacenters/leave", {}, { name, cancel: !isLeaving });
    closeDialogs();
    await refresh();
  };
  const tryRemoval: Send = async (_, { report }) => {
    const it = await admin.post("datacenters/leave", {}, { name, dry_run: true });
    const isLeaving = state === "leaving";
    report(
      <>
        <Facts
          rows={[
            ["Writes that only it has", count(it.writes_left)],
            ["Bytes to copy", size(it.bytes_left + it.mirrored_bytes)],
            ["Waits for", it.waits_for.join("; ")],
            noLongerSurvived(it),
          ]}
        />
        <div class="row">
          <Button kind={isLeaving ? "" : "danger"} run={() => setLeaving(!isLeaving)}>
            {isLeaving ? "Let it stay" : "Begin the removal"}
          </Button>
        </div>
      </>,
    );
  };
  const tryLoss: Send = async (_, { report }) => {
    const it = await admin.post("datacenters/give-up", {}, { name, dry_run: true });
    const rows: [string, string][] = [
      ["The others know its writes until", it.known_until_ms ? date(it.known_until_ms) : "an unknown time"],
      ["Later writes that are lost", `at least ${count(it.unknown_writes)}`],
      ["Left on one disk", size(it.bytes_on_one_disk)],
      ["Buckets that need another home", list(it.homes)],
      ["Disks that need a failover", list(it.vdisks)],
      ["Waits for", it.waits_for.join("; ")],
      noLongerSurvived(it),
    ];
    report(<Facts rows={rows} />);
  };
  openDialog(
    `Change ${name}`,
    <>
      <Form action="Show what would move" send={tryRemoval}>
        <h3>Remove it</h3>
        <Note>
          It takes no more writes, and the others fetch what only it has. Point its clients at another datacenter first.
          It can stay until this command has completed the removal:
        </Note>
        <Command text={`meridian dc remove ${name}`} />
      </Form>
      <Form action="Show what would be lost" send={tryLoss}>
        <h3>Give it up after its destruction</h3>
        <Note>That is final. The first command lists the lost writes, and the second one also gives it up.</Note>
        <Command text={`meridian dc forget ${name} --dry-run`} />
        <Command text={`meridian dc forget ${name} --lost`} />
      </Form>
    </>,
  );
}

export function Members({ members, status }: { members: Listed<"datacenters">[]; status: Status }) {
  const row = ({ name, state, nodes, waits_for: waits, copy, bytes_to_copy: left }: Listed<"datacenters">) => {
    const report = status.datacenters.find((it) => it.name === name);
    const notes = [
      waits.length && `waits for ${waits.join(", ")}`,
      copy && `${copy.partitions_done} of ${copy.partitions} partitions are copied`,
      left && `${size(left)} left to copy`,
    ];
    const isGone = state === "forgotten";
    return [
      isGone ? (
        name
      ) : (
        <a class="strong" href={address("infrastructure", name)}>
          {name}
        </a>
      ),
      <Detailed note={notes.filter(Boolean).join("; ")}>
        {report?.unreachable ? (
          <Badge is="bad">{state}, can't be reached</Badge>
        ) : state === "member" || isGone ? (
          state
        ) : (
          <Badge is="busy">{state}</Badge>
        )}
      </Detailed>,
      report && !report.unreachable
        ? `${report.nodes_live} of ${report.nodes_registered} run`
        : counted(nodes.length, "node"),
      !isGone && (
        <Button kind="small" run={() => changeDatacenter(name, state)}>
          Change
        </Button>
      ),
    ];
  };
  return (
    <Section
      title="Datacenters"
      actions={
        <Button icon={Plus} run={addDatacenter}>
          Add a datacenter
        </Button>
      }
    >
      <Table columns={["Datacenter", "State", "Nodes", ""]} rows={members.map(row)} />
    </Section>
  );
}
