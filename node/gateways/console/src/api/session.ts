// Signing in: with an access key, a password of the LDAP directory, or an OpenID Connect provider.
//
// The secret key stays in the session storage of this tab, until the user signs out or closes the tab. A provider is
// used with the code flow and PKCE (RFC 7636). The node redeems the code, so no token reaches this page.

import { type Schema, admin } from "./admin";
import { RequestError } from "./errors";
import { type Keys, type Query, S3_PREFIX, digest, fetchOrExplain, setKeys } from "./signing";
import { all, parseXml, textAt } from "./xml";

/** The names in the session storage of the keys, and of what this tab has sent to a provider. */
const [KEYS, PENDING] = ["meridian-keys", "meridian-sign-in"];
const SESSION_SECONDS = 8 * 3600;

/** The signed-in user. */
export let user: Schema<"Signer"> = { name: "", is_admin: false, datacenter: "" };

export async function signIn(keys: Keys) {
  setKeys(keys);
  user = await admin.get("signer").catch((error) => {
    setKeys(null);
    if (!(error instanceof RequestError) || error.status !== 403) throw error;
    if (keys.sessionToken) throw new RequestError(403, "The session has ended.", "Sign in again.");
    throw new RequestError(403, "The access key or the secret key is wrong.", "Copy both again, without spaces.");
  });
  sessionStorage.setItem(KEYS, JSON.stringify(keys));
}

export function signOut() {
  sessionStorage.clear();
  setKeys(null);
}

/** Signs in with what a provider has just sent, or with the keys of this tab. Returns false if there are none. */
export async function resume() {
  const given = await keysFromProvider();
  if (given) sessionStorage.setItem(KEYS, JSON.stringify(given));
  const keys: Keys | null = JSON.parse(sessionStorage.getItem(KEYS) ?? "null");
  if (keys) await signIn(keys);
  return keys !== null;
}

async function unsigned<T>(path: string): Promise<T> {
  const response = await fetchOrExplain("/ui/sign-in" + path);
  const value = await response.json().catch(() => null);
  if (!response.ok) throw new RequestError(response.status, value?.error ?? `HTTP ${response.status}`);
  return value;
}

export const signInOptions = () => unsigned<Schema<"SignInOptions">>("");

/** Gets temporary keys from STS. */
export async function temporaryKeys(fields: Query): Promise<Keys> {
  const body = new URLSearchParams({ Version: "2011-06-15", DurationSeconds: String(SESSION_SECONDS), ...fields });
  const response = await fetchOrExplain(S3_PREFIX + "/", { method: "POST", body });
  const document = parseXml(await response.text());
  if (!response.ok) throw new RequestError(403, textAt(document, "Error", "Message") || "It has failed.");
  const part = (name: string) => textAt(all(document)[0], "Credentials", name);
  return {
    accessKeyId: part("AccessKeyId"),
    secretAccessKey: part("SecretAccessKey"),
    sessionToken: part("SessionToken"),
    ends: Date.parse(part("Expiration")),
  };
}

const urlSafe = (base64: string) => base64.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
const random = () => urlSafe(btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(32)))));

export async function leaveFor({ id, issuer, client_id, scopes, redirect_path }: Schema<"SignInProvider">) {
  const url = new URL(await unsigned<string>("/" + id));
  const [state, nonce, verifier] = [random(), random(), random()];
  const redirect = new URL(redirect_path, location.origin).href;
  sessionStorage.setItem(
    PENDING,
    JSON.stringify({ id, issuer, state, nonce, verifier, redirect, hash: location.hash }),
  );
  const query = {
    response_type: "code",
    client_id,
    redirect_uri: redirect,
    scope: ["openid", ...scopes].join(" "),
    state,
    nonce,
    code_challenge: urlSafe(digest(verifier)),
    code_challenge_method: "S256",
  };
  Object.entries(query).forEach(([name, value]) => url.searchParams.set(name, value));
  location.assign(url);
}

/** Returns keys if a provider has just sent the browser back here, and otherwise null. */
async function keysFromProvider() {
  const query = new URLSearchParams(location.search);
  if (!query.has("state")) return null;
  const pending: Query | null = JSON.parse(sessionStorage.getItem(PENDING) ?? "null");
  sessionStorage.removeItem(PENDING);
  // The code of one provider must never be sent to another.
  const isFromThere = location.origin + location.pathname === pending?.redirect;
  history.replaceState(null, "", "/ui" + (pending?.hash ?? ""));
  const bare = (url: string) => url.replace(/\/+$/, "");
  const isExpected = pending && isFromThere && query.get("state") === pending.state;
  if (!isExpected || bare(query.get("iss") ?? pending.issuer) !== bare(pending.issuer)) {
    throw new RequestError(403, "This sign-in did not begin in this tab.", "Sign in again.");
  }
  const [code, refusal] = [query.get("code"), query.get("error_description") ?? query.get("error")];
  if (!code) throw new RequestError(403, `The provider has refused: ${refusal}`);
  return temporaryKeys({
    Action: "AssumeRoleWithAuthorizationCode",
    ProviderId: pending.id,
    Code: code,
    CodeVerifier: pending.verifier,
    RedirectUri: pending.redirect,
    Nonce: pending.nonce,
  });
}
