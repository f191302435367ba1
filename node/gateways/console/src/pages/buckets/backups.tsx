// Backups of buckets in remote stores: their table, and their section in the settings of a bucket.

import { type Schema, admin } from "../../api/admin";
import { invalid } from "../../api/errors";
import { counted, size, span } from "../../format";
import { Badge, Command, Detailed, Note, Section } from "../../parts/basics";
import { Button, Checkbox, Field, type Send, confirm, edit, openDialog } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { Table } from "../../parts/table";

type Backup = Schema<"BackupStatus">;

const showKeys = (bucket: string) =>
  openDialog(
    `Keys of ${bucket}`,
    <>
      <Live load={() => admin.get("buckets/{bucket}/backups/keys", { bucket })}>
        {({ keys }) => (
          <Table
            columns={["Key", "State", "Reason"]}
            rows={keys.map((it) => [<span class="name">{it.key}</span>, it.state, it.reason])}
            empty="There is no such key."
          />
        )}
      </Live>
      <Command text={`meridian backup keys ${bucket}`} />
    </>,
  );

function backupRow(it: Backup) {
  const { bucket, to } = it;
  const end = () =>
    confirm(`End the backup to ${to}?`, <p>The remote keeps its objects.</p>, "End it", () =>
      admin.delete("buckets/{bucket}/backups", { bucket, to }),
    );
  const acknowledge = () =>
    edit("Clear the list of missed keys?", null, "Clear it", () =>
      admin.post("buckets/{bucket}/backups/seen", { bucket }),
    );
  const isKnown = it.state !== "unknown";
  return [
    <strong class="name">{it.prefix ? `${bucket}/${it.prefix}` : bucket}</strong>,
    <Detailed note={`run by ${it.datacenter}${it.deletes ? ", with deletes" : ""}`}>
      <span class="name">{to}</span>
    </Detailed>,
    <Detailed note={it.problem}>
      <Badge is={it.problem || !isKnown || it.failed || it.missed ? "warn" : it.backlog_keys ? "busy" : "ok"}>
        {it.state}
      </Badge>
    </Detailed>,
    it.lag_ms === null ? "unknown" : span(it.lag_ms),
    isKnown ? <Detailed note={size(it.backlog_bytes)}>{counted(it.backlog_keys, "key")}</Detailed> : "unknown",
    <>
      {it.failed + it.skipped + it.escaped + it.missed > 0 && (
        <Button kind="small" run={() => showKeys(bucket)}>
          {it.failed} failed, {it.skipped} skipped
        </Button>
      )}
      {it.missed > 0 && (
        <Button kind="small" run={acknowledge}>
          Acknowledge {it.missed} missed
        </Button>
      )}
      <Button kind="small" run={end}>
        End
      </Button>
    </>,
  ];
}

export const BackupTable = ({ backups }: { backups: Backup[] }) => (
  <Table
    columns={["Bucket", "To", "State", "Lag#", "Backlog#", ""]}
    rows={backups.map(backupRow)}
    empty="There is no backup."
  />
);

function addBackup(bucket: string) {
  const fields = (
    <>
      <Field
        label="Destination"
        name="to"
        required
        note="REMOTE, or REMOTE/BUCKET/PREFIX. Objects arrive unencrypted."
      />
      <Checkbox label="Also delete objects there" name="deletes" />
    </>
  );
  edit("New backup", fields, "Begin", ({ to, deletes }) =>
    admin.post("buckets/{bucket}/backups", { bucket }, { to, deletes: !!deletes }),
  );
}

function copyBack(bucket: string) {
  const send: Send = async ({ from }, { report, isOpen }) => {
    let [after, found] = [null as string | null, 0];
    do {
      const page: Schema<"RestoredPage"> = await admin.post(
        "buckets/{bucket}/backups/restore",
        { bucket },
        { from, after },
      );
      if (page.failures.length) throw invalid(page.failures[0]);
      [after, found] = [page.next, found + page.restored + page.existing];
      report(`${counted(found, "object")} are here. Closing this dialog stops the copy.`);
    } while (after && isOpen());
    if (!found) throw invalid(`${from} has no backup.`);
  };
  edit(
    "Copy a backup into this bucket",
    <Field label="From" name="from" required note="As the destination. Existing keys stay as they are." />,
    "Copy",
    send,
  );
}

export function BucketBackups({ bucket }: { bucket: string }) {
  const load = async () => {
    const { backups, allowed } = await admin.get("buckets/{bucket}/backups", { bucket });
    const all = backups.length ? (await admin.get("replication/status")).backups : [];
    return { allowed, isAny: backups.length > 0, backups: all.filter((it) => it.bucket === bucket) };
  };
  const verify = () =>
    edit("Compare every key?", null, "Compare", () => admin.post("buckets/{bucket}/backups/verify", { bucket }));
  return (
    <Live load={load} every={({ isAny }) => (isAny ? 5000 : 0)}>
      {({ allowed, isAny, backups }) => (
        <Section
          title="Backups"
          actions={
            <>
              {isAny && <Button run={verify}>Verify</Button>}
              <Button run={() => copyBack(bucket)}>Copy back</Button>
              <Button run={() => addBackup(bucket)}>New backup</Button>
            </>
          }
        >
          <BackupTable backups={backups} />
          {allowed.length > 0 && <Note>The owner may replicate to {allowed.join(", ")}.</Note>}
        </Section>
      )}
    </Live>
  );
}
