// The page Protection: what the bytes of each class survive, what is missing, and when the repair will end.

import { Pause, Play } from "lucide-preact";
import { type Schema, admin } from "../api/admin";
import { count, counted, list, size, span, sum } from "../format";
import {
  Badge,
  Command,
  Detailed,
  Headline,
  Note,
  Progress,
  Section,
  type Severity,
  Silent,
  Title,
} from "../parts/basics";
import { Button, edit } from "../parts/dialogs";
import { Live } from "../parts/live";
import { Table } from "../parts/table";

type Protection = Schema<"Protection">;
type Repair = Schema<"DatacenterRepair">;

const isShort = ({ repair, volumes, layouts }: Repair) =>
  repair.short_volumes + repair.mirrors_missing + volumes.incomplete_count + layouts.missing_segments > 0;
const damagedNodes = ({ repair }: Repair) => repair.verification.nodes.map((node) => node.node);

function verdict({ classes, datacenters, silent }: Protection, late: string[]): [Severity, string] {
  const [all, repairs] = [Object.values(classes), Object.values(datacenters)];
  const [unreadable, damaged] = [sum(all.map((it) => it.unreadable_bytes)), repairs.flatMap(damagedNodes)];
  const short = Math.max(sum(all.map((it) => it.short_volumes)), sum(repairs.map((it) => it.volumes.incomplete_count)));
  if (unreadable) return ["bad", `Up to ${size(unreadable)} can't be read from any running node.`];
  if (short) return ["warn", `A copy is missing or can't be reached for ${counted(short, "volume")}.`];
  if (damaged.length) return ["warn", `Files are damaged or missing on ${list(damaged)}.`];
  if (repairs.some(isShort)) return ["warn", "Copies or segments are missing."];
  if (Object.keys(silent).length) return ["warn", `The state of ${list(Object.keys(silent))} is unknown.`];
  if (late.length) return ["warn", `The copies in ${list(late)} are behind: see Replication.`];
  return ["ok", "Every volume has all of its copies."];
}

function survives(
  { nodes_survived: nodes, datacenters_survived: sites, ...it }: Schema<"ClassProtection">,
  isComplete: boolean,
) {
  if (it.unreadable_bytes) return <Badge is="bad">{size(it.unreadable_bytes)} are unreadable</Badge>;
  if (nodes === null) return "what its tier survives";
  if (!nodes) return <Badge is="warn">no node: some bytes depend on one</Badge>;
  const text = sites
    ? `${counted(sites, "datacenter")} or ${counted(nodes, "node")}`
    : `${counted(nodes, "node")}, but no datacenter`;
  return <Badge is={it.short_volumes || !isComplete ? "warn" : "ok"}>{text}</Badge>;
}

function Classes({ classes, datacenters, silent, late }: Protection & { late: string[] }) {
  const repairs = Object.values(datacenters).map((it) => it.repair);
  const seconds = Math.max(0, ...repairs.map((it) => it.seconds_left ?? 0));
  const end = repairs.some((it) => it.paused)
    ? "paused"
    : seconds
      ? `in about ${span(seconds * 1000)}`
      : "not known yet";
  const rows = Object.entries(classes).map(([name, it]) => [
    <strong>{name}</strong>,
    <Detailed note={counted(it.volumes, "volume") + (it.remote_bytes ? `, ${size(it.remote_bytes)} in a tier` : "")}>
      {size(it.bytes)}
    </Detailed>,
    survives(it, !Object.keys(silent).length && !late.length),
    it.short_volumes ? (
      <Detailed note={counted(it.short_volumes, "volume")}>a copy of {size(it.short_bytes)}</Detailed>
    ) : (
      "nothing"
    ),
    it.short_volumes ? end : "–",
  ]);
  return (
    <Table
      columns={["Class", "Data#", "Survives the loss of", "Missing", "Repair ends"]}
      rows={rows}
      empty="Nothing is stored yet."
    />
  );
}

function pause(datacenter: string, paused: boolean) {
  const note = paused ? "It begins no further copy, so lost copies stay missing." : "Lost copies are made again.";
  const [verb, fields] = [
    paused ? "Pause" : "Continue",
    <>
      <p>{note}</p>
      <Command text={`meridian repair ${paused ? "pause" : "resume"}`} />
    </>,
  ];
  edit(
    `${verb} the repair in ${datacenter}?`,
    fields,
    verb,
    () => admin.post("datacenters/{datacenter}/repair", { datacenter }, { paused }),
    paused,
  );
}

function missingCopies({ copies }: Schema<"VolumeListing">) {
  const reason = (live: boolean | null) => (live === null ? "can't be reached" : live ? "has no file" : "does not run");
  const missing = copies.filter(
    (copy) => copy.length === null || (copy.live !== true && (copy.live !== null || copy.node)),
  );
  if (!missing.length) return "a file is incomplete, or a further copy is not made yet";
  return missing.map((copy) => (
    <div>
      {copy.node ?? "a node"} in {copy.datacenter} {reason(copy.live)}
    </div>
  ));
}

function repairRow([name, it]: [string, Repair]) {
  const { repair, volumes, layouts } = it;
  const left = repair.seconds_left ? `, about ${span(repair.seconds_left * 1000)} left` : "";
  const state = () => {
    if (repair.paused) return <Badge is="warn">paused</Badge>;
    if (!repair.copies.length) return isShort(it) ? <Badge is="warn">waits for copies</Badge> : "nothing to do";
    return (
      <Detailed note={`${size(repair.missing_bytes)} at ${size(repair.bytes_per_second)}/s${left}`}>
        <Badge is="busy">copies</Badge>
      </Detailed>
    );
  };
  const [damaged, unchecked] = [damagedNodes(it), Object.keys(repair.verification.silent)];
  const checked = () => {
    if (damaged.length)
      return (
        <Detailed note={<code>meridian repair status</code>}>
          <Badge is="bad">on {list(damaged)}</Badge>
        </Detailed>
      );
    if (unchecked.length) return <Badge is="warn">unknown on {list(unchecked)}</Badge>;
    return <Detailed note={`all read within ${span(it.verified_seconds * 1000)}`}>none known</Detailed>;
  };
  return [
    <strong>{name}</strong>,
    <Detailed note={repair.leaving.length > 0 && `${list(repair.leaving.map((node) => node.name))} leaving`}>
      {state()}
    </Detailed>,
    <Detailed note={layouts.coded_volumes > 0 && `${count(layouts.coded_volumes)} coded`}>
      {count(volumes.volumes)}
    </Detailed>,
    <Detailed note={layouts.missing_segments > 0 && counted(layouts.missing_segments, "segment")}>
      {count(volumes.incomplete_count)}
    </Detailed>,
    checked(),
    <span title={repair.reclaim.reason}>{size(repair.reclaim.bytes + repair.deleted_bytes)}</span>,
    <Button kind="small" icon={repair.paused ? Play : Pause} run={() => pause(name, !repair.paused)}>
      {repair.paused ? "Continue" : "Pause"}
    </Button>,
  ];
}

const copyRow = (copy: Schema<"CopyProgress">) => [
  `volume ${copy.volume}`,
  `${copy.replaces} → ${copy.to}`,
  <Progress label={`Copy of volume ${copy.volume}`} done={copy.bytes} total={copy.bytes_total}>
    {size(copy.bytes)} of {size(copy.bytes_total)}
  </Progress>,
  span(copy.seconds * 1000),
];

export const ProtectionPage = () => (
  <>
    <Title text="Protection" />
    <Live load={() => Promise.all([admin.get("protection"), admin.get("replication/status")])} every={5000}>
      {([protection, { links }]) => {
        const late = [...new Set(links.filter((it) => !["ok", "relayed"].includes(it.state)).map((it) => it.to))];
        const [[severity, title], repairs] = [verdict(protection, late), Object.values(protection.datacenters)];
        const [copies, incomplete] = [
          repairs.flatMap((it) => it.repair.copies),
          repairs.flatMap((it) => it.volumes.incomplete),
        ];
        return (
          <>
            <Headline is={severity} title={title} />
            <Silent reasons={protection.silent} />
            <Section
              title="Storage classes"
              note="What the weakest volume of each class survives now, by the files that running nodes report."
            >
              <Classes {...protection} late={late} />
              <Note>
                The newest writes may not have arrived elsewhere yet: see Replication. A datacenter also needs most of
                its nodes to serve.
              </Note>
            </Section>
            <Section title="Repair">
              <Table
                columns={["Datacenter", "Repair", "Volumes#", "Incomplete#", "Damage", "To be freed#", ""]}
                rows={Object.entries(protection.datacenters).map(repairRow)}
              />
              <Table columns={["Copy", "From → to", "Progress", "Since#"]} rows={copies.map(copyRow)} />
            </Section>
            {incomplete.length > 0 && (
              <Section
                title="The first incomplete volumes"
                note={
                  <>
                    All are in <code>meridian volume list</code>.
                  </>
                }
              >
                <Table
                  columns={["Volume", "Class", "Layout", "Missing"]}
                  rows={incomplete.map((it) => [String(it.volume), it.class, it.layout, missingCopies(it)])}
                />
              </Section>
            )}
          </>
        );
      }}
    </Live>
  </>
);
