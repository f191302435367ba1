// The OpenID Connect providers, on the page Access.

import { warnOfOldRights } from "./access.js";
import { button, command, edit, field, h, section, table } from "./dom.js";

/** @type {[name: string, label: string, note: string][]} */
const MAPPING = [
  ["groups_claim", "Claim with groups", "Users get the policies of the groups with these names."],
  ["policy_claim", "Claim with policies", "Without both claims, a token can only assume roles."],
  ["name_claim", "Claim with the user's name", "Default: sub."],
  ["admin_group", "Group of administrators", "Its members administer the cluster."],
  ["console_client", "Client of the console", "A public client with PKCE. It redirects to this page."],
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
    command("meridian sso add URL --console-client ID --groups-claim groups"),
  ];
  edit(context, "Identity provider", fields, "Save", async ({ url, clients, scopes, ...claims }) => {
    const given = Object.entries(claims).filter(([, value]) => value);
    const changed = {
      url,
      client_ids: [...new Set(words(`${clients} ${claims.console_client}`))],
      thumbprints: settings?.thumbprints ?? [],
      mapping: given.length ? { ...Object.fromEntries(given), scopes: words(scopes) } : null,
    };
    warnOfOldRights(await context.api.admin("PUT", "providers", {}, { account, settings: changed }));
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
    table(["Issuer", "Account", "Clients", "Rights from", ""], rows, "No identity provider is registered."),
    button("New provider", () => editProvider(context)),
  );
}
