// The writes and deletes of a bucket over time. Each bar is a button for the moment before it.

import { address, go } from "../../addresses";
import { type Listed, admin } from "../../api/admin";
import { now } from "../../api/signing";
import { clock, count, counted, size, span, sum } from "../../format";
import { type Child, Section } from "../../parts/basics";
import { Field, Form, type Send, openDialog } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import type { History } from "./held";
import { MomentActions, atTime, pastName } from "./moments";

type Step = Listed<"buckets/{bucket}/activity">;

/** One more is needed if the time does not begin with a bar. */
const BARS_MAX = 60;
/** A longer time is shown in whole minutes. */
const SECONDS_SPAN_MAX_MS = 600_000;

function offer(bucket: string, at: number, note: string, more?: Child) {
  openDialog(
    `${bucket} at ${clock(at)}`,
    <>
      <p>{note}</p>
      <div class="row">
        <MomentActions bucket={bucket} moment={atTime(at)} />
        {more}
      </div>
    </>,
  );
}

/** `length` is that of a step, in milliseconds. */
function Bars({
  history: { bucket, holds, since_unix_ms: since },
  steps,
  length,
}: {
  history: History;
  steps: Step[];
  length: number;
}) {
  const top = Math.max(1, ...steps.map((it) => it.writes + it.deletes));
  const bar = ({ from_unix_ms: from, writes, deletes, bytes }: Step) => {
    const snapshots = holds.filter(
      (it) => it.kind === "snapshot" && it.time_unix_ms >= from && it.time_unix_ms < from + length,
    );
    const text = `${clock(from)}: ${counted(writes, "write")}, ${counted(deletes, "delete")}`;
    const choose = () => {
      const what = `${counted(writes, "write")} of ${size(bytes)}, and ${counted(deletes, "delete")}`;
      const zoom = length > 1000 && (
        <a class="button" href={address("history", bucket, `${from - 1}`, `${from - 1 + length}`)}>
          Zoom in
        </a>
      );
      offer(bucket, Math.max(from - 1, since ?? 0), `In the ${span(length)} after this moment: ${what}.`, zoom);
    };
    // A single delete stays visible beside a million writes.
    const part = (kind: string, value: number) =>
      value > 0 && <i class={kind} style={{ height: `max(2px, ${(100 * value) / top}%)` }} />;
    return (
      <button
        type="button"
        class={snapshots.length ? "marked" : ""}
        aria-label={text}
        title={[text, ...snapshots.map((it) => `Snapshot ${it.name}`)].join("\n")}
        tabIndex={writes + deletes ? 0 : -1}
        onClick={choose}
      >
        {part("deletes", deletes)}
        {part("writes", writes)}
      </button>
    );
  };
  return (
    <figure>
      <small>Up to {count(top)} in a bar</small>
      <div class="timeline" role="group" aria-label="Writes and deletes">
        {steps.map(bar)}
      </div>
      <div class="row apart">
        <small>{clock(steps[0].from_unix_ms)}</small>
        <small>{clock(steps[0].from_unix_ms + steps.length * length)}</small>
      </div>
      <figcaption>
        <ul class="legend">
          <li>
            <i class="writes" />
            {counted(sum(steps.map((it) => it.writes)), "write")}
          </li>
          <li>
            <i class="deletes" />
            {counted(sum(steps.map((it) => it.deletes)), "delete")}
          </li>
          <li>
            <i class="marked" />
            snapshot
          </li>
          <li>A bar is {span(length)}</li>
        </ul>
      </figcaption>
    </figure>
  );
}

/** Counting may read the whole bucket, so it is repeated only after changes, and when `version` changes. */
export function Timeline({
  history,
  range: [start, end],
  version,
}: {
  history: History;
  range: number[];
  version: unknown;
}) {
  const [{ bucket }, since] = [history, history.since_unix_ms ?? 0];
  const load = async () => {
    // A moment includes its whole millisecond. So each bar begins just after a full second, which has a short name.
    // Whole minutes come from stored counts. Seconds are counted from the rows, which takes long in a large bucket.
    const [first, last] = [Math.max(since - 1, start || 0), end || now()];
    const unit = last - first > SECONDS_SPAN_MAX_MS ? 60_000 : 1000;
    const from = Math.floor(first / unit) * unit;
    const to = Math.max(last, from + 1);
    const length = Math.ceil(Math.max(1, last - first) / BARS_MAX / unit) * unit;
    const query = { bucket, from_unix_ms: from + 1, step_ms: length, steps: Math.ceil((to - from) / length) };
    return { to, length, steps: await admin.get("buckets/{bucket}/activity", query) };
  };
  const browse: Send = ({ time }) => {
    const name = pastName(bucket, atTime(Date.parse(time)));
    return name ? go("objects", name) : offer(bucket, Date.parse(time), "To browse this moment, fork it.");
  };
  const local = (at: number) => new Date(at - new Date(at).getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
  return (
    <Section
      title="Writes and deletes"
      note={`Every moment since ${clock(since)} is kept. Choose a bar for the moment before it.`}
      actions={
        start > 0 && (
          <a class="button" href={address("history", bucket)}>
            Show the whole window
          </a>
        )
      }
    >
      <Live load={load} inputs={[version]}>
        {({ to, length, steps }) => (
          <div class="card stack">
            <Bars history={history} steps={steps} length={length} />
            <div class="narrow">
              <Form action="Go to this time" send={browse}>
                <Field label="Local time" name="time" type="datetime-local" step={1} required value={local(to)} />
              </Form>
            </div>
          </div>
        )}
      </Live>
    </Section>
  );
}
