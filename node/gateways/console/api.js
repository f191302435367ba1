// Requests to the node that served this page: its admin interface, and S3 below /ui/s3.

import { Signer, encode, encodePath, queryText, sha256 } from "./sign.js";

/** The path prefix of the S3 gateway. Signatures do not include this prefix. */
const S3 = "/ui/s3";
/** How long a request may take before it is given up, in milliseconds. */
const DEADLINE = 30_000;
/** How long a sign-in through a provider or the directory lasts, in seconds. */
const SESSION_S = 8 * 3600;

/** A failed request, with advice for the user. */
export class RequestError extends Error {
  /** @param {number} status 0: no response. @param {string} message @param {string} [advice] @param {string} [code] */
  constructor(status, message, advice = "", code = "") {
    super(message);
    this.status = status;
    this.advice = advice;
    this.code = code;
  }
}

/**
 * An element of an S3 response. The responses have no attributes that matter here.
 * @typedef {{name: string, text: string, children: Element[]}} Element
 */

/** @param {string} text */
const unescaped = (text) =>
  text.replace(/&(?:#x([0-9a-f]+)|#(\d+)|(\w+));/gi, (whole, hex, decimal, name) => {
    if (hex || decimal) return String.fromCodePoint(hex ? parseInt(hex, 16) : Number(decimal));
    return { lt: "<", gt: ">", amp: "&", quot: '"', apos: "'" }[/** @type {string} */ (name)] ?? whole;
  });

/**
 * Parses an S3 response. The page's Content Security Policy does not allow the browser's XML parser.
 * @param {string} text
 */
export function parseXml(text) {
  /** @type {Element} */
  const root = { name: "", text: "", children: [] };
  const open = [root];
  for (const [, closing, name, empty, content] of text.matchAll(/<(\/?)([\w:.-]+)[^>]*?(\/?)>|([^<]+)/g)) {
    const last = open[open.length - 1];
    if (content !== undefined) last.text += unescaped(content);
    else if (closing) open.length > 1 && open.pop();
    else {
      const element = { name, text: "", children: [] };
      last.children.push(element);
      if (!empty) open.push(element);
    }
  }
  return root.children[0] ?? root;
}

/**
 * The children with this name.
 * @param {Element} element @param {string} name
 */
export const all = (element, name) => element.children.filter((child) => child.name === name);

/**
 * The text of the first child with this name.
 * @param {Element} element @param {string} name
 */
export const textOf = (element, name) => all(element, name)[0]?.text ?? "";

/**
 * The text at the end of a path of names.
 * @param {Element | null | undefined} element @param {...string} names @returns {string}
 */
export const textAt = (element, ...names) =>
  names.length ? textAt(element && all(element, names[0])[0], ...names.slice(1)) : (element?.text ?? "");

/**
 * An element of a request, as XML. It is left out if its content is missing or false.
 * @param {string} name @param {string | false | null | undefined | (string | false)[]} content Text, or elements.
 */
export function xml(name, content) {
  if (content === null || content === undefined || content === false) return "";
  const inner = Array.isArray(content)
    ? content.filter(Boolean).join("")
    : content.replace(/[<>&\r\n]/g, (char) => `&#${char.charCodeAt(0)};`);
  return `<${name}>${inner}</${name}>`;
}

/**
 * Turns a part of a response into XML again, so that a change keeps what the console does not know.
 * @param {Element} element @returns {string}
 */
export const toXml = ({ name, text, children }) => xml(name, children.length ? children.map(toXml) : text);

/** @param {string} text @returns {Promise<string>} Its SHA-256 in base64. */
export const digest = async (text) => btoa(String.fromCharCode(...(await sha256(new TextEncoder().encode(text)))));

/** @param {string} path @param {RequestInit} [options] */
async function unsigned(path, options) {
  const signal = /** @type {any} */ (AbortSignal).timeout(DEADLINE);
  return fetch(path, { cache: "no-store", signal, ...options }).catch(() => {
    throw new RequestError(0, "The node can't be reached.", "Check that it runs and that the network works.");
  });
}

/**
 * What the node tells everyone about signing in.
 * @param {string} [path] @returns {Promise<any>}
 */
export async function signInFacts(path = "") {
  const response = await unsigned("/ui/sign-in" + path);
  const value = await response.json().catch(() => null);
  if (!response.ok) throw new RequestError(response.status, value?.error ?? `HTTP ${response.status}`);
  return value;
}

/**
 * Gets temporary keys from STS.
 * @param {Record<string, string>} fields @returns {Promise<Keys>}
 */
export async function temporaryKeys(fields) {
  const body = new URLSearchParams({ Version: "2011-06-15", DurationSeconds: String(SESSION_S), ...fields });
  const response = await unsigned(S3 + "/", { method: "POST", body });
  const document = parseXml(await response.text());
  if (!response.ok) throw new RequestError(response.status, textAt(document, "Error", "Message") || "It has failed.");
  const part = (/** @type {string} */ name) => textAt(document.children[0], "Credentials", name);
  return [part("AccessKeyId"), part("SecretAccessKey"), part("SessionToken"), Date.parse(part("Expiration"))];
}

/** @typedef {[accessKey: string, secretKey: string, token?: string, ends?: number]} Keys */

/** @param {number} status */
function adviceFor(status) {
  if (status === 403) return "Sign in with a key that may do this, or let an administrator change the policy.";
  if (status === 404) return "It was deleted, or the name is wrong. What is new can take a few seconds to get here.";
  if (status === 503) return "Try again in a few seconds. If it stays, see the page Replication.";
  if (status === 507) return "Delete objects or raise the quota.";
  return "";
}

export class Api {
  /** @param {string} accessKey @param {string} secretKey @param {string} [token] @param {number} [ends] */
  constructor(accessKey, secretKey, token = "", ends = 0) {
    this.signer = new Signer(accessKey, secretKey, location.host, token);
    /** When the keys expire, in Unix milliseconds; 0: never. */
    this.ends = ends;
    /** Whether the key may use the admin interface. */
    this.isAdmin = false;
  }

  /**
   * @param {string} service @param {string} method @param {string} path @param {Record<string, string>} query
   * @param {{headers?: Record<string, string>, body?: string}} [more]
   */
  async #send(service, method, path, query, more = {}) {
    const base = service === "s3" ? S3 : "";
    const address = `${base}${path}${Object.keys(query).length ? "?" + queryText(query) : ""}`;
    for (let attempt = 0; ; attempt++) {
      const request = { method, path, query, headers: more.headers ?? {} };
      const headers = await this.signer.headers(request, service, more.body ?? "");
      let response;
      try {
        const signal = /** @type {any} */ (AbortSignal).timeout(DEADLINE);
        response = await fetch(address, { method, headers, body: more.body, signal, cache: "no-store" });
      } catch (error) {
        const isLate = error instanceof DOMException && error.name === "TimeoutError";
        const what = isLate ? "The node did not respond within 30 seconds." : "The node can't be reached.";
        throw new RequestError(
          0,
          what,
          "Check that it runs and that the network works. This page tries again by itself.",
        );
      }
      const there = Date.parse(response.headers.get("date") ?? "");
      const offset = there - Date.now();
      // The browser's clock differs from the server's, so the request is signed again with the server's time.
      if (response.status === 403 && attempt === 0 && Math.abs(offset - this.signer.clockOffset) > 60_000) {
        this.signer.clockOffset = offset;
        continue;
      }
      return response;
    }
  }

  /**
   * A request to the admin interface.
   * @param {string} method @param {string} path Encoded.
   * @param {Record<string, string>} [query] @param {unknown} [body]
   * @returns {Promise<any>}
   */
  async admin(method, path, query = {}, body) {
    // A number would round the generation of a disk. So the pages have it as a string.
    const isOfDisks = path.startsWith("vdisks");
    let text = body === undefined ? undefined : JSON.stringify(body);
    if (isOfDisks) text = text?.replace(/("(?:if_)?generation":)"(\d+)"/g, "$1$2");
    /** @type {Record<string, string>} */
    const headers = text === undefined ? {} : { "content-type": "application/json" };
    const response = await this.#send("meridian", method, "/admin/v1/" + path, query, { headers, body: text });
    let content = await response.text();
    if (isOfDisks) content = content.replace(/("generation":)(\d+)/g, '$1"$2"');
    let value;
    try {
      value = content ? JSON.parse(content) : null;
    } catch {
      value = { error: content.slice(0, 200) };
    }
    if (!response.ok) {
      throw new RequestError(response.status, value?.error ?? `HTTP ${response.status}`, adviceFor(response.status));
    }
    return value;
  }

  /** @param {string} path @param {Record<string, string>} [query] */
  get(path, query) {
    return this.admin("GET", path, query);
  }

  /**
   * Like `get`, but returns null if the node responds with 404 or 405.
   * @param {string} path
   */
  async getIfThere(path) {
    return this.get(path).catch((error) => {
      if (error.status === 404 || error.status === 405) return null;
      throw error;
    });
  }

  /**
   * A request to S3.
   * @param {string} method @param {string} bucket @param {string} [key] @param {Record<string, string>} [query]
   * @param {{headers?: Record<string, string>, body?: string}} [more]
   */
  async s3(method, bucket, key = "", query = {}, more = {}) {
    const response = await this.#send("s3", method, objectPath(bucket, key), query, more);
    const text = await response.text();
    const document = parseXml(text);
    // A long copy begins with 200 and reports its failure in the body.
    if (!response.ok || (method !== "GET" && document.name === "Error")) throw s3Error(response.status, document);
    return { document, text, headers: response.headers };
  }

  /** The metrics of this node, as text. */
  async metrics() {
    const response = await this.#send("meridian", "GET", "/metrics", {});
    if (!response.ok) throw new RequestError(response.status, "The metrics can't be read.", adviceFor(response.status));
    return response.text();
  }

  /**
   * Deletes up to 1000 objects or versions. Fails if any of them stays.
   * @param {string} bucket @param {{key: string, version?: string}[]} objects
   */
  async deleteAll(bucket, objects) {
    const items = objects.map(({ key, version }) => xml("Object", [xml("Key", key), xml("VersionId", version)]));
    const body = xml("Delete", [xml("Quiet", "true"), ...items]);
    const headers = { "x-amz-checksum-sha256": await digest(body), "x-amz-sdk-checksum-algorithm": "SHA256" };
    const [kept, ...more] = all(
      (await this.s3("POST", bucket, "", { delete: "" }, { body, headers })).document,
      "Error",
    );
    if (!kept) return;
    const others = more.length ? ` and ${more.length} more` : "";
    throw new RequestError(403, `${textOf(kept, "Key")}${others} can't be deleted: ${textOf(kept, "Message")}`);
  }

  /**
   * Like `link`, at the S3 port: other people need not reach the port of the console.
   * @param {string} bucket @param {string} key @param {number} seconds
   */
  async sharedLink(bucket, key, seconds) {
    const { s3_url: url, s3_port: port } = (await signInFacts()).addresses;
    const { origin, host } = new URL(url ?? Object.assign(new URL(location.href), { port }));
    const path = objectPath(bucket, key);
    return `${origin}${path}?${await this.signer.presigned(path, {}, seconds, host)}`;
  }

  /**
   * Returns a presigned link, which opens an object without an access key.
   * @param {string} bucket @param {string} key
   * @param {number} seconds @param {Record<string, string>} [query] */
  async link(bucket, key, seconds, query = {}) {
    const path = objectPath(bucket, key);
    return `${location.origin}${S3}${path}?${await this.signer.presigned(path, query, seconds)}`;
  }

  /**
   * Sends bytes to S3 with progress, which `fetch` does not report.
   * @param {string} bucket @param {string} key @param {Record<string, string>} query @param {Blob} bytes
   * @param {(sent: number) => void} onProgress @param {AbortSignal} signal
   * @returns {Promise<string>} The ETag.
   */
  async send(bucket, key, query, bytes, onProgress, signal) {
    const path = objectPath(bucket, key);
    /** @type {Record<string, string>} */
    const plain = bytes.type ? { "content-type": bytes.type } : {};
    const headers = await this.signer.headers({ method: "PUT", path, query, headers: plain }, "s3");
    return new Promise((resolve, reject) => {
      const request = new XMLHttpRequest();
      const abort = () => request.abort();
      signal.addEventListener("abort", abort, { once: true });
      request.open("PUT", `${S3}${path}?${queryText(query)}`);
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
}

/** @param {string} bucket @param {string} key */
const objectPath = (bucket, key) => (bucket ? `/${encode(bucket)}${key ? "/" + encodePath(key) : ""}` : "/");

/** @param {number} status @param {Element} document */
function s3Error(status, document) {
  const code = textOf(document, "Code");
  return new RequestError(status, textOf(document, "Message") || code || `HTTP ${status}`, adviceFor(status), code);
}
