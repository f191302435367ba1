// Uploads: several files at a time, large ones in parts, with progress that stays while the user goes to other pages.

import { useEffect, useReducer, useState } from "preact/hooks";
import { RequestError } from "../../api/errors";
import { putBytes, s3 } from "../../api/s3";
import { textAt, xml } from "../../api/xml";
import { size, span, sum } from "../../format";
import { Badge, type Children, Failure, Progress } from "../../parts/basics";
import { Button, attempt } from "../../parts/dialogs";
import { refresh } from "../../parts/live";

const MIB = 1024 * 1024;
/** Larger files are sent in parts, so that a lost connection costs one part. */
const SINGLE_MAX = 32 * MIB;
const PART_MIN = 16 * MIB;
const PARTS_MAX = 10_000;
const ATTEMPTS = 4;
const FILES_AT_A_TIME = 3;
const LISTED_MAX = 50;

/** `began` is in Unix milliseconds. */
type Upload = {
  bucket: string;
  key: string;
  file: File;
  sent: number;
  state: "waiting" | "running" | "done" | "failed";
  began: number;
  stop: AbortController;
  error?: unknown;
};

let uploads: Upload[] = [];
let show = () => {};

const isOpen = ({ state }: Upload) => state === "waiting" || state === "running";

/** Repeats a request if it fails because of the network or a busy node. */
async function insistently<T>(run: () => Promise<T>, signal?: AbortSignal) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await run();
    } catch (error) {
      const mayPass = error instanceof RequestError && (error.status === 0 || error.status >= 500);
      if (signal?.aborted || attempt === ATTEMPTS || !mayPass) throw error;
      await new Promise((resolve) => setTimeout(resolve, 500 * 2 ** attempt));
    }
  }
}

async function send(upload: Upload) {
  const {
    bucket,
    key,
    file,
    stop: { signal },
  } = upload;
  const put = (query: Record<string, string>, bytes: Blob, before: number) => {
    const onProgress = (sent: number) => ((upload.sent = Math.min(file.size, before + sent)), show());
    return insistently(() => putBytes(bucket, key, query, bytes, { onProgress, signal }), signal);
  };
  if (file.size <= SINGLE_MAX) return void (await put({}, file, 0));
  const headers = { "content-type": file.type || "application/octet-stream" };
  const uploadId = textAt((await s3("POST", bucket, key, { uploads: "" }, { headers })).document, "UploadId");
  try {
    const [length, parts] = [Math.max(PART_MIN, Math.ceil(file.size / PARTS_MAX / MIB) * MIB), [] as string[]];
    for (let from = 0; from < file.size; from += length) {
      const partNumber = String(parts.length + 1);
      const etag = await put({ partNumber, uploadId }, file.slice(from, from + length), from);
      parts.push(xml("Part", [xml("PartNumber", partNumber), xml("ETag", etag)]));
    }
    await insistently(() => s3("POST", bucket, key, { uploadId }, { body: xml("CompleteMultipartUpload", parts) }));
  } catch (error) {
    await s3("DELETE", bucket, key, { uploadId }).catch(() => {}); // Its parts expire by the bucket's lifecycle.
    throw error;
  }
}

/** Starts waiting uploads, up to the limit of parallel ones. */
function next() {
  const room = FILES_AT_A_TIME - uploads.filter((upload) => upload.state === "running").length;
  for (const upload of uploads.filter((upload) => upload.state === "waiting").slice(0, Math.max(0, room))) {
    Object.assign(upload, { state: "running", began: Date.now() });
    send(upload)
      .then(
        () => (upload.state = "done"),
        (error) => Object.assign(upload, { state: "failed", error }),
      )
      .finally(() => (next(), uploads.some((it) => it.state === "waiting") || refresh()));
  }
  show();
}

function add(bucket: string, files: [key: string, File][]) {
  const added = files.map(([key, file]): Upload => ({
    bucket,
    key,
    file,
    sent: 0,
    state: "waiting",
    began: 0,
    stop: new AbortController(),
  }));
  uploads = uploads.concat(added);
  next();
}

function cancel(upload: Upload) {
  upload.stop.abort();
  if (upload.state === "waiting") upload.state = "failed";
  show();
}

export function cancelUploads() {
  uploads.forEach(cancel);
  uploads = [];
}

export function chooseFiles(bucket: string, folder: string) {
  const input = Object.assign(document.createElement("input"), { type: "file", multiple: true });
  input.onchange = () =>
    add(
      bucket,
      [...input.files!].map((file) => [folder + file.name, file]),
    );
  input.click();
}

/** The files of a dropped file or directory, with their keys. */
async function filesOf(entry: FileSystemEntry, folder: string): Promise<[string, File][]> {
  if (entry.isFile)
    return [[folder + entry.name, await new Promise((...ends) => (entry as FileSystemFileEntry).file(...ends))]];
  const reader = (entry as FileSystemDirectoryEntry).createReader();
  for (let found: [string, File][] = []; ;) {
    const some = await new Promise<FileSystemEntry[]>((...ends) => reader.readEntries(...ends));
    if (!some.length) return found;
    found = found.concat(...(await Promise.all(some.map((it) => filesOf(it, `${folder}${entry.name}/`)))));
  }
}

/** An area that uploads the files and directories that are dropped on it. */
export function DropZone({ bucket, folder, children }: { bucket: string; folder: string } & Children) {
  const [isOver, setOver] = useState(false);
  const onDrop = (event: DragEvent) => {
    event.preventDefault();
    setOver(false);
    const dropped = [...(event.dataTransfer?.items ?? [])].map((item): Promise<[string, File][]> | [string, File][] => {
      const [entry, file] = [item.webkitGetAsEntry(), item.getAsFile()];
      return entry?.isDirectory ? filesOf(entry, folder) : file ? [[folder + file.name, file]] : [];
    });
    attempt(async () => add(bucket, (await Promise.all(dropped)).flat()));
  };
  return (
    <div
      class={isOver ? "stack drop over" : "stack drop"}
      onDragOver={(event) => (event.preventDefault(), setOver(true))}
      onDragLeave={() => setOver(false)}
      onDrop={onDrop}
    >
      {children}
    </div>
  );
}

function line(upload: Upload) {
  const { key, file, sent, state, began, stop } = upload;
  const again = () => (Object.assign(upload, { state: "waiting", sent: 0, stop: new AbortController() }), next());
  const left =
    sent > 0 && Date.now() - began > 2000 && `, ${span(((file.size - sent) / sent) * (Date.now() - began))} left`;
  return (
    <li>
      <div class="row apart">
        <span class="name" title={key}>
          {file.name}
        </span>
        {isOpen(upload) && (
          <Button kind="small" run={() => cancel(upload)}>
            Cancel
          </Button>
        )}
        {state === "failed" && (
          <Button kind="small" run={again}>
            Try again
          </Button>
        )}
        {state === "done" && <Badge is="ok">{size(file.size)}</Badge>}
      </div>
      {state === "running" && (
        <Progress label={`Upload of ${file.name}`} done={sent} total={file.size}>
          {size(sent)} of {size(file.size)}
          {left}
        </Progress>
      )}
      {state === "failed" && (stop.signal.aborted ? <small>cancelled</small> : <Failure error={upload.error} />)}
    </li>
  );
}

export function Uploads() {
  const [, redraw] = useReducer((count: number) => count + 1, 0);
  const hide = () => ((uploads = []), show());
  useEffect(() => {
    show = () => redraw(undefined);
    const listening = new AbortController();
    addEventListener("hashchange", () => uploads.every(({ state }) => state === "done") && hide(), listening);
    addEventListener("beforeunload", (event) => void (uploads.some(isOpen) && event.preventDefault()), listening);
    return () => listening.abort();
  }, []);
  if (!uploads.length) return null;
  const [open, failed] = [uploads.filter(isOpen).length, uploads.filter(({ state }) => state === "failed").length];
  const title = open
    ? `${open} of ${uploads.length} uploads are left`
    : failed
      ? `${failed} of ${uploads.length} uploads did not complete`
      : "Uploads are complete";
  const order = ["failed", "running", "waiting", "done"].flatMap((state) => uploads.filter((it) => it.state === state));
  return (
    <aside class="card uploads" aria-label="Uploads">
      <div class="row apart">
        <strong role="status">{title}</strong>
        {open ? (
          <Button kind="small" run={() => uploads.filter(isOpen).forEach(cancel)}>
            Cancel all
          </Button>
        ) : (
          <Button kind="small" run={hide}>
            Close
          </Button>
        )}
      </div>
      {open > 0 && uploads.length > 1 && (
        <Progress
          label="All uploads"
          done={sum(uploads.map((it) => it.sent))}
          total={sum(uploads.map((it) => it.file.size))}
        />
      )}
      <ul tabIndex={0}>{order.slice(0, LISTED_MAX).map(line)}</ul>
    </aside>
  );
}
