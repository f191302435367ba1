// An OpenID Connect provider for the tests: the package oidc-provider, with a login form that takes any name.
//
// Usage: node identity_provider.mjs PORT CONSOLE [CERTIFICATE KEY]
// The name `ann+readers+writers` is the user ann in two groups. POST /mint signs any claims with the provider's key,
// and POST /mint/ES512 with its second key. The client `confidential` has a secret. Its ID tokens have no groups.
// POST /access returns an access token for the name in the body.

import { generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { text } from "node:stream/consumers";

const { default: Provider } = await import(`${process.env.OIDC_MODULES}/node_modules/oidc-provider/lib/index.js`);
const [port, origin, certificate, key] = process.argv.slice(2);
const redirect = `${origin}/ui/from/127.0.0.1:${port}`;
const [kid, { privateKey }] = [randomUUID(), generateKeyPairSync("rsa", { modulusLength: 2048 })];
const curveKey = generateKeyPairSync("ec", { namedCurve: "P-521" }).privateKey;
const provider = new Provider(`${certificate ? "https" : "http"}://127.0.0.1:${port}`, {
  clients: [
    { client_id: "console", token_endpoint_auth_method: "none", redirect_uris: [redirect] },
    { client_id: "confidential", client_secret: "a secret:+%", redirect_uris: [redirect] },
  ],
  jwks: { keys: [{ ...privateKey.export({ format: "jwk" }), kid }, curveKey.export({ format: "jwk" })] },
  claims: { openid: ["sub"], profile: ["preferred_username", "groups"] },
  conformIdTokenClaims: false,
  features: { devInteractions: { enabled: false } },
  findAccount(context, sub) {
    const [name, ...groups] = sub.split("+");
    const isBare = (use) => use === "id_token" && context.oidc.client.clientId === "confidential";
    return { accountId: sub, claims: (use) => (isBare(use) ? { sub } : { sub, preferred_username: name, groups }) };
  },
});
const standard = provider.callback();

function granted(accountId, clientId) {
  const grant = new provider.Grant({ accountId, clientId });
  grant.addOIDCScope("openid profile");
  return grant.save();
}

async function respond(request, response) {
  if (request.url === "/access") {
    const accountId = await text(request);
    const token = { accountId, clientId: "console", grantId: await granted(accountId, "console") };
    return response.end(await new provider.AccessToken({ ...token, scope: "openid profile" }).save());
  }
  if (request.url.startsWith("/mint")) {
    const hasCurve = request.url.endsWith("ES512");
    const parts = [JSON.stringify(hasCurve ? { alg: "ES512" } : { alg: "RS256", kid }), await text(request)];
    const signed = parts.map((part) => Buffer.from(part).toString("base64url")).join(".");
    const [hash, signer] = hasCurve ? ["sha512", { key: curveKey, dsaEncoding: "ieee-p1363" }] : ["sha256", privateKey];
    return response.end(`${signed}.${sign(hash, Buffer.from(signed), signer).toString("base64url")}`);
  }
  if (!request.url.startsWith("/interaction/")) return standard(request, response);
  if (request.method === "GET") {
    response.setHeader("content-type", "text/html");
    return response.end("<form method=post><label>Login <input name=login></label><button>Continue</button></form>");
  }
  const accountId = new URLSearchParams(await text(request)).get("login");
  const { params } = await provider.interactionDetails(request, response);
  await provider.interactionFinished(request, response, {
    login: { accountId },
    consent: { grantId: await granted(accountId, params.client_id) },
  });
}

const tls = certificate && { cert: readFileSync(certificate), key: readFileSync(key) };
(tls ? https.createServer(tls, respond) : http.createServer(respond)).listen(port, "127.0.0.1");
