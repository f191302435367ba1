// Signs requests in the browser with AWS Signature Version 4, so that the secret key never leaves it.
//
// The hash is computed in JavaScript, because browsers offer WebCrypto only to pages that came over HTTPS.

import { Sha256 } from "@aws-crypto/sha256-js";
import { SignatureV4, clearCredentialCache } from "@smithy/signature-v4";
import { RequestError } from "./errors";

/** `ends` is when temporary keys expire, in Unix milliseconds. */
export type Keys = { accessKeyId: string; secretAccessKey: string; sessionToken?: string; ends?: number };
export type Query = Record<string, string>;
/** `path` is encoded, and the names of `headers` are in lower case. */
export type Signable = { method: string; path: string; query: Query; headers?: Query; body?: string };
type Service = "s3" | "meridian";

/** The path prefix of the S3 gateway. Signatures do not include it. */
export const S3_PREFIX = "/ui/s3";
export const UNSIGNED_BODY = { "x-amz-content-sha256": "UNSIGNED-PAYLOAD" };
const DEADLINE_MS = 30_000;

let keys: Keys | null = null;
/** The node's clock minus the browser's, in milliseconds. */
let clockOffset = 0;

export function setKeys(next: Keys | null) {
  keys = next;
  clearCredentialCache();
}

export const currentKeys = () => keys;

/** The node's time, in Unix milliseconds. */
export const now = () => Date.now() + clockOffset;

/** Encodes everything but the unreserved characters of RFC 3986. */
export const encode = (text: string) =>
  encodeURIComponent(text).replace(/[!'()*]/g, (char) => "%" + char.charCodeAt(0).toString(16).toUpperCase());

export const encodePath = (path: string) => path.split("/").map(encode).join("/");

export function withQuery(path: string, query: Query) {
  const pairs = Object.entries(query).map(([name, value]) => `${encode(name)}=${encode(value)}`);
  return pairs.length ? `${path}?${pairs.join("&")}` : path;
}

/** SHA-256, in base64. */
export function digest(text: string) {
  const hash = new Sha256();
  hash.update(text);
  return btoa(String.fromCharCode(...hash.digestSync()));
}

function signer(service: Service) {
  if (!keys) throw new RequestError(403, "You have signed out.");
  // Every service but S3 encodes the path twice.
  const uriEscapePath = service !== "s3";
  return new SignatureV4({ service, region: "us-east-1", credentials: keys, sha256: Sha256, uriEscapePath });
}

const addressed = (request: Signable, host: string) => ({
  ...request,
  protocol: location.protocol,
  hostname: host,
  headers: { ...request.headers, host },
});

export async function signedHeaders(service: Service, request: Signable) {
  const signed = await signer(service).sign(addressed(request, location.host), { signingDate: new Date(now()) });
  const { host: _, ...headers } = signed.headers;
  return headers;
}

/** The path and the query of a link to S3 at `host`, which anybody can open for some seconds. */
export async function presigned(path: string, query: Query, expiresIn: number, host = location.host) {
  const request = addressed({ method: "GET", path, query, headers: UNSIGNED_BODY }, host);
  const hidden = new Set(Object.keys(UNSIGNED_BODY));
  const options = { signingDate: new Date(now()), expiresIn, unsignableHeaders: hidden, unhoistableHeaders: hidden };
  return withQuery(path, (await signer("s3").presign(request, options)).query as Query);
}

/** Like `fetch`, with a deadline and with errors for the user. */
export function fetchOrExplain(address: string, options: RequestInit = {}) {
  return fetch(address, { cache: "no-store", signal: AbortSignal.timeout(DEADLINE_MS), ...options }).catch((error) => {
    const isLate = error instanceof DOMException && error.name === "TimeoutError";
    const what = isLate ? "The node did not respond within 30 seconds." : "The node can't be reached.";
    throw new RequestError(0, what, "Check that it runs and that the network works.");
  });
}

export async function sendSigned(service: Service, request: Signable) {
  const address = withQuery((service === "s3" ? S3_PREFIX : "") + request.path, request.query);
  const send = async () =>
    fetchOrExplain(address, {
      method: request.method,
      body: request.body,
      headers: await signedHeaders(service, request),
    });
  const [assumed, response] = [clockOffset, await send()];
  const offset = Date.parse(response.headers.get("date") ?? "") - Date.now();
  if (response.status !== 403 || !(Math.abs(offset - assumed) > 60_000)) return response;
  // The browser's clock differs from the node's, so the request is signed again with the node's time.
  clockOffset = offset;
  return send();
}
