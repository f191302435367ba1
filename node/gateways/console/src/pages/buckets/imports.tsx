// The imports from other stores.

import { type Listed, admin } from "../../api/admin";
import { count, counted, size, span } from "../../format";
import { Badge, Command, Detailed, Progress, type Severity } from "../../parts/basics";
import { Button, Confirmation, confirm } from "../../parts/dialogs";
import { refresh } from "../../parts/live";
import { Table } from "../../parts/table";

type Import = Listed<"imports">;

const STATES: Record<Import["state"], [Severity, string]> = {
  blocked: ["bad", "does not continue"],
  paused: ["warn", "paused"],
  copying: ["busy", "copying"],
  following: ["ok", "follows its source"],
  ending: ["busy", "ending"],
  finished: ["idle", "finished"],
};

function cancel({ name, objects_left: left }: Import) {
  const fields = (
    <>
      <p>
        It ends at once. What it has copied stays. At least {counted(left, "version")} are only in the source, and can
        then no longer be read here.
      </p>
      <Confirmation name={name} />
      <Command text={`meridian import cut-over ${name} --without-source`} />
    </>
  );
  confirm(`Cancel the import ${name}?`, fields, "Cancel it", () =>
    admin.post("imports/{import}", { import: name }, { without_source: true }),
  );
}

function importRow(it: Import) {
  const [[severity, text], isPaused] = [STATES[it.state] ?? ["warn", it.state], it.state === "paused"];
  const problem =
    it.buckets.find((bucket) => bucket.problem)?.problem || (it.errors > 0 && counted(it.errors, "error"));
  const done = Math.max(0, it.objects - it.objects_left);
  return [
    <Detailed note={<span class="name">{it.source}</span>}>
      <strong class="name">{it.name}</strong>
    </Detailed>,
    <Detailed note={problem || (it.behind_ms !== null && `${span(it.behind_ms)} behind`)}>
      <Badge is={problem && severity === "ok" ? "warn" : severity}>{text}</Badge>
    </Detailed>,
    <Progress label={`Import ${it.name}`} done={done} total={it.objects}>
      {count(done)} of {count(it.objects)}, {size(it.bytes_left)} left
    </Progress>,
    `${size(it.rate)}/s`,
    it.left_ms === null ? "unknown" : span(it.left_ms),
    <>
      <Button
        kind="small"
        run={() => admin.post("imports/{import}", { import: it.name }, { paused: !isPaused }).then(refresh)}
      >
        {isPaused ? "Continue" : "Pause"}
      </Button>
      <Button kind="small" run={() => cancel(it)}>
        Cancel
      </Button>
    </>,
  ];
}

export const ImportTable = ({ imports }: { imports: Import[] }) => (
  <Table
    columns={["Import", "State", "Versions", "Rate#", "Time left#", ""]}
    rows={imports.map(importRow)}
    keys={imports.map((it) => it.name)}
    empty={
      <>
        No import is running. Begin one with <code>meridian import start</code>.
      </>
    }
  />
);
