// The writes that have lost against concurrent ones.

import { address } from "../../addresses";
import { type Schema, admin } from "../../api/admin";
import { date, list, size } from "../../format";
import { Badge, Command, Detailed, Note } from "../../parts/basics";
import { Button, closeDialogs, edit, openDialog } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { Table } from "../../parts/table";

const LISTED_MAX = 100;

const written = (side: Schema<"WrittenAt">) => `${side.datacenter}, ${date(side.at_ms)}`;

function conflictRow({ bucket, key, restore_id: id, loser, winner, lost, lost_size: bytes }: Schema<"Conflict">) {
  const note = (
    <p>
      {key} gets the content that was written in {loser.datacenter}. Its present content is replaced.
    </p>
  );
  const restore = () =>
    edit("Restore the write that lost?", note, "Restore", () =>
      admin.post("replication/restore", {}, { bucket, key, id: id! }).then(closeDialogs),
    );
  return [
    key ? (
      <a class="name" href={address("object", bucket, key)}>
        {key}
      </a>
    ) : (
      "the bucket"
    ),
    <Detailed note={written(loser)}>
      {lost}
      {bytes ? `, ${size(bytes)}` : ""}
    </Detailed>,
    written(winner),
    id && (
      <Button kind="small" run={restore}>
        Restore
      </Button>
    ),
  ];
}

/** Ends the health check for this bucket. */
async function review(bucket: string) {
  const { not_marked: silent } = await admin.post("replication/conflicts/review", {}, { bucket });
  const names = Object.keys(silent);
  if (names.length > 0)
    throw new Error(`Those of ${list(names)} are not marked: there is no response. Try again later.`);
  closeDialogs();
}

export const showConflicts = (bucket: string) =>
  openDialog(
    `Conflicts in ${bucket}`,
    <Live load={() => admin.get("replication/conflicts", { bucket, limit: LISTED_MAX })}>
      {(page) => (
        <>
          <Note>
            Two datacenters changed the same object at the same time. All of them show the later change. A write that
            has lost can be restored for a week, unless the object is deleted afterwards. Buckets with versions keep
            both. A late write has taken effect, but its bucket had a new home by then.
          </Note>
          {page.not_asked.length > 0 && (
            <p>
              <Badge is="warn">Those of {list(page.not_asked)} are missing: there is no response.</Badge>
            </p>
          )}
          <Table
            columns={["Object", "Lost", "Won", ""]}
            rows={page.conflicts.map(conflictRow)}
            empty="No write has lost."
          />
          {page.conflicts.length > 0 && <Button run={() => review(bucket)}>Mark as seen</Button>}
          {page.next && (
            <>
              <Note>These are the oldest. The rest:</Note>
              <Command text={`meridian replication conflicts --bucket ${bucket}`} />
            </>
          )}
        </>
      )}
    </Live>,
  );
