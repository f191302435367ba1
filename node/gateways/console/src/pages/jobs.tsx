// The page Jobs: the restores, imports, backups and conversions of all datacenters.

import { address } from "../addresses";
import { type Schema, admin } from "../api/admin";
import { count, counted, size, span, sum } from "../format";
import { Badge, Command, Detailed, Note, Progress, Section, Silent, Title } from "../parts/basics";
import { Button, Form, Select, type Send, confirm, openDialog } from "../parts/dialogs";
import { Live, refresh } from "../parts/live";
import { Table } from "../parts/table";
import { BackupTable } from "./buckets/backups";
import { ImportTable } from "./buckets/imports";
import { Effects } from "./storage/classes";

type Job = Schema<"JobReport">;

const stateOf = ({ state, problem }: Job, normal: "busy" | "idle") => (
  <Detailed note={problem}>
    <Badge is={state === "failed" ? "bad" : problem ? "warn" : normal}>{state}</Badge>
  </Detailed>
);

function cancel({ kind: job, bucket, datacenter }: Job) {
  const fields = (
    <>
      <p>The keys that it has restored stay.</p>
      <Command text={`meridian jobs cancel ${job} ${bucket}`} />
    </>
  );
  const send = () =>
    admin.delete("datacenters/{datacenter}/jobs/{job}/{bucket}", { datacenter: datacenter!, job, bucket });
  confirm(`Cancel the restore of ${bucket}?`, fields, "Cancel it", send);
}

function restoreRow(job: Job) {
  const [done, total] = [job.done ?? 0, job.state === "counting" ? undefined : (job.done ?? 0) + (job.left ?? 0)];
  return [
    <a class="strong name" href={address("history", job.bucket)}>
      {job.bucket}
    </a>,
    job.datacenter,
    stateOf(job, "busy"),
    <Progress label={`Restore of ${job.bucket}`} done={done} total={total}>
      {count(done)} of {total === undefined ? "…" : count(total)} keys
    </Progress>,
    job.left_ms === null ? "unknown" : span(job.left_ms),
    <Button kind="small" run={() => cancel(job)}>
      Cancel
    </Button>,
  ];
}

/** A conversion follows from the layouts of a class, so cancelling it removes them. */
async function cancelConversion() {
  const classes = (await admin.get("classes")).filter((it) => it.layouts?.length);
  if (!classes.length) throw new Error("No class has a layout. The volumes are already returning to whole copies.");
  /** The class for which the user has seen the effects. */
  let shown = "";
  const send =
    (close: () => void): Send =>
    async ({ name }, { report }) => {
      const isConfirmed = name === shown;
      const it = await admin.put("classes", {}, { name, layouts: [], dry_run: !isConfirmed });
      shown = name;
      if (!isConfirmed) return report(<Effects of={it} next="Press the button again to cancel it." />);
      close();
      await refresh();
    };
  openDialog("Cancel a conversion", (close) => (
    <Form action="Remove its layouts" send={send(close)} isDangerous>
      <Select
        label="Class"
        name="name"
        options={classes.map((it) => [it.name, `${it.name}: ${it.layouts.join(" ")}`])}
      />
      <p>It stops in all datacenters. The volumes that are converted already return to whole copies.</p>
      <Command text="meridian class set CLASS --layout none" />
    </Form>
  ));
}

function conversionRow(node: Schema<"NodeLayouts">) {
  const rate = sum(node.running.map((it) => it.bytes / Math.max(1, it.seconds)));
  const left = node.waiting_bytes - sum(node.running.map((it) => it.bytes));
  const task = (it: Schema<"LayoutWork">) => (
    <Progress label={`Volume ${it.volume}`} done={it.bytes} total={it.bytes_total}>
      {it.task} {it.volume}: {size(it.bytes)} of {size(it.bytes_total)}
    </Progress>
  );
  const held = Object.entries(node.held).map(([reason, held]) => `${counted(held, "volume")} held: ${reason}`);
  return [
    <strong>{node.node}</strong>,
    <>
      {node.running.map(task)}
      {[...node.failures, ...held].map((text) => (
        <div>
          <Badge is="warn">{text}</Badge>
        </div>
      ))}
    </>,
    <Detailed note={counted(node.waiting, "volume")}>{size(node.waiting_bytes)}</Detailed>,
    rate > 0 ? span((1000 * Math.max(0, left)) / rate) : "unknown",
    <Button kind="small" run={cancelConversion}>
      Cancel
    </Button>,
  ];
}

const standingRow = (job: Job) => [
  <a class="strong name" href={address(job.kind === "lifecycle" ? "bucket" : "history", job.bucket)}>
    {job.bucket}
  </a>,
  job.kind,
  job.datacenter ?? "everywhere",
  stateOf(job, "idle"),
];

const load = () => Promise.all([admin.get("jobs/everywhere"), admin.get("imports"), admin.get("replication/status")]);

export const JobsPage = () => (
  <>
    <Title text="Jobs" />
    <Live load={load} every={3000}>
      {([{ jobs, omitted, conversions, silent }, imports, { backups }]) => {
        const more = (...kinds: string[]) => {
          const number = sum(kinds.map((kind) => omitted[kind] ?? 0));
          return (
            number > 0 && (
              <Note>
                {count(number)} more are in <code>meridian jobs</code>.
              </Note>
            )
          );
        };
        const standing = jobs.filter((job) => !["restore", "import", "backup"].includes(job.kind));
        return (
          <>
            <Silent reasons={silent} />
            <Section title="Restores">
              <Table
                columns={["Bucket", "Runs in", "State", "Progress", "Time left#", ""]}
                rows={jobs.filter((job) => job.kind === "restore").map(restoreRow)}
                empty="No restore is running. Begin one in the history of a bucket."
              />
              {more("restore")}
            </Section>
            <Section title="Imports">
              <ImportTable imports={imports.filter((it) => it.state !== "finished")} />
            </Section>
            <Section title="Backups">
              <BackupTable backups={backups} />
            </Section>
            <Section title="Conversions" note="Volumes get the erasure code or the tier of their class.">
              <Table
                columns={["Node", "Doing", "Left#", "Time left#", ""]}
                rows={Object.values(conversions).flat().map(conversionRow)}
                empty="No conversion is waiting."
              />
            </Section>
            <Section title="Lifecycle, schedules and forks">
              <Table
                columns={["Bucket", "Kind", "Runs in", "State"]}
                rows={standing.map(standingRow)}
                empty="No bucket has one."
              />
              {more("lifecycle", "schedule", "fork")}
            </Section>
          </>
        );
      }}
    </Live>
  </>
);
