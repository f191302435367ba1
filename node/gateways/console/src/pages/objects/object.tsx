// The page of one object: its state in each datacenter, its properties and its versions.

import { Download, Eye, Share2, Trash2 } from "lucide-preact";
import type { ComponentChildren } from "preact";
import type { PageProps } from "../../addresses";
import { type Schema, admin } from "../../api/admin";
import { nullIf } from "../../api/errors";
import { type Entry, listKeys, objectPath, s3 } from "../../api/s3";
import { user } from "../../api/session";
import { encode } from "../../api/signing";
import { capitalised, counted, date, size } from "../../format";
import { Badge, Detailed, Facts, Note, Section, Title } from "../../parts/basics";
import { Button, confirm, edit } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { Table } from "../../parts/table";
import { PastNotice, pastOf } from "../history/moments";
import { download, folderOf, preview, share, trailTo } from "./actions";

const VERSIONS_MAX = 100;
const PROPERTIES = {
  Type: "content-type",
  ETag: "etag",
  Class: "x-amz-storage-class",
  Encryption: "x-amz-server-side-encryption",
  "Locked until": "x-amz-object-lock-retain-until-date",
  "Legal hold": "x-amz-object-lock-legal-hold",
  Expires: "x-amz-expiration",
};

function Properties({ headers }: { headers: Headers }) {
  const own = [...headers.keys()]
    .filter((name) => name.startsWith("x-amz-meta-"))
    .map((name) => [name.slice(11), name]);
  const rows = [...Object.entries(PROPERTIES), ...own].map(([term, name]): [string, ComponentChildren] => {
    const value = headers.get(name)?.replace(/^"|"$/g, "");
    return [term, value && <span class="name">{value}</span>];
  });
  return (
    <Section title="Properties">
      <div class="card">
        <Facts rows={rows} />
      </div>
    </Section>
  );
}

function placeRow(there: Schema<"VersionAt">) {
  const isWhole = there.chunks_here >= there.chunks;
  const state = () => {
    if (there.state === "deleted") return <Badge is="idle">deleted</Badge>;
    if (there.state === "unreachable") return <Badge is="bad">can't be reached</Badge>;
    if (there.state !== "object")
      return <Badge is="warn">{there.state === "nothing" ? "not there yet" : there.state}</Badge>;
    if (!there.wins) return <Badge is="warn">another version</Badge>;
    return isWhole ? (
      <Badge is="ok">complete</Badge>
    ) : (
      <Badge is="warn">
        {there.chunks_here} of {counted(there.chunks, "part")} have arrived
      </Badge>
    );
  };
  const reason =
    there.reason ||
    (there.state === "object" && !isWhole ? "The missing parts are read from another datacenter." : "–");
  return [
    <strong>{there.datacenter}</strong>,
    state(),
    there.written_ms ? `${date(there.written_ms)} in ${there.written_in ?? "?"}` : "–",
    reason,
  ];
}

function restore(bucket: string, { key, version, at, size: bytes }: Entry) {
  const headers = { "x-amz-copy-source": `${objectPath(bucket, key)}?versionId=${encode(version)}` };
  const note = (
    <p>
      The version of {date(at)} ({size(bytes)}) becomes the current one. All others are kept.
    </p>
  );
  edit("Restore this version?", note, "Restore", () => s3("PUT", bucket, key, {}, { headers }));
}

function removeVersion(bucket: string, { key, version, at }: Entry) {
  confirm("Delete this version?", <p>The version of {date(at)} is deleted for good.</p>, "Delete", () =>
    s3("DELETE", bucket, key, { versionId: version }),
  );
}

async function load(bucket: string, key: string) {
  const [past, missing] = [await pastOf(bucket), nullIf(403, 404, 405)];
  const [page, head, explanation] = await Promise.all([
    listKeys(bucket, true, { prefix: key, "max-keys": String(VERSIONS_MAX) }).catch(missing),
    s3("HEAD", bucket, key).catch(missing),
    user.is_admin && !past ? admin.get("replication/explain", { bucket, key }) : null,
  ]);
  return { past, versions: page?.entries.filter((it) => it.key === key), headers: head?.headers, explanation };
}

export const ObjectPage = ({ path: [bucket, key] }: PageProps) => (
  <Live load={() => load(bucket, key)} every={10_000}>
    {({ past, versions, headers, explanation }) => {
      const isKept = versions?.some(({ version }) => version && version !== "null");
      const note = isKept
        ? "Its versions are kept, and can be restored here."
        : "The bucket keeps no versions: only its history can bring the object back.";
      const remove = () => confirm("Delete the object?", <p>{note}</p>, "Delete", () => s3("DELETE", bucket, key));
      const versionRow = (it: Entry) => [
        <Detailed note={it.isLatest && "current"}>{date(it.at)}</Detailed>,
        it.isMarker ? <Badge is="idle">deleted</Badge> : size(it.size),
        <code title={it.version}>{it.version.slice(0, 12)}</code>,
        <>
          {!it.isMarker && !it.isLatest && !past && (
            <Button kind="small" run={() => restore(bucket, it)}>
              Restore
            </Button>
          )}
          {!it.isMarker && (
            <Button
              kind="small quiet"
              icon={Eye}
              label="Preview this version"
              run={() => preview(bucket, key, it.version)}
            />
          )}
          {!it.isMarker && (
            <Button
              kind="small quiet"
              icon={Download}
              label="Download this version"
              run={() => download(bucket, key, it.version)}
            />
          )}
          {isKept && !past && (
            <Button
              kind="small quiet"
              icon={Trash2}
              label="Delete this version"
              run={() => removeVersion(bucket, it)}
            />
          )}
        </>,
      ];
      return (
        <>
          {past && <PastNotice past={past} />}
          <Title text={key.slice(folderOf(key).length) || key} trail={trailTo(bucket, folderOf(key))}>
            {headers && (
              <>
                {!past && (
                  <Button kind="danger" icon={Trash2} run={remove}>
                    Delete
                  </Button>
                )}
                <Button icon={Share2} run={() => share(bucket, key)}>
                  Share
                </Button>
                <Button icon={Eye} run={() => preview(bucket, key)}>
                  Preview
                </Button>
                <Button kind="primary" icon={Download} run={() => download(bucket, key)}>
                  Download
                </Button>
              </>
            )}
          </Title>
          <p>
            {headers ? (
              `${size(Number(headers.get("content-length")))}, written ${date(Date.parse(headers.get("last-modified") ?? ""))}`
            ) : (
              <Badge is="idle">
                {versions?.[0]?.isMarker
                  ? "It is deleted. Its versions are below."
                  : "There is no such object, or you may not read it."}
              </Badge>
            )}
          </p>
          {explanation && (
            <Section title="Where it is" note={`${capitalised(explanation.verdict)}.`}>
              <Table columns={["Datacenter", "State", "Written", "Reason"]} rows={explanation.versions.map(placeRow)} />
            </Section>
          )}
          {headers && <Properties headers={headers} />}
          {versions && (
            <Section title="Versions" note={!isKept && "The bucket keeps no old versions."}>
              <Table
                columns={["Written", "Size#", "Id", ""]}
                rows={versions.map(versionRow)}
                keys={versions.map((it) => it.version)}
                empty="There are none."
              />
              {versions.length === VERSIONS_MAX && <Note>These are the newest {VERSIONS_MAX}.</Note>}
            </Section>
          )}
        </>
      );
    }}
  </Live>
);
