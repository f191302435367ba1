// Requests to the S3 gateway of the node that has served this page.

import { RequestError, adviceFor, invalid } from "./errors";
import { signInOptions } from "./session";
import {
  type Query,
  S3_PREFIX,
  UNSIGNED_BODY,
  digest,
  encode,
  encodePath,
  presigned,
  sendSigned,
  signedHeaders,
  withQuery,
} from "./signing";
import { all, keyAt, parseXml, textAt, xml } from "./xml";

const LINK_SECONDS = 3600;

export function objectPath(bucket: string, key = "") {
  // A browser would resolve such a part, and the request would name another key.
  if (key.split("/").some((part) => part === "." || part === "..")) {
    throw invalid("A browser can't reach a key with the part . or ..", "Use another client.");
  }
  return bucket ? `/${encode(bucket)}${key && "/" + encodePath(key)}` : "/";
}

function s3Error(status: number, document: Element | null) {
  const code = textAt(document, "Code");
  return new RequestError(status, textAt(document, "Message") || code || `HTTP ${status}`, adviceFor(status), code);
}

type More = { headers?: Query; body?: string };

export async function s3(method: string, bucket: string, key = "", query: Query = {}, more: More = {}) {
  const response = await sendSigned("s3", { method, path: objectPath(bucket, key), query, ...more });
  const [text, isObject] = [await response.text(), response.ok && method === "GET" && key !== ""];
  const document = isObject ? null : parseXml(text);
  // A long copy begins with 200 and reports its failure in the body.
  if (!response.ok || document?.localName === "Error") throw s3Error(response.status, document);
  return { document, text, headers: response.headers };
}

/** An object, a version or a delete marker. `at` is in Unix milliseconds. */
export type Entry = { key: string; version: string; size: number; at: number; isLatest: boolean; isMarker: boolean };

/** A page of objects or of versions. `next` has the parameters that the query of the next page adds. */
export async function listKeys(bucket: string, withVersions: boolean, query: Query) {
  let page = await listOnce(bucket, withVersions, query);
  // Among many delete markers, a page may be empty although more follows.
  while (!page.entries.length && !page.folders.length && page.next?.["continuation-token"]) {
    page = await listOnce(bucket, withVersions, { ...query, ...page.next });
  }
  return page;
}

async function listOnce(bucket: string, withVersions: boolean, query: Query) {
  const kind: Query = withVersions ? { versions: "" } : { "list-type": "2" };
  const { document } = await s3("GET", bucket, "", { ...kind, "encoding-type": "url", ...query });
  if (!document) throw new RequestError(502, "The listing can't be read.");
  const entries = all(document, "Contents", "Version", "DeleteMarker").map((it): Entry => ({
    key: keyAt(it, "Key"),
    version: textAt(it, "VersionId"),
    size: Number(textAt(it, "Size")),
    at: Date.parse(textAt(it, "LastModified")),
    isLatest: textAt(it, "IsLatest") !== "false",
    isMarker: it.localName === "DeleteMarker",
  }));
  const markers = {
    "key-marker": keyAt(document, "NextKeyMarker"),
    "version-id-marker": textAt(document, "NextVersionIdMarker"),
    "continuation-token": textAt(document, "NextContinuationToken"),
  };
  const next: Query = Object.fromEntries(Object.entries(markers).filter(([, value]) => value));
  const folders = all(document, "CommonPrefixes").map((it) => keyAt(it, "Prefix"));
  return { entries, folders, next: textAt(document, "IsTruncated") === "true" ? next : null };
}

/** Deletes up to 1000 objects or versions. Fails if any of them stays. */
export async function deleteAll(bucket: string, objects: { key: string; version?: string }[]) {
  const items = objects.map(({ key, version }) => xml("Object", [xml("Key", key), xml("VersionId", version || null)]));
  const body = xml("Delete", [xml("Quiet", "true"), ...items]);
  const headers = { "x-amz-checksum-sha256": digest(body), "x-amz-sdk-checksum-algorithm": "SHA256" };
  const { document } = await s3("POST", bucket, "", { delete: "" }, { body, headers });
  if (!document) throw new RequestError(502, "The response can't be read, so some objects may not be deleted.");
  const [kept, ...more] = all(document, "Error");
  if (!kept) return;
  const others = more.length ? ` and ${more.length} more` : "";
  throw new RequestError(403, `${textAt(kept, "Key")}${others} can't be deleted: ${textAt(kept, "Message")}`);
}

/** A link that opens an object in this page for an hour. */
export const link = async (bucket: string, key: string, query: Query = {}) =>
  S3_PREFIX + (await presigned(objectPath(bucket, key), query, LINK_SECONDS));

/** A link to the S3 port: other people need not reach the port of the console. */
export async function sharedLink(bucket: string, key: string, seconds: number) {
  const { s3_url: url, s3_port: port } = (await signInOptions()).addresses;
  const { origin, host } = new URL(url ?? Object.assign(new URL(location.href), { port }));
  return origin + (await presigned(objectPath(bucket, key), {}, seconds, host));
}

type Progress = { onProgress: (sent: number) => void; signal: AbortSignal };

/** Stores an object or a part with progress, which `fetch` does not report, and returns its ETag. */
export async function putBytes(
  bucket: string,
  key: string,
  query: Query,
  bytes: Blob,
  { onProgress, signal }: Progress,
) {
  const path = objectPath(bucket, key);
  const plain = { ...UNSIGNED_BODY, ...(bytes.type && { "content-type": bytes.type }) };
  const headers = await signedHeaders("s3", { method: "PUT", path, query, headers: plain });
  return new Promise<string>((resolve, reject) => {
    if (signal.aborted) return reject(new RequestError(0, "Cancelled."));
    const request = new XMLHttpRequest();
    const abort = () => request.abort();
    signal.addEventListener("abort", abort, { once: true });
    request.open("PUT", withQuery(S3_PREFIX + path, query));
    Object.entries(headers).forEach(([name, value]) => request.setRequestHeader(name, value));
    request.upload.onprogress = (event) => onProgress(event.loaded);
    request.onloadend = () => {
      signal.removeEventListener("abort", abort);
      if (request.status === 200) resolve(request.getResponseHeader("etag") ?? "");
      else if (signal.aborted) reject(new RequestError(0, "Cancelled."));
      else if (request.status === 0) reject(new RequestError(0, "The connection was lost.", "Upload it again."));
      else reject(s3Error(request.status, parseXml(request.responseText)));
    };
    request.send(bytes);
  });
}
