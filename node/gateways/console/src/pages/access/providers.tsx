// The OpenID Connect providers.

import { type Listed, admin } from "../../api/admin";
import { words } from "../../format";
import { Command, Section } from "../../parts/basics";
import { Button, Checkbox, Field, confirm, edit } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { Table } from "../../parts/table";
import { changeRights } from "./policies";

type Provider = Listed<"providers">;

const MAPPING = [
  ["groups_claim", "Claim with groups", "Users get the policies of the groups with these names."],
  ["policy_claim", "Claim with policies", "Without both claims, a token can only assume roles."],
  ["name_claim", "Claim with the user's name", "Default: sub."],
  ["admin_group", "Group of administrators", "Its members administer the cluster."],
  ["console_client", "Client of the console", "Its redirect URI is shown in the list of providers."],
] as const;

function editProvider(old?: Provider) {
  const settings = old?.settings;
  const fields = (
    <>
      <Field label="Issuer" name="url" required type="url" value={settings?.url} readOnly={!!old} />
      <Field
        label="Clients"
        name="clients"
        value={settings?.client_ids.join(" ")}
        note="The audiences of accepted tokens."
      />
      {MAPPING.map(([name, label, note]) => (
        <Field label={label} name={name} value={settings?.mapping?.[name]} note={note} />
      ))}
      <Field label="Scopes" name="scopes" value={settings?.mapping?.scopes.join(" ")} note="Besides openid." />
      <Field
        label="Client secret"
        name="secret"
        type="password"
        autocomplete="off"
        note="For a client that is not public."
      />
      {old?.has_client_secret && <Checkbox label="Remove the stored secret" name="isPublic" />}
      <Checkbox
        label="Also read claims from the userinfo endpoint"
        name="userinfo"
        isOn={settings?.mapping?.userinfo}
      />
      <Checkbox label="Save without contacting the provider" name="noCheck" />
      <Command text="meridian sso add URL --console-client ID --groups-claim groups" />
    </>
  );
  edit(
    "Identity provider",
    fields,
    "Save",
    ({ url, clients, scopes, secret, isPublic, userinfo, noCheck, ...claims }) => {
      const given = Object.entries(claims).filter(([, value]) => value);
      const changed = {
        url,
        client_ids: [...new Set(words(`${clients} ${claims.console_client}`))],
        thumbprints: settings?.thumbprints ?? [],
        mapping:
          given.length || userinfo
            ? { ...Object.fromEntries(given), scopes: words(scopes), userinfo: !!userinfo }
            : null,
      };
      return changeRights(
        admin.put(
          "providers",
          {},
          {
            account: old?.account,
            settings: changed,
            client_secret: secret || (isPublic ? "" : null),
            no_check: !!noCheck,
          },
        ),
      );
    },
  );
}

function remove({ account, settings }: Provider) {
  const fields = (
    <>
      <p>All of its sessions end.</p>
      <Command text={`meridian sso remove ${settings.url}`} />
    </>
  );
  confirm(`Remove ${settings.url}?`, fields, "Remove", () =>
    changeRights(admin.post("providers/remove", {}, { account, settings })),
  );
}

const providerRow = (it: Provider) => [
  <strong class="name">{it.settings.url}</strong>,
  it.account,
  it.settings.client_ids.join(", "),
  it.settings.mapping ? "claims and roles" : "roles",
  it.settings.mapping?.console_client && <code class="name">{location.origin + it.redirect_path}</code>,
  <>
    <Button kind="small" run={() => editProvider(it)}>
      Change
    </Button>
    <Button kind="small" run={() => remove(it)}>
      Remove
    </Button>
  </>,
];

export const Providers = () => (
  <Section title="Single sign-on" actions={<Button run={() => editProvider()}>New provider</Button>}>
    <Live load={() => admin.get("providers")}>
      {(providers) => (
        <Table
          columns={["Issuer", "Account", "Clients", "Rights from", "Redirect URI", ""]}
          rows={providers.map(providerRow)}
          empty="No provider is registered."
        />
      )}
    </Live>
  </Section>
);
