// What each datacenter would take with it.

import type { Schema } from "../../api/admin";
import { clock, counted, list, size } from "../../format";
import { Badge, Note, Section } from "../../parts/basics";
import type { Status } from "./links";

function Loss({ loss, status }: { loss: Schema<"Exposure">; status: Status }) {
  const [writes, alone, assumed] = [
    loss.writes_without_copy + loss.returning_writes,
    loss.only_here_bytes,
    loss.assumed_copies,
  ];
  // Only a disconnected datacenter itself knows which writes it has accepted since the disconnection.
  const lag = Math.min(
    ...status.links.filter((link) => link.from === loss.datacenter).map((link) => link.durable_ms ?? Infinity),
  );
  const since = Number.isFinite(lag) ? `after ${clock(status.now_ms - lag)}` : "after its last report";
  const notes = [
    loss.lost_copy_bytes > 0 && `The other copy of ${size(loss.lost_copy_bytes)} is missing`,
    writes > 0 && alone > 0 && `${size(alone)} would be unreadable`,
    loss.deletes_without_copy > 0 && `Up to ${counted(loss.deletes_without_copy, "deleted blob")} would return`,
    assumed.length > 0 && `This counts the copies in ${list(assumed)}, which can't be reached`,
    ...loss.missing.map((there) => there.bytes > 0 && `${size(there.bytes)} are not in ${there.datacenter} yet`),
    loss.unmirrored_bytes > 0 && `${size(loss.unmirrored_bytes)} have no copy elsewhere, by their replica code`,
    loss.returning_bytes > 0 && `${size(loss.returning_bytes)} have their only copy here until others are rebuilt`,
    loss.stale && writes > 0 && `Any writes that it accepted ${since} would be lost too`,
  ];
  const what = () => {
    if (writes > 0)
      return (
        <>
          <strong>up to {counted(writes, "write")}</strong> would be lost
        </>
      );
    if (loss.stale)
      return (
        <>
          <strong>amount unknown: </strong>any writes that it accepted {since} would be lost
        </>
      );
    return alone > 0 ? (
      <>
        <strong>{size(alone)}</strong> would be unreadable
      </>
    ) : (
      "no write would be lost"
    );
  };
  const isSafe = writes === 0 && alone === 0 && !loss.stale && assumed.length === 0;
  return (
    <div class="tile">
      <h3>{loss.datacenter}</h3>
      <p>
        <Badge is={isSafe ? "ok" : "warn"}>{what()}</Badge>
      </p>
      {notes.map((note) => note && <Note>{note}</Note>)}
    </div>
  );
}

export function Losses({ status }: { status: Status }) {
  if (status.datacenters.length < 2) return null;
  const tile = ({ name }: { name: string }) => {
    const loss = status.exposure.find((loss) => loss.datacenter === name);
    if (loss) return <Loss loss={loss} status={status} />;
    return (
      <div class="tile">
        <h3>{name}</h3>
        <p>
          <Badge is="warn">unknown: it has not reported</Badge>
        </p>
      </div>
    );
  };
  return (
    <Section title="If a datacenter were lost now">
      <div class="tiles">{status.datacenters.map(tile)}</div>
    </Section>
  );
}
