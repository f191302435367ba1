// What a user can do with objects, from their folder or from their own page.

import {
  File,
  FileArchive,
  FileAudio,
  FileCode,
  FileImage,
  FileSpreadsheet,
  FileText,
  FileVideo,
  type LucideIcon,
} from "lucide-preact";
import { address } from "../../addresses";
import { deleteAll, link, listKeys, s3, sharedLink } from "../../api/s3";
import { currentKeys, encode } from "../../api/signing";
import { count, date, size } from "../../format";
import { Command, Empty, Note, type Trail } from "../../parts/basics";
import { Field, Form, type Send, type Work, openDialog } from "../../parts/dialogs";
import { Live } from "../../parts/live";

/** The longest validity that S3 accepts for a presigned link. */
const LINK_DAYS_MAX = 7;
/** How much of a text is shown, in bytes. */
const PREVIEW_MAX = 64 << 10;

const ICONS: [RegExp, LucideIcon][] = [
  [/\.(png|jpe?g|gif|webp|avif|svg|bmp|tiff?|heic)$/i, FileImage],
  [/\.(mp4|webm|mov|mkv|avi)$/i, FileVideo],
  [/\.(mp3|wav|ogg|flac|m4a)$/i, FileAudio],
  [/\.(zip|gz|tgz|tar|zst|xz|bz2|7z)$/i, FileArchive],
  [/\.(csv|tsv|xlsx?|ods|parquet)$/i, FileSpreadsheet],
  [/\.(json|ya?ml|toml|xml|html?|css|[jt]sx?|py|rs|go|sh|sql)$/i, FileCode],
  [/\.(txt|md|log|pdf|docx?|odt)$/i, FileText],
];

export const iconOf = (key: string) => ICONS.find(([endings]) => endings.test(key))?.[1] ?? File;

/** The folder of a key, with its slash. */
export const folderOf = (key: string) => key.slice(0, key.lastIndexOf("/") + 1);

/** The links from the list of buckets down to a folder. */
export function trailTo(bucket: string, folder: string): Trail {
  const names = folder.split("/").slice(0, -1);
  const folders = names.map((name, at): Trail[0] => [
    name || "(empty name)",
    address("objects", bucket, names.slice(0, at + 1).join("/") + "/"),
  ]);
  return [["Buckets", address("objects")], [bucket, address("objects", bucket)], ...folders];
}

export async function download(bucket: string, key: string, version?: string) {
  const name = key.slice(folderOf(key).length) || "object";
  const query = {
    "response-content-disposition": `attachment; filename*=UTF-8''${encode(name)}`,
    ...(version && { versionId: version }),
  };
  Object.assign(document.createElement("a"), { href: await link(bucket, key, query), download: name }).click();
}

/** Shows a picture, a film or the start of a text. Markup is shown as text, so nothing in an object can run. */
export function preview(bucket: string, key: string, version?: string) {
  const query: Record<string, string> = version ? { versionId: version } : {};
  const load = async () => {
    const [{ headers }, src] = [await s3("HEAD", bucket, key, query), await link(bucket, key, query)];
    const [kind, length] = [headers.get("content-type")?.split("/")[0], Number(headers.get("content-length"))];
    if (kind === "image") return <img class="preview" src={src} alt={key} />;
    if (kind === "video") return <video class="preview" src={src} controls />;
    if (kind === "audio") return <audio class="preview" src={src} controls />;
    const text = length
      ? (await s3("GET", bucket, key, query, { headers: { range: `bytes=0-${PREVIEW_MAX - 1}` } })).text
      : "";
    if (text.includes("\0")) return <Empty>This type has no preview. Download the object.</Empty>;
    return (
      <>
        <pre tabIndex={0}>{text}</pre>
        {length > PREVIEW_MAX && <Note>These are the first {size(PREVIEW_MAX)}.</Note>}
      </>
    );
  };
  openDialog(key, <Live load={load}>{(content) => content}</Live>);
}

export function share(bucket: string, key: string) {
  const ends = currentKeys()?.ends;
  const send: Send = async ({ days }, { report }) =>
    report(<Command text={await sharedLink(bucket, key, Number(days) * 86_400)} />);
  openDialog(
    "Share a link",
    <Form action="Create the link" send={send}>
      <Note>
        Anybody with the link can read the object until it ends.
        {ends && ` It ends with your session at the latest, ${date(ends)}.`}
      </Note>
      <Field
        label="Valid for, in days"
        name="days"
        type="number"
        value={1}
        min={1}
        max={LINK_DAYS_MAX}
        required
        note={`At most ${LINK_DAYS_MAX}`}
      />
    </Form>,
  );
}

/** Deletes everything whose key begins with `prefix`, until the form is closed. */
export async function deleteBelow(bucket: string, prefix: string, withVersions: boolean, { report, isOpen }: Work) {
  // The deletes may leave markers, which the next page need not pass again. The last listing is from the start.
  let from: Record<string, string> | null = null;
  for (let deleted = 0; isOpen();) {
    const page: Awaited<ReturnType<typeof listKeys>> = await listKeys(bucket, withVersions, { prefix, ...from });
    const entries = page.entries;
    if (!entries.length && !from) return;
    from = withVersions ? null : page.next;
    if (entries.length) await deleteAll(bucket, entries);
    report(`${count((deleted += entries.length))} are deleted${prefix && ` in ${prefix}`} …`);
  }
  throw new Error("Stopped.");
}
