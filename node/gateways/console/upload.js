// Uploads: several files at a time, large ones in parts, with progress that stays while the user goes to other pages.

import { textOf } from "./api.js";
import { badge, failure, h, update } from "./dom.js";
import { size, span } from "./format.js";

const MIB = 1024 * 1024;
/** Larger files are sent in parts, so that a lost connection costs one part. */
const SINGLE_MAX = 32 * MIB;
const PART_MIN = 16 * MIB;
const PARTS_MAX = 10_000;
const ATTEMPTS = 4;
const FILES_AT_A_TIME = 3;

/**
 * @typedef {object} Upload
 * @property {string} bucket @property {string} key @property {File} file
 * @property {number} sent @property {"waiting" | "running" | "done" | "failed"} state
 * @property {number} began @property {unknown} error @property {AbortController} stop
 */

/** @type {Upload[]} */
let uploads = [];
/** @type {import("./app.js").Context | null} */
let context = null;
const panel = h("aside.uploads", { "aria-label": "Uploads", hidden: true });

/** @param {Upload} upload */
function row(upload) {
  const { file, sent, state, began, stop } = upload;
  const seconds = (Date.now() - began) / 1000;
  const left = sent > 0 ? ((file.size - sent) / sent) * seconds * 1000 : null;
  const states = {
    waiting: "waits",
    running: `${size(sent)} of ${size(file.size)}${left && seconds > 2 ? `, ${span(left)} left` : ""}`,
    done: badge("ok", size(file.size)),
    failed: stop.signal.aborted ? "cancelled" : failure(upload.error),
  };
  const isOpen = state === "waiting" || state === "running";
  const again = () => (Object.assign(upload, { state: "waiting", sent: 0, stop: new AbortController() }), next());
  return h(
    "li",
    {},
    h(
      "div.row",
      {},
      h("span.name", { title: upload.key }, file.name),
      isOpen && h("button.small", { type: "button", onclick: () => cancel(upload) }, "Cancel"),
      state === "failed" && h("button.small", { type: "button", onclick: again }, "Try again"),
    ),
    state === "running"
      ? h("progress", { max: file.size || 1, value: sent, "aria-label": `Upload of ${file.name}` })
      : null,
    h("small", {}, states[state]),
  );
}

function show() {
  if (!panel.isConnected) document.body.append(panel);
  panel.hidden = !uploads.length;
  const open = uploads.filter((upload) => upload.state !== "done" && upload.state !== "failed").length;
  const hide = () => ((uploads = []), show());
  update(
    panel,
    h(
      "div.row",
      {},
      h("strong", { role: "status" }, open ? `${open} of ${uploads.length} uploads are left` : "Uploads are complete"),
      !open && h("button.small", { type: "button", onclick: hide }, "Close"),
    ),
    h("ul", {}, uploads.slice(0, 50).map(row)),
  );
}

/** @param {Upload} upload */
function cancel(upload) {
  upload.stop.abort();
  if (upload.state === "waiting") upload.state = "failed";
  show();
}

/**
 * Runs a request, and repeats it if it fails because of the network or a busy server.
 * @template T @param {AbortSignal} signal @param {() => Promise<T>} run
 */
async function insistently(signal, run) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await run();
    } catch (error) {
      const status = /** @type {any} */ (error).status;
      if (signal.aborted || attempt === ATTEMPTS || (status !== 0 && status < 500)) throw error;
      await new Promise((resolve) => setTimeout(resolve, 500 * 2 ** attempt));
    }
  }
}

/** @param {Upload} upload @param {import("./api.js").Api} api */
async function send(upload, api) {
  const { bucket, key, file, stop } = upload;
  const progress = (/** @type {number} */ before) => (/** @type {number} */ sent) => {
    upload.sent = Math.min(file.size, before + sent);
    show();
  };
  if (file.size <= SINGLE_MAX) {
    await insistently(stop.signal, () => api.send(bucket, key, {}, file, progress(0), stop.signal));
    return;
  }
  const headers = { "content-type": file.type || "application/octet-stream" };
  const { document } = await api.s3("POST", bucket, key, { uploads: "" }, { headers });
  const uploadId = textOf(document, "UploadId");
  try {
    const length = Math.max(PART_MIN, Math.ceil(file.size / PARTS_MAX / MIB) * MIB);
    const parts = [];
    for (let from = 0, number = 1; from < file.size; from += length, number++) {
      const bytes = file.slice(from, from + length);
      const query = { partNumber: String(number), uploadId };
      const etag = await insistently(stop.signal, () =>
        api.send(bucket, key, query, bytes, progress(from), stop.signal),
      );
      parts.push(`<Part><PartNumber>${number}</PartNumber><ETag>${etag.replaceAll('"', "")}</ETag></Part>`);
    }
    const body = `<CompleteMultipartUpload>${parts.join("")}</CompleteMultipartUpload>`;
    await insistently(new AbortController().signal, () => api.s3("POST", bucket, key, { uploadId }, { body }));
  } catch (error) {
    await api.s3("DELETE", bucket, key, { uploadId }).catch(() => {}); // its parts expire by the bucket's lifecycle
    throw error;
  }
}

/** Starts waiting uploads, up to the limit of parallel uploads. */
function next() {
  const running = uploads.filter((upload) => upload.state === "running").length;
  const waiting = uploads.filter((upload) => upload.state === "waiting");
  for (const upload of waiting.slice(0, Math.max(0, FILES_AT_A_TIME - running))) {
    const { api, refresh } = /** @type {import("./app.js").Context} */ (context);
    Object.assign(upload, { state: "running", began: Date.now() });
    send(upload, api)
      .then(() => (upload.state = "done"))
      .catch((error) => Object.assign(upload, { state: "failed", error }))
      .finally(() => (show(), next(), refresh()));
  }
  show();
}

/**
 * @param {import("./app.js").Context} current @param {string} bucket @param {string} folder
 * @param {Iterable<File>} files
 */
function add(current, bucket, folder, files) {
  context = current;
  for (const file of files) {
    const key = folder + (file.webkitRelativePath || file.name);
    uploads.push({ bucket, key, file, sent: 0, state: "waiting", began: 0, error: null, stop: new AbortController() });
  }
  next();
}

/** @param {import("./app.js").Context} context @param {string} bucket @param {string} folder */
export function chooseFiles(context, bucket, folder) {
  const input = h("input", { type: "file", multiple: true, hidden: true, "aria-label": "Files to upload" });
  input.onchange = () => (add(context, bucket, folder, input.files), input.remove());
  document.body.append(input);
  input.click();
}

/**
 * An area that uploads the files that are dropped on it.
 * @param {import("./app.js").Context} context
 * @param {string} bucket @param {string} folder @param {...import("./dom.js").Child} children */
export function dropZone(context, bucket, folder, ...children) {
  const mark = (/** @type {DragEvent} */ event, /** @type {boolean} */ isOver) => {
    event.preventDefault();
    /** @type {Element} */ (event.currentTarget).classList.toggle("over", isOver);
  };
  return h(
    "div.drop",
    {
      ondragover: (/** @type {DragEvent} */ event) => mark(event, true),
      ondragleave: (/** @type {DragEvent} */ event) => mark(event, false),
      ondrop: (/** @type {DragEvent} */ event) => {
        mark(event, false);
        add(context, bucket, folder, event.dataTransfer?.files ?? []);
      },
    },
    children,
  );
}

// Clears the list of uploads when the user goes to another page and all uploads are complete.
addEventListener("hashchange", () => {
  if (uploads.length && uploads.every((upload) => upload.state === "done")) {
    uploads = [];
    show();
  }
});

addEventListener("beforeunload", (event) => {
  if (uploads.some((upload) => upload.state === "running")) event.preventDefault();
});
