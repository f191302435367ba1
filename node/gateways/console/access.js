// Users with their keys, policies and groups, and how much they store.

import { address } from "./app.js";
import { badge, copy, field, form, h, openDialog, section, table } from "./dom.js";
import { date } from "./format.js";
import { editQuota, usageOf } from "./objects.js";
import { providerSection } from "./providers.js";

const READ_ONLY = {
  Version: "2012-10-17",
  Statement: [
    {
      Effect: "Allow",
      Action: ["s3:GetObject", "s3:ListBucket"],
      Resource: ["arn:aws:s3:::BUCKET", "arn:aws:s3:::BUCKET/*"],
    },
  ],
};

/** @param {...string} parts */
const path = (...parts) => parts.map(encodeURIComponent).join("/");

/**
 * Shows a warning above the page if other datacenters have not confirmed a change of rights.
 * @param {{ not_confirmed_by?: string[] } | null} done */
export function warnOfOldRights(done) {
  document.querySelector("body > .warning")?.remove();
  const names = (done?.not_confirmed_by ?? []).join(", ");
  if (!names) return;
  const text = `Not confirmed by ${names}: the old keys and rights still work there until the change arrives. `;
  const close = h("button.small", { type: "button", onclick: () => warnOfOldRights({}) }, "Close");
  document.getElementById("main")?.before(h("div.warning", { role: "alert" }, text, close));
}

/**
 * Shows a new access key. The server returns its secret only once.
 * @param {any} created
 */
function showKey(created) {
  const line = (/** @type {string} */ label, /** @type {string} */ value) => {
    const button = h("button.small", { type: "button", onclick: () => copy(value, button) }, "Copy");
    return [h("p.label", {}, label), h("div.command", {}, h("code", {}, value), button)];
  };
  openDialog("The new key", () => [
    h("p", {}, badge("warn", "Copy the secret key now: it is not shown again.")),
    line("Access key", created.access_key),
    line("Secret key", created.secret_key),
  ]);
}

/** @param {import("./app.js").Context} context */
function createUser(context) {
  const fields = [
    field("Name", "name", { required: true, maxlength: 64, autofocus: true }),
    h(
      "label.check",
      {},
      h("input", { type: "checkbox", name: "admin" }),
      "Administrator: may do everything, also on these pages",
    ),
  ];
  openDialog("New user", (close) => [
    h("p.note", {}, "The user can create buckets, and use them. Policies allow more."),
    form(fields, "Create", async ({ name, admin }) => {
      const created = await context.api.admin("POST", "users", {}, { name: name.trim(), admin: admin === "on" });
      close();
      await context.refresh();
      showKey(created);
    }),
  ]);
}

/**
 * Requests confirmation before something is deleted.
 * @param {import("./app.js").Context} context @param {string} title @param {string} note
 * @param {string} what @param {() => void} [then] */
function remove(context, title, note, what, then) {
  openDialog(title, (close) => [
    h("p", {}, note),
    form(
      [],
      "Delete",
      async () => {
        warnOfOldRights(await context.api.admin("DELETE", what));
        close();
        then ? then() : await context.refresh();
      },
      "danger",
    ),
  ]);
}

/**
 * @param {import("./app.js").Context} context
 * @param {string} owner The path of a user or group.
 * @param {string} name Empty for a new policy.
 * @param {string} document
 */
function editPolicy(context, owner, name, document) {
  let text = document;
  try {
    text = JSON.stringify(JSON.parse(document), null, 2);
  } catch {
    // A document that is not valid JSON is shown unchanged.
  }
  const area = h(
    "label",
    {},
    h("span", {}, "Document"),
    h("textarea", { name: "document", rows: 14, spellcheck: "false", required: true, value: text }),
  );
  openDialog(name ? `Policy ${name}` : "New policy", (close) => [
    form(
      [name ? null : field("Name", "name", { required: true, maxlength: 128, autofocus: true }), area],
      "Save",
      async (fields) => {
        const done = await context.api.admin(
          "PUT",
          `${owner}/${path("policies", name || fields.name.trim())}`,
          {},
          { document: fields.document },
        );
        warnOfOldRights(done);
        close();
        await context.refresh();
      },
    ),
  ]);
}

/** @param {import("./app.js").Context} context @param {string} owner @param {Record<string, string>} policies */
function policyTable(context, owner, policies) {
  const rows = Object.entries(policies).map(([name, document]) => [
    h("strong", {}, name),
    h(
      "div.row",
      {},
      h("button.small", { type: "button", onclick: () => editPolicy(context, owner, name, document) }, "Edit"),
      h(
        "button.small",
        {
          type: "button",
          onclick: () =>
            remove(
              context,
              `Delete the policy ${name}?`,
              "What it allows or denies ends at once.",
              `${owner}/${path("policies", name)}`,
            ),
        },
        "Delete",
      ),
    ),
  ]);
  return [
    table(["Policy", ""], rows, "There is no policy."),
    h(
      "button",
      { type: "button", onclick: () => editPolicy(context, owner, "", JSON.stringify(READ_ONLY)) },
      "New policy",
    ),
  ];
}

/** @param {import("./app.js").Context} context @param {string} name */
async function user(context, name) {
  const { api } = context;
  const own = path("users", name);
  const [found, groups] = await Promise.all([api.get(own), api.get("groups")]);
  const change =
    (/** @type {string} */ method, /** @type {string} */ what, /** @type {unknown} */ body) => async () => {
      warnOfOldRights(await api.admin(method, what, {}, body));
      await context.refresh();
    };
  const keys = found.access_keys.map((/** @type {any} */ key) => [
    [h("code", {}, key.access_key), key.access_key === api.signer.accessKey ? h("small", {}, "you use it now") : null],
    key.active ? badge("ok", "works") : badge("idle", "off"),
    date(key.created_unix_ms),
    h(
      "div.row",
      {},
      h(
        "button.small",
        { type: "button", onclick: change("PUT", `${own}/${path("keys", key.access_key)}`, { active: !key.active }) },
        key.active ? "Turn off" : "Turn on",
      ),
      h(
        "button.small",
        {
          type: "button",
          onclick: () =>
            remove(
              context,
              "Delete the key?",
              "Programs that use it are refused at once.",
              `${own}/${path("keys", key.access_key)}`,
            ),
        },
        "Delete",
      ),
    ),
  ]);
  const createKey = async () => {
    const created = await api.admin("POST", `${own}/keys`, {}, {});
    await context.refresh();
    showKey(created);
  };
  const boxes = groups.map((/** @type {any} */ group) => {
    const isIn = found.groups.includes(group.name);
    const onchange = change(isIn ? "DELETE" : "PUT", `${own}/${path("groups", group.name)}`, isIn ? undefined : {});
    return h("label.check", {}, h("input", { type: "checkbox", checked: isIn, onchange }), group.name);
  });
  return [
    h("nav.crumbs", { "aria-label": "Way" }, h("a", { href: address("access") }, "Users"), h("span", {}, name)),
    h(
      "div.row.title",
      {},
      h("h1", {}, name),
      found.admin ? badge("warn", "administrator") : null,
      h("button", { type: "button", onclick: () => editQuota(context, own, found.quota) }, "Quota"),
      h(
        "button.danger",
        {
          type: "button",
          onclick: () =>
            remove(context, `Delete ${name}?`, "The keys stop working in all datacenters. The buckets stay.", own, () =>
              context.go("access"),
            ),
        },
        "Delete",
      ),
    ),
    h(
      "dl",
      {},
      h("dt", {}, "Stores"),
      h("dd", {}, usageOf(found.usage, found.quota)),
      h("dt", {}, "Canonical id"),
      h("dd", {}, h("code", {}, found.id)),
      found.email ? [h("dt", {}, "E-mail"), h("dd", {}, found.email)] : null,
    ),
    section(
      "Keys",
      null,
      table(["Access key", "State", "Created", ""], keys, "Without a key, the user can't sign in."),
      h("button", { type: "button", onclick: createKey }, "New key"),
    ),
    section("Policies", null, policyTable(context, own, found.policies)),
    section("Groups", null, boxes.length ? boxes : h("p.empty", {}, "There is no group.")),
  ];
}

/** @param {import("./app.js").Context} context @param {string} name */
async function group(context, name) {
  const [groups, users] = await Promise.all([context.api.get("groups"), context.api.get("users")]);
  const found = groups.find((/** @type {any} */ group) => group.name === name);
  const own = path("groups", name);
  const members = users.filter((/** @type {any} */ user) => user.groups.includes(name));
  return [
    h("nav.crumbs", { "aria-label": "Way" }, h("a", { href: address("access") }, "Groups"), h("span", {}, name)),
    h(
      "div.row.title",
      {},
      h("h1", {}, name),
      h(
        "button.danger",
        {
          type: "button",
          onclick: () =>
            remove(context, `Delete the group ${name}?`, "Its members lose what only the group allowed.", own, () =>
              context.go("access"),
            ),
        },
        "Delete",
      ),
    ),
    section("Policies", "They apply to all members.", policyTable(context, own, found?.policies ?? {})),
    section(
      "Members",
      null,
      members.length
        ? h(
            "ul",
            {},
            members.map((/** @type {any} */ user) =>
              h("li", {}, h("a", { href: address("access", user.name) }, user.name)),
            ),
          )
        : h("p.empty", {}, "It has none. Open a user to add it."),
    ),
  ];
}

/**
 * Shows whether a user may perform an action, and which policy statement decides that.
 * @param {import("./app.js").Context} context @param {string[]} names Of the users.
 */
function checkAccess(context, names) {
  const result = h("div", { role: "status" });
  const choice = h(
    "label",
    {},
    h("span", {}, "User"),
    h(
      "select",
      { name: "user" },
      names.map((name) => h("option", { value: name }, name)),
      h("option", { value: "" }, "without a signature"),
    ),
  );
  const actions = ["GetObject", "PutObject", "DeleteObject", "ListBucket", "PutBucketPolicy"];
  const fields = [
    choice,
    field("Action", "action", { required: true, value: "s3:GetObject", list: "actions" }),
    h(
      "datalist",
      { id: "actions" },
      actions.map((action) => h("option", { value: `s3:${action}` })),
    ),
    field("Bucket, or bucket/object", "resource", { required: true }),
  ];
  const check = async (/** @type {Record<string, string>} */ { user, action, resource }) => {
    result.replaceChildren();
    const [bucket, ...rest] = resource.trim().split("/");
    const question = { user: user || null, action: action.trim(), bucket, key: rest.length ? rest.join("/") : null };
    const found = await context.api.admin("POST", "access", {}, question);
    const rows = found.statements.map((/** @type {any} */ one) => [one.effect, one.policy, one.statement]);
    result.replaceChildren(
      h("p", {}, badge(found.allowed ? "ok" : "bad", found.allowed ? "allowed" : "denied"), ` ${found.reason}`),
      rows.length ? table(["Effect", "Policy", "Statement"], rows, "") : "",
    );
  };
  openDialog("May a user do this?", () => [form(fields, "Check", check), result]);
}

/** @param {import("./app.js").Context} context */
async function overview(context) {
  const [users, groups] = await Promise.all([context.api.get("users"), context.api.get("groups")]);
  const rows = users.map((/** @type {any} */ user) => {
    const active = user.access_keys.filter((/** @type {any} */ key) => key.active).length;
    return [
      [
        h("a.strong", { href: address("access", user.name) }, user.name),
        user.admin ? h("small", {}, "administrator") : null,
      ],
      active === user.access_keys.length ? String(active) : `${active} of ${user.access_keys.length} work`,
      [...user.groups, ...Object.keys(user.policies)].join(", ") || "own buckets",
      usageOf(user.usage, user.quota),
      date(user.created_unix_ms),
    ];
  });
  const createGroup = () =>
    openDialog("New group", (close) =>
      form(field("Name", "name", { required: true, autofocus: true }), "Create", async ({ name }) => {
        await context.api.admin("POST", "groups", {}, { name: name.trim() });
        close();
        context.go("access", name.trim(), "group");
      }),
    );
  return [
    h(
      "div.row.title",
      {},
      h("h1", {}, "Users"),
      h("button.primary", { type: "button", onclick: () => createUser(context) }, "New user"),
      h(
        "button",
        {
          type: "button",
          onclick: () =>
            checkAccess(
              context,
              users.map((/** @type {any} */ user) => user.name),
            ),
        },
        "May a user …?",
      ),
    ),
    table(
      ["Name", "Keys#", "Groups and policies", "Stored#", "Created#"],
      rows,
      "There is only the administrator, whose keys are in ready.json.",
    ),
    section(
      "Groups",
      null,
      table(
        ["Name", "Policies"],
        groups.map((/** @type {any} */ group) => [
          h("a.strong", { href: address("access", group.name, "group") }, group.name),
          Object.keys(group.policies).join(", ") || "none",
        ]),
        "There is no group.",
      ),
      h("button", { type: "button", onclick: createGroup }, "New group"),
    ),
    await providerSection(context),
  ];
}

/** @type {import("./app.js").Page} */
export const access = {
  title: "Access",
  interval: 0,
  forAdmins: true,
  async show(context) {
    const [name, kind] = context.path;
    if (!name) return overview(context);
    return kind === "group" ? group(context, name) : user(context, name);
  },
};
