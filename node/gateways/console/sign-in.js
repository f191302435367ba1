// The page for signing in: with an access key, a password of the LDAP directory, or an OpenID Connect provider.
//
// A provider is used with the code flow and PKCE (RFC 7636). The node redeems the code, so no token reaches this page.

import { RequestError, digest, signInFacts, temporaryKeys } from "./api.js";
import { failure, field, form, h } from "./dom.js";

/** What this tab has sent to a provider. */
const PENDING = "meridian-sign-in";

const urlSafe = (/** @type {string} */ base64) => base64.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
const random = () => urlSafe(btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(32)))));

/** @param {any} provider */
async function leaveFor({ id, issuer, client_id: client, scopes, redirect_path: path }) {
  const url = new URL(await signInFacts("/" + id));
  const [state, nonce, verifier] = [random(), random(), random()];
  const redirect = new URL(path, location.origin).href;
  const pending = { id, issuer, state, nonce, verifier, redirect, hash: location.hash };
  sessionStorage.setItem(PENDING, JSON.stringify(pending));
  const query = {
    response_type: "code",
    client_id: client,
    redirect_uri: redirect,
    scope: ["openid", ...scopes].join(" "),
    state,
    nonce,
    code_challenge: urlSafe(await digest(verifier)),
    code_challenge_method: "S256",
  };
  Object.entries(query).forEach(([name, value]) => url.searchParams.set(name, value));
  location.assign(url);
}

/** Returns keys if a provider has just sent the browser back here, and otherwise null. */
export async function keysFromProvider() {
  const query = new URLSearchParams(location.search);
  if (!query.has("state")) return null;
  const pending = JSON.parse(sessionStorage.getItem(PENDING) ?? "null");
  sessionStorage.removeItem(PENDING);
  // The code of one provider must never be sent to another.
  const isFromThere = location.origin + location.pathname === pending?.redirect;
  history.replaceState(null, "", "/ui" + (pending?.hash ?? ""));
  const bare = (/** @type {string} */ url) => url.replace(/\/+$/, "");
  const isExpected = isFromThere && query.get("state") === pending.state;
  if (!isExpected || bare(query.get("iss") ?? pending.issuer) !== bare(pending.issuer)) {
    throw new RequestError(403, "This sign-in did not begin in this tab.", "Sign in again.");
  }
  const code = query.get("code");
  if (!code)
    throw new RequestError(403, `The provider has refused: ${query.get("error_description") ?? query.get("error")}`);
  return temporaryKeys({
    Action: "AssumeRoleWithAuthorizationCode",
    ProviderId: pending.id,
    Code: code,
    CodeVerifier: pending.verifier,
    RedirectUri: pending.redirect,
    Nonce: pending.nonce,
  });
}

/** @param {(keys: import("./api.js").Keys) => Promise<void>} enter @param {unknown} [error] Of the last attempt. */
export async function signInPage(enter, error) {
  const { providers, ldap } = await signInFacts().catch(() => ({ providers: [], ldap: false }));
  const name = { required: true, autocomplete: "username", spellcheck: "false" };
  const secret = { required: true, type: "password", autocomplete: "current-password" };
  const byKey = [
    form([field("Access key", "accessKey", name), field("Secret key", "secretKey", secret)], "Sign in", (keys) =>
      enter([keys.accessKey.trim(), keys.secretKey.trim()]),
    ),
    h(
      "p.note",
      {},
      ["The administrator's keys are in the cluster's ", h("code", {}, "ready.json"), "."],
      " Other users see their buckets.",
    ),
    h("p.note", {}, "The secret key stays in this tab: it signs the requests here and is never sent."),
  ];
  const byPassword = form(
    [field("User name", "LDAPUsername", name), field("Password", "LDAPPassword", secret)],
    "Sign in with LDAP",
    async (fields) => enter(await temporaryKeys({ Action: "AssumeRoleWithLDAPIdentity", ...fields })),
  );
  return h(
    "div.sign-in",
    {},
    h("img", { src: "/ui/icon.svg", alt: "", width: 48, height: 48 }),
    h("h1", {}, "Meridian"),
    error ? failure(error) : null,
    providers.map((/** @type {any} */ it) => form([], `Sign in with ${new URL(it.issuer).host}`, () => leaveFor(it))),
    ldap && byPassword,
    providers.length || ldap ? h("details", {}, h("summary", {}, "Use an access key"), byKey) : byKey,
    !isSecureContext &&
      h(
        "p.warning",
        {},
        "This page came without TLS. An attacker in the network could change it and read the key: ",
        "set up TLS, or use an SSH tunnel.",
      ),
  );
}
