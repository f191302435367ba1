// The page Access: users with their keys, policies and groups, and how much they store.

import { Plus, ShieldQuestion, User, Users } from "lucide-preact";
import { useState } from "preact/hooks";
import { type PageProps, address, go } from "../../addresses";
import { type Listed, type Schema, admin } from "../../api/admin";
import { currentKeys } from "../../api/signing";
import { date } from "../../format";
import { Badge, Command, Detailed, Empty, Facts, Note, Section, Title } from "../../parts/basics";
import { Button, Checkbox, Field, attempt, closeDialogs, confirm, edit, openDialog } from "../../parts/dialogs";
import { Live, refresh } from "../../parts/live";
import { Filter, Table, nextAfter, usePages } from "../../parts/table";
import { Usage, editQuota } from "../buckets/usage";
import { Policies, changeRights } from "./policies";
import { Providers } from "./providers";
import { Rights, checkAccess } from "./rights";

const PAGE = 50;

/** The node returns a secret key only once. */
function showKey(created: { access_key: string; secret_key: string }) {
  closeDialogs();
  openDialog(
    "The new key",
    <>
      <p>
        <Badge is="warn">Copy the secret key now: it is not shown again.</Badge>
      </p>
      <h3>Access key</h3>
      <Command text={created.access_key} />
      <h3>Secret key</h3>
      <Command text={created.secret_key} />
    </>,
  );
}

function createUser() {
  const fields = (
    <>
      <Note>The user can create buckets, and use them. Policies allow more.</Note>
      <Field label="Name" name="name" required maxLength={64} />
      <Checkbox label="Administrator: may do everything, also on these pages" name="isAdmin" />
    </>
  );
  edit("New user", fields, "Create", ({ name, isAdmin }) =>
    admin.post("users", {}, { name: name.trim(), admin: !!isAdmin }).then(showKey),
  );
}

const createGroup = () =>
  edit("New group", <Field label="Name" name="name" required />, "Create", async ({ name }) => {
    await admin.post("groups", {}, { name: name.trim() });
    go("access", name.trim(), "group");
  });

function keyRow(user: string, { access_key: key, active, created_unix_ms: created }: Schema<"KeyInfo">) {
  const turn = () =>
    changeRights(admin.put("users/{user}/keys/{key}", { user, key }, { active: !active })).then(refresh);
  const remove = () =>
    confirm("Delete the key?", <p>Programs that use it are refused at once.</p>, "Delete", () =>
      changeRights(admin.delete("users/{user}/keys/{key}", { user, key })),
    );
  return [
    <Detailed note={key === currentKeys()?.accessKeyId && "you use it now"}>
      <code class="name">{key}</code>
    </Detailed>,
    active ? <Badge is="ok">works</Badge> : <Badge is="idle">off</Badge>,
    date(created),
    <>
      <Button kind="small" run={turn}>
        {active ? "Turn off" : "Turn on"}
      </Button>
      <Button kind="small" run={remove}>
        Delete
      </Button>
    </>,
  ];
}

const OneUser = ({ user }: { user: string }) => (
  <Live load={() => Promise.all([admin.get("users/{user}", { user }), admin.get("groups")])}>
    {([found, groups]) => {
      const remove = () => changeRights(admin.delete("users/{user}", { user })).then(() => go("access"));
      const membership = ({ name: group }: { name: string }) => {
        const isIn = found.groups.includes(group);
        const send = () =>
          isIn
            ? admin.delete("users/{user}/groups/{group}", { user, group })
            : admin.put("users/{user}/groups/{group}", { user, group });
        return (
          <label class="check">
            <input
              type="checkbox"
              checked={isIn}
              onChange={() => attempt(() => changeRights(send()).finally(refresh))}
            />
            {group}
          </label>
        );
      };
      return (
        <>
          <Title text={user} trail={[["Users", address("access")]]}>
            {found.admin && <Badge is="warn">administrator</Badge>}
            {found.disabled && <Badge is="bad">disabled</Badge>}
            <Button run={() => editQuota(found.quota, (quota) => admin.put("users/{user}/quota", { user }, quota))}>
              Quota
            </Button>
            <Button
              kind="danger"
              run={() =>
                confirm(
                  `Delete ${user}?`,
                  <p>The keys stop working in all datacenters. The buckets stay.</p>,
                  "Delete",
                  remove,
                )
              }
            >
              Delete
            </Button>
          </Title>
          <div class="card">
            <Facts
              rows={[
                ["Stores", <Usage of={found} />],
                ["Canonical id", <code class="name">{found.id}</code>],
                ["Account", found.account_name],
                ["E-mail", found.email],
              ]}
            />
          </div>
          <Rights user={user} />
          <Section
            title="Keys"
            actions={
              <Button run={() => admin.post("users/{user}/keys", { user }, {}).then(showKey).then(refresh)}>
                New key
              </Button>
            }
          >
            <Table
              columns={["Access key", "State", "Created", ""]}
              rows={found.access_keys.map((key) => keyRow(user, key))}
              empty="Without a key, the user can't sign in."
            />
          </Section>
          <Policies
            policies={found.policies}
            put={(policy, document) => admin.put("users/{user}/policies/{policy}", { user, policy }, { document })}
            remove={(policy) => admin.delete("users/{user}/policies/{policy}", { user, policy })}
          />
          <Section title="Groups">
            {groups.length ? <div class="card row">{groups.map(membership)}</div> : <Empty>There is no group.</Empty>}
          </Section>
        </>
      );
    }}
  </Live>
);

const userLink = (name: string) => (
  <a class="entry" href={address("access", name)}>
    <User aria-hidden />
    <span class="name">{name}</span>
  </a>
);

const OneGroup = ({ group }: { group: string }) => (
  <Live load={() => Promise.all([admin.get("groups"), admin.get("users")])}>
    {([groups, users]) => {
      const remove = () => changeRights(admin.delete("groups/{group}", { group })).then(() => go("access"));
      return (
        <>
          <Title text={group} trail={[["Users and groups", address("access")]]}>
            <Button
              kind="danger"
              run={() =>
                confirm(
                  `Delete the group ${group}?`,
                  <p>Its members lose what only the group allowed.</p>,
                  "Delete",
                  remove,
                )
              }
            >
              Delete
            </Button>
          </Title>
          <Policies
            policies={groups.find((it) => it.name === group)?.policies ?? {}}
            note="They apply to all members."
            put={(policy, document) => admin.put("groups/{group}/policies/{policy}", { group, policy }, { document })}
            remove={(policy) => admin.delete("groups/{group}/policies/{policy}", { group, policy })}
          />
          <Section title="Members">
            <Table
              columns={["Name"]}
              rows={users.filter((it) => it.groups.includes(group)).map((it) => [userLink(it.name)])}
              empty="It has none. Open a user to add it."
            />
          </Section>
        </>
      );
    }}
  </Live>
);

function userRow(it: Schema<"UserInfo">) {
  const [active, keys] = [it.access_keys.filter((key) => key.active).length, it.access_keys.length];
  return [
    <Detailed note={it.disabled ? "disabled" : it.admin && "administrator"}>{userLink(it.name)}</Detailed>,
    active === keys ? String(active) : `${active} of ${keys} work`,
    [...it.groups, ...Object.keys(it.policies)].join(", ") || "own buckets",
    <Usage of={it} />,
    date(it.created_unix_ms),
  ];
}

const groupRow = ({ name, policies }: Listed<"groups">) => [
  <a class="entry" href={address("access", name, "group")}>
    <Users aria-hidden />
    <span class="name">{name}</span>
  </a>,
  Object.keys(policies).join(", ") || "none",
];

function AllUsers() {
  const [text, setText] = useState("");
  const { cursor, buttons } = usePages<string>(text);
  return (
    <>
      <Title text="Users">
        <Filter label="Find a user" onText={setText} />
        <Button icon={ShieldQuestion} run={() => checkAccess()}>
          May a user …?
        </Button>
        <Button kind="primary" icon={Plus} run={createUser}>
          New user
        </Button>
      </Title>
      <Live load={() => admin.get("users", { contains: text, after: cursor, limit: PAGE })} inputs={[text, cursor]}>
        {(users) => (
          <>
            <Table
              columns={["Name", "Keys#", "Groups and policies", "Stored#", "Created#"]}
              rows={users.map(userRow)}
              empty={
                text || cursor
                  ? "There is no such user."
                  : "There is only the administrator, whose keys are in ready.json."
              }
            />
            {buttons(
              nextAfter(
                users.map((it) => it.name),
                PAGE,
              ),
            )}
          </>
        )}
      </Live>
      <Section title="Groups" actions={<Button run={createGroup}>New group</Button>}>
        <Live load={() => admin.get("groups")}>
          {(groups) => <Table columns={["Name", "Policies"]} rows={groups.map(groupRow)} empty="There is no group." />}
        </Live>
      </Section>
      <Providers />
    </>
  );
}

export const AccessPage = ({ path: [name, kind] }: PageProps) =>
  !name ? <AllUsers /> : kind === "group" ? <OneGroup group={name} /> : <OneUser user={name} />;
