// Signs requests in the browser with AWS Signature Version 4, so that the secret key never leaves it.
// See "Authenticating Requests (AWS Signature Version 4)" in the API reference of Amazon S3.
//
// Browsers offer WebCrypto only to pages that came over HTTPS or from the same machine. Elsewhere the functions of this
// file do the same, more slowly.

const encoder = new TextEncoder();

/** The hash of no bytes. */
const EMPTY_HASH = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
export const UNSIGNED = "UNSIGNED-PAYLOAD";

/** The round constants of SHA-256: fractional parts of the cube roots of the first 64 primes. */
const ROUND = new Uint32Array(64);
/** The initial state: fractional parts of the square roots of the first 8 primes. */
const INITIAL = new Uint32Array(8);
for (let number = 2, found = 0; found < 64; number++) {
  let isPrime = true;
  for (let divisor = 2; divisor * divisor <= number; divisor++) isPrime &&= number % divisor !== 0;
  if (!isPrime) continue;
  if (found < 8) INITIAL[found] = (Math.sqrt(number) % 1) * 2 ** 32;
  ROUND[found++] = (Math.cbrt(number) % 1) * 2 ** 32;
}

/** @param {Uint8Array} message @returns {Uint8Array} */
export function sha256InScript(message) {
  const length = message.length;
  const padded = new Uint8Array(((length + 72) >> 6) << 6);
  padded.set(message);
  padded[length] = 0x80;
  const view = new DataView(padded.buffer);
  view.setUint32(padded.length - 8, Math.floor(length / 2 ** 29));
  view.setUint32(padded.length - 4, length << 3);
  const state = INITIAL.slice();
  const words = new Uint32Array(64);
  /** @param {number} value @param {number} by */
  const rotate = (value, by) => (value >>> by) | (value << (32 - by));
  for (let block = 0; block < padded.length; block += 64) {
    for (let i = 0; i < 16; i++) words[i] = view.getUint32(block + 4 * i);
    for (let i = 16; i < 64; i++) {
      const [early, late] = [words[i - 15], words[i - 2]];
      const small = rotate(early, 7) ^ rotate(early, 18) ^ (early >>> 3);
      const large = rotate(late, 17) ^ rotate(late, 19) ^ (late >>> 10);
      words[i] = words[i - 16] + small + words[i - 7] + large;
    }
    let [a, b, c, d, e, f, g, h] = state;
    for (let i = 0; i < 64; i++) {
      const first = h + (rotate(e, 6) ^ rotate(e, 11) ^ rotate(e, 25)) + ((e & f) ^ (~e & g)) + ROUND[i] + words[i];
      const second = (rotate(a, 2) ^ rotate(a, 13) ^ rotate(a, 22)) + ((a & b) ^ (a & c) ^ (b & c));
      [h, g, f, e, d, c, b, a] = [g, f, e, (d + first) | 0, c, b, a, (first + second) | 0];
    }
    [a, b, c, d, e, f, g, h].forEach((value, i) => (state[i] += value));
  }
  const digest = new DataView(new ArrayBuffer(32));
  state.forEach((value, i) => digest.setUint32(4 * i, value));
  return new Uint8Array(digest.buffer);
}

/** @param {Uint8Array} message @returns {Promise<Uint8Array>} */
export async function sha256(message) {
  if (!globalThis.crypto?.subtle) return sha256InScript(message);
  return new Uint8Array(await crypto.subtle.digest("SHA-256", /** @type {BufferSource} */ (message)));
}

/** @param {Uint8Array} key @param {Uint8Array} message @returns {Uint8Array} */
export function hmacInScript(key, message) {
  const block = new Uint8Array(64);
  block.set(key.length > 64 ? sha256InScript(key) : key);
  /** @param {number} pad @param {Uint8Array} rest */
  const padded = (pad, rest) => {
    const joined = new Uint8Array(64 + rest.length);
    joined.set(block.map((byte) => byte ^ pad));
    joined.set(rest, 64);
    return sha256InScript(joined);
  };
  return padded(0x5c, padded(0x36, message));
}

/** @param {Uint8Array} key @param {string} text @returns {Promise<Uint8Array>} */
async function hmac(key, text) {
  const message = encoder.encode(text);
  if (!globalThis.crypto?.subtle) return hmacInScript(key, message);
  const algorithm = { name: "HMAC", hash: "SHA-256" };
  const raw = /** @type {BufferSource} */ (key);
  const imported = await crypto.subtle.importKey("raw", raw, algorithm, false, ["sign"]);
  return new Uint8Array(await crypto.subtle.sign("HMAC", imported, message));
}

/** @param {Uint8Array} bytes */
const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");

/**
 * Encodes everything but the unreserved characters of RFC 3986.
 * @param {string} text
 */
export const encode = (text) =>
  encodeURIComponent(text).replace(/[!'()*]/g, (char) => "%" + char.charCodeAt(0).toString(16).toUpperCase());

/**
 * The path of an object, whose key may contain slashes.
 * @param {string} path
 */
export const encodePath = (path) => path.split("/").map(encode).join("/");

/** @param {Record<string, string>} query */
export const queryText = (query) =>
  Object.entries(query)
    .map(([name, value]) => `${encode(name)}=${encode(value)}`)
    .sort()
    .join("&");

/**
 * @typedef {object} Signable
 * @property {string} method
 * @property {string} path Already encoded.
 * @property {Record<string, string>} query
 * @property {Record<string, string>} headers With lower-case names; all of them are signed.
 */

export class Signer {
  /** The server's clock minus the browser's, in milliseconds. */
  clockOffset = 0;

  /** @param {string} accessKey @param {string} secretKey @param {string} host @param {string} token Of a session. */
  constructor(accessKey, secretKey, host, token) {
    this.token = token;
    this.accessKey = accessKey;
    this.secretKey = secretKey;
    this.host = host;
    /** @type {Map<string, Promise<Uint8Array>>} */
    this.keys = new Map();
  }

  /** @param {string} service */
  scope(service) {
    const time = new Date(Date.now() + this.clockOffset).toISOString().replace(/[-:]|\.\d+/g, "");
    const day = time.slice(0, 8);
    return { time, day, scope: `${day}/us-east-1/${service}/aws4_request` };
  }

  /** @param {string} day @param {string} service */
  async #derive(day, service) {
    let key = await hmac(encoder.encode("AWS4" + this.secretKey), day);
    for (const part of ["us-east-1", service, "aws4_request"]) key = await hmac(key, part);
    return key;
  }

  /** @param {string} day @param {string} service */
  key(day, service) {
    const name = day + service;
    const known = this.keys.get(name) ?? this.#derive(day, service);
    this.keys.set(name, known);
    return known;
  }

  /**
   * @param {Signable} request @param {string} service @param {string} payload
   * @param {{time: string, day: string, scope: string}} at
   */
  async #signature(request, service, payload, at) {
    const names = Object.keys(request.headers).sort();
    // Every service but S3 encodes the path twice.
    const path = service === "s3" ? request.path : encodePath(request.path);
    const headers = names.map((name) => `${name}:${request.headers[name].trim().replace(/ +/g, " ")}\n`).join("");
    const parts = [request.method, path, queryText(request.query), headers, names.join(";"), payload];
    const digest = hex(await sha256(encoder.encode(parts.join("\n"))));
    const text = ["AWS4-HMAC-SHA256", at.time, at.scope, digest].join("\n");
    return { names: names.join(";"), signature: hex(await hmac(await this.key(at.day, service), text)) };
  }

  /**
   * The headers to send with a request. S3 accepts bodies that are not signed; their bytes are protected by TLS.
   * @param {Signable} request @param {string} service @param {string} [body] A body that is signed.
   * @returns {Promise<Record<string, string>>}
   */
  async headers(request, service, body) {
    const at = this.scope(service);
    const hash = body ? hex(await sha256(encoder.encode(body))) : EMPTY_HASH;
    const payload = body === undefined && service === "s3" ? UNSIGNED : hash;
    /** @type {Record<string, string>} */
    const own = { "x-amz-date": at.time, "x-amz-content-sha256": payload };
    if (this.token) own["x-amz-security-token"] = this.token;
    const headers = { ...request.headers, ...own, host: this.host };
    const { names, signature } = await this.#signature({ ...request, headers }, service, payload, at);
    const credential = `${this.accessKey}/${at.scope}`;
    const authorization = `AWS4-HMAC-SHA256 Credential=${credential}, SignedHeaders=${names}, Signature=${signature}`;
    return { ...request.headers, ...own, authorization };
  }

  /**
   * The query of a link that anybody can open for some time, without a key.
   * @param {string} path Already encoded. @param {Record<string, string>} query @param {number} seconds
   * @param {string} host The host that the link names.
   */
  async presigned(path, query, seconds, host = this.host) {
    const at = this.scope("s3");
    const signed = {
      ...query,
      "X-Amz-Algorithm": "AWS4-HMAC-SHA256",
      "X-Amz-Credential": `${this.accessKey}/${at.scope}`,
      "X-Amz-Date": at.time,
      "X-Amz-Expires": String(seconds),
      "X-Amz-SignedHeaders": "host",
      ...(this.token && { "X-Amz-Security-Token": this.token }),
    };
    const request = { method: "GET", path, query: signed, headers: { host } };
    const { signature } = await this.#signature(request, "s3", UNSIGNED, at);
    return `${queryText(signed)}&X-Amz-Signature=${signature}`;
  }
}
