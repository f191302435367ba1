// The history of a bucket: its changes over time, its window, its snapshots, and the space that these hold.

import { Camera, GitFork } from "lucide-preact";
import { type PageProps, address } from "../../addresses";
import { type Schema, admin } from "../../api/admin";
import { nullIf } from "../../api/errors";
import { now } from "../../api/signing";
import { clock, date, exactSpan, list, parseSpan, size, span } from "../../format";
import { Badge, Detailed, Empty, Note, Section, Setting, Title } from "../../parts/basics";
import { Button, Checkbox, Field, type Send, confirm, edit } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { Table } from "../../parts/table";
import { change } from "../buckets/documents";
import { trailTo } from "../objects/actions";
import { type History, hasWindow, held, nameOf, windowOf } from "./held";
import { MomentActions, RestoreState, fork, isDeleted, isRunning } from "./moments";
import { Timeline } from "./timeline";

/** The time between refreshes while a restore runs or space is being measured, in milliseconds. */
const POLL_MS = 1000;
const SPAN = "[1-9][0-9]*[smhd]";

function Kept({ history }: { history: History }) {
  const { bucket, window_ms: window, schedule, space } = history;
  const windowFields = (
    <>
      <Field
        label="Keep every change for"
        name="span"
        pattern={SPAN}
        value={window && exactSpan(window)}
        note="For example 12h or 7d. Empty: off"
      />
      <Note>Nobody can take a window back: a shorter one takes effect only after this one has passed.</Note>
    </>
  );
  const setWindow: Send = ({ span }) =>
    admin.put("buckets/{bucket}/history", { bucket }, { window_ms: span ? parseSpan(span) : null });
  const scheduleFields = (
    <>
      <Field
        label="Interval"
        name="every"
        pattern={SPAN}
        required={!schedule}
        value={schedule ? exactSpan(schedule.every_ms) : "1d"}
        note={`For example 1h or 1d.${schedule ? " Empty: off; the snapshots stay" : ""}`}
      />
      <Field label="Number to keep" name="keep" type="number" min={1} max={500} required value={schedule?.keep ?? 30} />
      <Checkbox
        label="Lock each snapshot for as long as it is to stay. Nobody can remove a lock"
        name="lock"
        isOn={schedule?.lock}
      />
    </>
  );
  const setSchedule: Send = ({ every, keep, lock }) =>
    every
      ? admin.put(
          "buckets/{bucket}/schedule",
          { bucket },
          { every_ms: parseSpan(every), keep: Number(keep), lock: !!lock },
        )
      : admin.delete("buckets/{bucket}/schedule", { bucket });
  return (
    <div class="settings">
      <Setting title="Window" action={!isDeleted(bucket) && change("Window", windowFields, setWindow)}>
        {windowOf(history)}
      </Setting>
      <Setting title="Schedule" action={!isDeleted(bucket) && change("Schedule", scheduleFields, setSchedule)}>
        {schedule
          ? `every ${span(schedule.every_ms)}, keeps ${schedule.keep}${schedule.lock ? ", locked" : ""}`
          : "off"}
      </Setting>
      {(hasWindow(history) || history.holds.length > 0) && (
        <Setting title="Held">
          <Detailed
            note={space && `${size(space.window_bytes)} in the window; measured at ${clock(space.measured_unix_ms)}`}
          >
            {held(space?.total_bytes)}
          </Detailed>
        </Setting>
      )}
    </div>
  );
}

function createSnapshot(bucket: string) {
  const name = (
    <Field label="Name" name="name" required pattern="[a-z0-9\-]+" note="Small letters, digits and hyphens" />
  );
  edit("New snapshot", name, "Create", ({ name }) => admin.post("buckets/{bucket}/snapshots", { bucket }, { name }));
}

function holdRow(bucket: string, hold: Schema<"HoldInfo">) {
  const [snapshot, locked] = [hold.name ?? "", hold.locked_until_unix_ms];
  const length = (
    <Field
      label="From now, for"
      name="span"
      required
      pattern={SPAN}
      note="For example 30d. Nobody can shorten or remove a lock, not even an administrator"
    />
  );
  const lock = () =>
    edit(`Lock ${snapshot}?`, length, "Lock", ({ span }) =>
      admin.put(
        "buckets/{bucket}/snapshots/{snapshot}/lock",
        { bucket, snapshot },
        { locked_until_unix_ms: now() + parseSpan(span) },
      ),
    );
  const remove = () =>
    confirm(`Delete ${snapshot}?`, <p>What only this snapshot keeps is deleted for good.</p>, "Delete", () =>
      admin.delete("buckets/{bucket}/snapshots/{snapshot}", { bucket, snapshot }),
    );
  return [
    <Detailed
      note={
        hold.lost_writes ? (
          <Badge is="bad">It has lost writes with a datacenter</Badge>
        ) : (
          hold.incomplete && <Badge is="warn">incomplete</Badge>
        )
      }
    >
      <strong class="name">{nameOf(hold)}</strong>
    </Detailed>,
    <Detailed note={list(Object.entries(hold.behind).map(([name, at]) => `${name} up to ${clock(at)}`))}>
      {date(hold.time_unix_ms)} in {hold.datacenter}
    </Detailed>,
    locked ? date(locked) : "–",
    held(hold.frees_bytes),
    hold.kind === "snapshot" && (
      <>
        <MomentActions bucket={bucket} moment={{ id: snapshot, text: snapshot }} kind="small" />
        <Button kind="small" run={lock}>
          Lock
        </Button>
        {!locked && (
          <Button kind="small" run={remove}>
            Delete
          </Button>
        )}
      </>
    ),
  ];
}

/** The restore is read first. If it has ended, the holds and the timeline then show its result. */
async function load(bucket: string) {
  const restore = await admin.get("buckets/{bucket}/restore", { bucket }).catch(nullIf(403, 404));
  const history = await admin.get("buckets/{bucket}/history", { bucket });
  const isMeasuring = (hasWindow(history) && !history.space) || history.holds.some((it) => it.frees_bytes === null);
  return { restore, history, isChanging: isRunning(restore) || isMeasuring };
}

export const HistoryPage = ({ path: [name, ...range] }: PageProps) => (
  <Live load={() => load(name)} every={({ isChanging }) => (isChanging ? POLL_MS : 0)}>
    {({ restore, history }) => {
      const { bucket, holds, earlier } = history;
      return (
        <>
          <Title text={`History of ${bucket}`} trail={trailTo(bucket, "").slice(0, isDeleted(bucket) ? 1 : 2)}>
            {!isDeleted(bucket) && (
              <>
                <Button icon={GitFork} run={() => fork(bucket)}>
                  Fork the present
                </Button>
                <Button kind="primary" icon={Camera} run={() => createSnapshot(bucket)}>
                  New snapshot
                </Button>
              </>
            )}
          </Title>
          {isDeleted(bucket) && <p class="warning">This bucket is deleted. Fork a moment to get its objects back.</p>}
          {restore && !isDeleted(bucket) && <RestoreState history={history} report={restore} />}
          {history.since_unix_ms === null ? (
            <Empty>
              Cloud drives and running imports have no history. Other buckets have one once all nodes record it.
            </Empty>
          ) : (
            <Timeline history={history} range={range.map(Number)} version={isRunning(restore)} />
          )}
          <Section title="What is kept">
            <Kept history={history} />
          </Section>
          <Section title="Snapshots and forks" note="Bytes that several keep count only in the total.">
            <Table
              columns={["Name", "Taken", "Locked until", "Deleting frees#", ""]}
              rows={holds.map((hold) => holdRow(bucket, hold)).reverse()}
              empty="There is no snapshot."
            />
          </Section>
          {earlier.length > 0 && (
            <Section title="Deleted buckets of this name">
              {earlier.map((name) => (
                <p>
                  <a href={address("history", name)}>{name}</a>
                </p>
              ))}
            </Section>
          )}
        </>
      );
    }}
  </Live>
);
