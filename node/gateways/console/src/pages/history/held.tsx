// The space that windows, snapshots and forks hold.

import { address } from "../../addresses";
import { type Schema, admin } from "../../api/admin";
import { date, size, span } from "../../format";
import { Section } from "../../parts/basics";
import { Live } from "../../parts/live";
import { Table, nextAfter, usePages } from "../../parts/table";
import { isDeleted } from "./moments";

export type History = Schema<"BucketHistory">;

const PAGE = 20;

export const held = (bytes: number | null | undefined) =>
  bytes === null || bytes === undefined ? "measuring …" : size(bytes);
export const hasWindow = (history: History) => history.window_ms !== null || history.ending_windows.length > 0;
export const nameOf = ({ kind, name }: Schema<"HoldInfo">) =>
  kind === "snapshot" ? name : name ? `the ${kind} ${name}` : `a ${kind}`;

export const windowOf = ({ window_ms: window, ending_windows: ending }: History) => (
  <>
    {window === null ? "off" : span(window)}
    {ending.map((it) => (
      <small>
        The window of {span(it.window_ms)} stays in force until {date(it.until_unix_ms)}.
      </small>
    ))}
  </>
);

/** The bucket of a virtual disk has the disk's id as its name. */
function linkTo(bucket: string) {
  if (!/^d--[0-7][0-9a-v]{9}(~|$)/.test(bucket))
    return (
      <a class="strong name" href={address("history", bucket)}>
        {bucket}
      </a>
    );
  if (isDeleted(bucket))
    return (
      <a class="strong" href={address("vdisks")}>
        Deleted virtual disk {bucket.split("~")[0]}
      </a>
    );
  return (
    <a class="strong" href={address("vdisks", bucket)}>
      Virtual disk {bucket}
    </a>
  );
}

const historyRow = (it: History) => [
  linkTo(it.bucket),
  windowOf(it),
  hasWindow(it) ? held(it.space?.window_bytes) : "–",
  it.holds.length ? (
    <details>
      <summary>{it.holds.length}</summary>
      {it.holds.map((hold) => (
        <small>
          {nameOf(hold)}: {held(hold.frees_bytes)}
        </small>
      ))}
    </details>
  ) : (
    "–"
  ),
  held(it.space?.total_bytes),
];

export function HeldSpace() {
  const { cursor, buttons } = usePages<string>();
  return (
    <Live load={() => admin.get("histories", { after: cursor, limit: PAGE })} every={15_000} inputs={[cursor]}>
      {(histories) =>
        (histories.length > 0 || cursor) && (
          <Section title="Held by history" note="Replaced and deleted objects, without their copies.">
            <Table
              columns={["Bucket", "Window", "In the window#", "Snapshots and forks", "Held#"]}
              rows={histories.map(historyRow)}
              empty="There are no more."
            />
            {buttons(
              nextAfter(
                histories.map((it) => it.bucket),
                PAGE,
              ),
            )}
          </Section>
        )
      }
    </Live>
  );
}
