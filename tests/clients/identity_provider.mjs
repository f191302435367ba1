// An OpenID Connect provider for the tests: the package oidc-provider, with a login form that takes any name.
//
// Usage: node identity_provider.mjs PORT REDIRECT_URI [CERTIFICATE KEY]
// The name `ann+readers+writers` is the user ann in two groups. POST /mint signs any claims with the provider's key.

import { createSign, generateKeyPairSync, randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { text } from "node:stream/consumers";

const { default: Provider } = await import(`${process.env.OIDC_MODULES}/node_modules/oidc-provider/lib/index.js`);
const [port, redirect, certificate, key] = process.argv.slice(2);
const [kid, { privateKey }] = [randomUUID(), generateKeyPairSync("rsa", { modulusLength: 2048 })];
const provider = new Provider(`${certificate ? "https" : "http"}://127.0.0.1:${port}`, {
  clients: [{ client_id: "console", token_endpoint_auth_method: "none", redirect_uris: [redirect] }],
  jwks: { keys: [{ ...privateKey.export({ format: "jwk" }), kid }] },
  claims: { openid: ["sub"], profile: ["preferred_username", "groups"] },
  conformIdTokenClaims: false,
  features: { devInteractions: { enabled: false } },
  findAccount(_, sub) {
    const [name, ...groups] = sub.split("+");
    return { accountId: sub, claims: () => ({ sub, preferred_username: name, groups }) };
  },
});
const standard = provider.callback();

async function respond(request, response) {
  if (request.url === "/mint") {
    const parts = [JSON.stringify({ alg: "RS256", kid }), await text(request)];
    const signed = parts.map((part) => Buffer.from(part).toString("base64url")).join(".");
    return response.end(`${signed}.${createSign("sha256").update(signed).sign(privateKey, "base64url")}`);
  }
  if (!request.url.startsWith("/interaction/")) return standard(request, response);
  if (request.method === "GET") {
    response.setHeader("content-type", "text/html");
    return response.end("<form method=post><label>Login <input name=login></label><button>Continue</button></form>");
  }
  const accountId = new URLSearchParams(await text(request)).get("login");
  const grant = new provider.Grant({ accountId, clientId: "console" });
  grant.addOIDCScope("openid profile");
  await provider.interactionFinished(request, response, {
    login: { accountId },
    consent: { grantId: await grant.save() },
  });
}

const tls = certificate && { cert: readFileSync(certificate), key: readFileSync(key) };
(tls ? https.createServer(tls, respond) : http.createServer(respond)).listen(port, "127.0.0.1");
