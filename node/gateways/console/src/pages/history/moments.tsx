// One moment of a bucket's history: browsing, forking and restoring it.

import { address, go } from "../../addresses";
import { type Schema, admin } from "../../api/admin";
import { s3 } from "../../api/s3";
import { clock, count, counted, date, size, span } from "../../format";
import { Headline, Note, Progress, type Severity } from "../../parts/basics";
import {
  Button,
  Checkbox,
  ClosingForm,
  Confirmation,
  Field,
  type Send,
  closeDialogs,
  confirm,
  edit,
  openDialog,
} from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { Table } from "../../parts/table";

/** A snapshot or a time, as the node takes it and as the user reads it. */
export type Moment = { id: string; text: string };
type Past = { bucket: string; moment: Moment };
type Report = Schema<"RestoreReport">;

const AT = "--at-";
const BUCKET_NAME_MAX = 63;
/** How many pages of differences the preview of a restore counts, and how many keys it lists. */
const [PREVIEW_PAGES_MAX, PREVIEW_KEYS_MAX] = [10, 100];

const Incomplete = () => (
  <Checkbox label="Accept a moment that omits writes of a datacenter that was behind or lost" name="incomplete" />
);

/** The node calls a deleted bucket `NAME~ID`. */
export const isDeleted = (bucket: string) => bucket.includes("~");

export const atTime = (at: number): Moment => ({
  id: new Date(at)
    .toISOString()
    .replace(/\.000|[-:.]/g, "")
    .toLowerCase(),
  text: clock(at),
});

/** The name under which S3 shows a moment, or null if there is none. */
export function pastName(bucket: string, moment: Moment) {
  const name = bucket + AT + moment.id;
  return isDeleted(bucket) || name.length > BUCKET_NAME_MAX ? null : name;
}

/** What the name of a bucket shows, or null if that is an ordinary bucket. */
export async function pastOf(name: string): Promise<Past | null> {
  const place = name.lastIndexOf(AT);
  if (place < 0) return null;
  const head = await s3("HEAD", name).catch(() => null); // The page's own request shows the error.
  const at = Number(head?.headers.get("x-meridian-moment-ms"));
  if (head && !at) return null; // The own name of a fork can have this form too.
  const [bucket, id] = [name.slice(0, place), name.slice(place + AT.length)];
  return { bucket, moment: { id, text: !at ? id : /^\d{8}t/.test(id) ? clock(at) : `${id} (${clock(at)})` } };
}

/** `folder` can be restored from here. */
export const PastNotice = ({ past: { bucket, moment }, folder }: { past: Past; folder?: string }) => (
  <div class="warning row apart">
    <strong>
      This is {bucket} at {moment.text}. It is read-only.
    </strong>
    <div class="row">
      {folder !== undefined && (
        <Button run={() => restore(bucket, moment, folder)}>Restore this {folder ? "folder" : "moment"}</Button>
      )}
      <Button run={() => fork(bucket, moment)}>Fork</Button>
      <a class="button" href={address("history", bucket)}>
        History
      </a>
    </div>
  </div>
);

export function MomentActions({ bucket, moment, kind }: Past & { kind?: string }) {
  const name = pastName(bucket, moment);
  return (
    <>
      {name && (
        <Button kind={kind ?? "primary"} run={() => go("objects", name)}>
          Browse
        </Button>
      )}
      {!isDeleted(bucket) && (
        <Button kind={kind} run={() => restore(bucket, moment, "")}>
          Restore
        </Button>
      )}
      <Button kind={kind} run={() => fork(bucket, moment)}>
        Fork
      </Button>
    </>
  );
}

/** Without a moment, it forks the present. */
export function fork(bucket: string, moment?: Moment) {
  const fields = (
    <>
      <Note>A fork is a private, writable copy. It is made at once, and copies no bytes.</Note>
      <Field label="Name of the new bucket" name="name" required maxLength={BUCKET_NAME_MAX} />
      <Incomplete />
    </>
  );
  edit(`Fork ${bucket}${moment ? ` at ${moment.text}` : ""}`, fields, "Create", async ({ name, incomplete }) => {
    const made = await admin.post(
      "buckets/{bucket}/fork",
      { bucket },
      { name, at: moment?.id, allow_incomplete: !!incomplete },
    );
    go("objects", made.name);
  });
}

/** What a restore would change now. */
async function preview(bucket: string, moment: Moment, prefix: string) {
  const [counts, rows] = [{ revert: 0, undelete: 0, delete: 0 }, [] as preact.ComponentChildren[][]];
  const shown = (it: Schema<"DiffObject"> | null) =>
    it ? `${size(it.size_bytes)}, ${date(it.modified_unix_ms)}` : "–";
  let page: Schema<"DiffPage"> | undefined;
  for (let pages = 0; !page || (page.next && pages < PREVIEW_PAGES_MAX); pages++) {
    page = (await admin.get("buckets/{bucket}/diff", {
      bucket,
      from: moment.id,
      prefix,
      after: page?.next ?? undefined,
    })) as Schema<"DiffPage">;
    for (const { key, from, to } of page.keys) {
      const action = !from ? "delete" : to ? "revert" : "undelete";
      counts[action]++;
      if (rows.length < PREVIEW_KEYS_MAX) rows.push([<span class="name">{key}</span>, action, shown(to), shown(from)]);
    }
  }
  const parts = Object.entries(counts).map(([action, number]) => `${count(number)} to ${action}`);
  const isCut = page.next || counts.revert + counts.undelete + counts.delete > rows.length;
  return (
    <>
      <strong>
        {page.next ? "Among the first keys" : "Objects"}: {parts.join(", ")}.
      </strong>
      {rows.length > 0 && (
        <div class="excerpt" tabIndex={0}>
          <Table columns={["Key", "Action", "Now", "Then"]} rows={rows} />
        </div>
      )}
      {isCut && (
        <p>
          For all keys, run{" "}
          <code>
            meridian bucket diff {bucket} --from {moment.id}
          </code>
        </p>
      )}
      {page.locks && <p class="warning">{page.locks}</p>}
      {page.is_incomplete && <Incomplete />}
    </>
  );
}

function restore(bucket: string, moment: Moment, prefix: string) {
  const send: Send = async ({ incomplete, snapshot }) => {
    await admin.post(
      "buckets/{bucket}/restore",
      { bucket },
      { to: moment.id, prefix, allow_incomplete: !!incomplete, no_snapshot: !snapshot },
    );
    scrollTo(0, 0);
    go("history", bucket);
  };
  openDialog(
    `Restore ${bucket}${prefix && `/${prefix}`} to ${moment.text}?`,
    <Live load={() => preview(bucket, moment, prefix)}>
      {(changes) => (
        <ClosingForm close={closeDialogs} action="Restore" send={send} isDangerous>
          {changes}
          <Checkbox label="Take a snapshot first, so that it can be undone" name="snapshot" isOn />
          <Confirmation name={bucket} />
        </ClosingForm>
      )}
    </Live>,
  );
}

export const isRunning = (report: Report | null) =>
  !!report && ["counting", "writing", "ending"].includes(report.state);

/** The progress or the result of the last restore. */
export function RestoreState({
  history: { bucket, holds },
  report,
}: {
  history: Schema<"BucketHistory">;
  report: Report;
}) {
  const { to, prefix, state, undo, total, restored, deleted, kept, failed } = report;
  const ends: Record<string, [Severity, string]> = {
    done: [report.omits_writes || kept ? "warn" : "ok", "is done"],
    failed: ["bad", "has failed"],
    cancelled: ["warn", "was stopped"],
  };
  const [[severity, text], isOpen] = [ends[state] ?? ["busy", "is running"], isRunning(report) || state === "failed"];
  const stop = () =>
    confirm("Stop the restore?", <p>The keys that it has restored stay.</p>, "Stop", () =>
      admin.delete("buckets/{bucket}/restore", { bucket }),
    );
  const retry = () =>
    edit("Retry the failed keys?", null, "Retry", () =>
      admin.post("buckets/{bucket}/restore", { bucket }, { to, prefix }),
    );
  const keys = (number: number, what: string, examples: string[]) =>
    number > 0 && (
      <details>
        <summary>
          {counted(number, "key")} {what}
        </summary>
        {examples.map((it) => (
          <small class="name">{it}</small>
        ))}
      </details>
    );
  const hasUndo = holds.some((it) => it.kind === "snapshot" && it.name === undo);
  return (
    <Headline is={severity} title={`The restore ${prefix && `of ${prefix} `}to ${to} ${text}`}>
      <p>
        Begun {date(report.started_unix_ms)}: {count(restored)} restored and {count(deleted)} deleted of{" "}
        {counted(total, "key")}
        {state === "counting" && " found so far"}, {size(report.copied_bytes)} copied
        {report.left_ms !== null && `, about ${span(report.left_ms)} left`}.
      </p>
      {isRunning(report) && (
        <Progress
          label="Restored keys"
          done={restored + deleted + kept + failed}
          total={state === "counting" ? undefined : total}
        />
      )}
      {report.problem && <p>{report.problem}</p>}
      {report.omits_writes && <p>A datacenter was behind. Restore again when its writes have arrived.</p>}
      {keys(kept, "changed meanwhile, and left alone", report.kept_keys)}
      {keys(
        failed,
        "could not be restored",
        report.failures.map((it) => `${it.key}: ${it.reason}`),
      )}
      <div class="row">
        {state === "failed" && <Button run={retry}>Retry</Button>}
        {isOpen && <Button run={stop}>Stop</Button>}
        {!isOpen && undo && hasUndo && (
          <Button run={() => restore(bucket, { id: undo, text: undo }, prefix)}>Undo</Button>
        )}
      </div>
    </Headline>
  );
}
