// The OpenID Connect providers, on the page Access.

import { warnOfOldRights } from "./access.js";
import { button, checkbox, command, edit, field, h, section, table } from "./dom.js";

/** @type {[name: string, label: string, note: string][]} */
const MAPPING = [
  ["groups_claim", "Claim with groups", "Users get the policies of the groups with these names."],
  ["policy_claim", "Claim with policies", "Without both claims, a token can only assume roles."],
  ["name_claim", "Claim with the user's name", "Default: sub."],
  ["admin_group", "Group of administrators", "Its members administer the cluster."],
  ["console_client", "Client of the console", "Its redirect URI is shown in the list of providers."],
];

const words = (/** @type {string} */ text) => text.match(/[^\s,]+/g) ?? [];

/** @param {import("./app.js").Context} context @param {any} [old] */
function editProvider(context, old) {
  const { account, settings } = old ?? {};
  const fields = [
    field("Issuer", "url", { required: true, type: "url", value: settings?.url, readonly: Boolean(settings) }),
    field("Clients", "clients", { value: settings?.client_ids.join(" ") }, "The audiences of accepted tokens."),
    MAPPING.map(([name, label, note]) => field(label, name, { value: settings?.mapping?.[name] }, note)),
    field("Scopes", "scopes", { value: settings?.mapping?.scopes.join(" ") }, "Besides openid."),
    field("Client secret", "secret", { type: "password", autocomplete: "off" }, "For a client that is not public."),
    old?.has_client_secret && checkbox("Remove the stored secret", "isPublic"),
    checkbox("Also read claims from the userinfo endpoint", "userinfo", settings?.mapping?.userinfo),
    checkbox("Save without contacting the provider", "noCheck"),
    command("meridian sso add URL --console-client ID --groups-claim groups"),
  ];
  edit(context, "Identity provider", fields, "Save", async (values) => {
    const { url, clients, scopes, secret, isPublic, userinfo, noCheck, ...claims } = values;
    const given = Object.entries(claims).filter(([, value]) => value);
    const mapping = { ...Object.fromEntries(given), scopes: words(scopes), userinfo: Boolean(userinfo) };
    const changed = {
      url,
      client_ids: [...new Set(words(`${clients} ${claims.console_client}`))],
      thumbprints: settings?.thumbprints ?? [],
      mapping: given.length || userinfo ? mapping : null,
    };
    const request = { account, settings: changed, client_secret: secret || (isPublic ? "" : null) };
    warnOfOldRights(await context.api.admin("PUT", "providers", {}, { ...request, no_check: Boolean(noCheck) }));
  });
}

/** @param {import("./app.js").Context} context @param {any} provider */
function removeProvider(context, { account, settings }) {
  const fields = [h("p", {}, "All of its sessions end."), command(`meridian sso remove ${settings.url}`)];
  const send = () => context.api.admin("POST", "providers/remove", {}, { account, settings }).then(warnOfOldRights);
  edit(context, `Remove ${settings.url}?`, fields, "Remove", send, "danger");
}

/** @param {import("./app.js").Context} context */
export async function providerSection(context) {
  const rows = (await context.api.get("providers")).map((/** @type {any} */ it) => [
    h("strong", {}, it.settings.url),
    it.account,
    it.settings.client_ids.join(", "),
    it.settings.mapping ? "claims and roles" : "roles",
    it.settings.mapping?.console_client ? h("code", {}, location.origin + it.redirect_path) : "",
    h(
      "div.row",
      {},
      button("Change", () => editProvider(context, it), ".small"),
      button("Remove", () => removeProvider(context, it), ".small"),
    ),
  ]);
  return section(
    "Single sign-on",
    null,
    table(["Issuer", "Account", "Clients", "Rights from", "Redirect URI", ""], rows, "No provider is registered."),
    button("New provider", () => editProvider(context)),
  );
}
