// The page of a data disk, its row on the page of its node, and the dialogs that change it.

import { type PageProps, address, go } from "../../addresses";
import { type Schema, admin } from "../../api/admin";
import { count, counted, date, size, sum } from "../../format";
import {
  Badge,
  type Child,
  Command,
  Detailed,
  Empty,
  Facts,
  Headline,
  Meter,
  Section,
  Title,
  type Trail,
} from "../../parts/basics";
import { Button, Confirmation, Field, edit } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { noLongerSurvived } from "./membership";
import { type Mark, type Node, SEVERITIES } from "./states";

type Disk = Schema<"DiskInfo">;
type Disks = Schema<"NodeDisks">;
type Change = { button: string; action: Schema<"DiskAction">; words: string };

const UNDRAIN: Change = { button: "Use again", action: "undrain", words: "drain --undo" };
const CHANGES: Record<Disk["state"], Change[]> = {
  active: [{ button: "Drain", action: "drain", words: "drain" }],
  draining: [UNDRAIN],
  drained: [UNDRAIN, { button: "Remove", action: "remove", words: "remove" }],
  failed: [
    { button: "Use again", action: "add", words: "add" },
    { button: "Give up", action: "remove-lost", words: "remove --lost" },
  ],
};

/** What a change would do, by the node's last report. */
function effectOf(action: Change["action"], disk: Disk, { disks, missing_volumes: missing }: Disks) {
  if (action === "undrain") return "New volumes are placed on it again.";
  if (action === "add") return "Mount it first.";
  if (action === "remove") return "It has no volumes.";
  if (action === "drain") {
    const others = disks.filter((it) => it !== disk && it.state === "active");
    const free = sum([...new Map(others.map((it) => [it.device_number ?? it.path, it.free_bytes ?? 0])).values()]);
    const room = `The other disks of the node have ${size(free)} free.`;
    return (
      <>
        {size(disk.occupied_bytes)} in {counted(disk.volumes, "volume")} would move.{" "}
        {free > disk.occupied_bytes ? room : <Badge is="warn">{room}</Badge>}
      </>
    );
  }
  const left = missing ? (
    <Badge is="bad">{counted(missing, "volume")} must be rebuilt first.</Badge>
  ) : (
    "All of its volumes are rebuilt."
  );
  return <>Only if it never returns: its files can never be used again. {left}</>;
}

function Actions({ datacenter, disks, disk, kind }: { datacenter: string; disks: Disks; disk: Disk; kind?: string }) {
  const [{ node }, { path }] = [disks, disk];
  const open = ({ button, action, words }: Change) => {
    const isFinal = action === "remove-lost";
    const tryRemoval = () => admin.post("disks/{datacenter}", { datacenter }, { node, path, action, dry_run: true });
    const fields = (
      <>
        <p>{effectOf(action, disk, disks)}</p>
        {action.startsWith("remove") && (
          <Live load={tryRemoval}>
            {(trial) => <Facts rows={[["May lose", trial.losses?.join("; ")], noLongerSurvived(trial)]} />}
          </Live>
        )}
        {isFinal && <Confirmation name={node} />}
        <Command text={`meridian disk ${words} ${node} ${path}`} />
      </>
    );
    const send = async () => {
      await admin.post("disks/{datacenter}", { datacenter }, { node, path, action });
      if (action.startsWith("remove")) go("node", datacenter, node);
    };
    edit(`${path} on ${node}`, fields, button, send, isFinal);
  };
  return (
    <>
      {CHANGES[disk.state].map((change) => (
        <Button kind={kind} run={() => open(change)}>
          {change.button}
        </Button>
      ))}
    </>
  );
}

export function addDisk(datacenter: string, node: string) {
  const fields = (
    <>
      <Field label="Directory" name="path" required note="It must exist and be empty." />
      <Field label="Type" name="type" note="ssd, hdd or any other tag." />
      <Command text={`meridian disk add ${node} PATH --type hdd`} />
    </>
  );
  edit(`Add a disk to ${node}`, fields, "Add", ({ path, type }) =>
    admin.post("disks/{datacenter}", { datacenter }, { node, path, type: type || null, action: "add" }),
  );
}

const notesOf = (disk: Disk, { missing_volumes: missing, problem }: Disks) =>
  [
    disk.reason,
    disk.state === "failed" && `${counted(missing, "volume")} to rebuild`,
    disk.state === "draining" && problem,
  ]
    .filter(Boolean)
    .join("; ");

function use({ occupied_bytes: used, free_bytes: free }: Disk, mark: Mark) {
  if (free === null || mark === "failed") return "unknown";
  return (
    <Meter value={mark === "full" ? 1 : used} most={mark === "full" ? 1 : used + free}>
      {size(used)} used, {size(free)} free
    </Meter>
  );
}

const verdictOf = (smart: Disk["smart"]) =>
  smart && (smart.predicts_failure ? <Badge is="bad">predicts its failure</Badge> : (smart.warning ?? "passed"));

export function diskRow(datacenter: string, node: Node, disks: Disks, at: number) {
  const [disk, [mark]] = [disks.disks[at], node.disks[at]];
  return [
    <a class="strong name" href={address("disk", datacenter, node.name, disk.path)}>
      {disk.path}
    </a>,
    disk.type,
    <Detailed note={notesOf(disk, disks) && <span class="name">{notesOf(disk, disks)}</span>}>
      <Badge is={SEVERITIES[mark]}>{mark}</Badge>
    </Detailed>,
    verdictOf(disk.smart) ?? "–",
    use(disk, mark),
    count(disk.volumes),
    <Actions datacenter={datacenter} disks={disks} disk={disk} kind="small" />,
  ];
}

function Smart({ report }: { report: Disk["smart"] }) {
  if (!report) return <Empty>There is no report of smartctl for this disk.</Empty>;
  const { wear_percent: wear, defects, temperature_celsius: celsius, checked_unix_seconds: checked } = report;
  const rows: [string, Child][] = [
    ["Assessment", verdictOf(report)],
    ["Device", report.device],
    ["Serial number", report.serial_number],
    [
      "Wear",
      wear !== null && (
        <Meter value={wear} most={100}>
          {wear} %
        </Meter>
      ),
    ],
    ["Defects", defects !== null && count(defects)],
    ["Temperature", celsius !== null && `${celsius} °C`],
    ["Checked", checked && date(checked * 1000)],
  ];
  return (
    <div class="card">
      <Facts rows={rows} />
    </div>
  );
}

export const DiskPage = ({ path: [datacenter, name, path] }: PageProps) => (
  <Live load={() => admin.get("datacenters/{datacenter}/nodes/{node}", { datacenter, node: name })} every={3000}>
    {({ node, disks }) => {
      const trail: Trail = [
        ["Infrastructure", address("infrastructure")],
        [datacenter, address("infrastructure", datacenter)],
        [name, address("node", datacenter, name)],
      ];
      const at = disks?.disks.findIndex((disk) => disk.path === path) ?? -1;
      if (!disks || at < 0)
        return (
          <>
            <Title text={path} trail={trail} />
            <Empty>{name} does not report such a disk.</Empty>
          </>
        );
      const [disk, [mark]] = [disks.disks[at], node.disks[at]];
      const sharing = disks.disks.filter((it) => it !== disk && it.drives?.some((id) => disk.drives?.includes(id)));
      const inherited = disks.inherited?.find((it) => it.path === path);
      return (
        <>
          <Title text={path} trail={trail}>
            <Actions datacenter={datacenter} disks={disks} disk={disk} />
          </Title>
          <Headline is={SEVERITIES[mark]} title={`The disk ${mark === "failed" ? "has" : "is"} ${mark}.`}>
            {notesOf(disk, disks) && <p>{notesOf(disk, disks)}</p>}
          </Headline>
          <div class="card">
            <Facts
              rows={[
                ["Use", use(disk, mark)],
                ["Type", disk.type],
                ["Volumes", count(disk.volumes)],
                ["Fails together with", sharing.map((it) => it.path).join(", ")],
                ["Files of a former node", inherited && `${inherited.waiting} waiting, ${inherited.kept} unusable`],
              ]}
            />
          </div>
          <Section title="SMART">
            <Smart report={disk.smart} />
          </Section>
        </>
      );
    }}
  </Live>
);
