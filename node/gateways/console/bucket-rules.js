// The lifecycle rules and event rules of a bucket. A change reads the list again, and keeps all other rules.

import { all, textAt, toXml, xml } from "./api.js";
import { button, checkbox, edit, field, h, table } from "./dom.js";

/** @typedef {import("./api.js").Element} Element */
/** @typedef {import("./bucket.js").Settings} Settings */

const DAYS = { type: "number", min: 1, placeholder: "never" };

/** @type {[name: string, label: string, parent: string, child: string][]} */
const EXPIRIES = [
  ["current", "Delete objects after", "Expiration", "Days"],
  ["old", "Delete old versions after", "NoncurrentVersionExpiration", "NoncurrentDays"],
  ["uploads", "Abort unfinished uploads after", "AbortIncompleteMultipartUpload", "DaysAfterInitiation"],
];

/** @type {[name: string, label: string, parent: string, child: string][]} */
const MOVES = [
  ["move", "Move objects after", "Transition", "Days"],
  ["moveOld", "Move old versions after", "NoncurrentVersionTransition", "NoncurrentDays"],
];

/** @type {[event: string, label: string][]} */
const EVENTS = [
  ["s3:ObjectCreated:*", "Objects are written"],
  ["s3:ObjectRemoved:*", "Objects are deleted"],
  ["s3:ObjectTagging:*", "Tags change"],
];

/** @param {Element} element @returns {string} */
const inWords = ({ name, text, children }) => `${name} ${children.length ? children.map(inWords).join(", ") : text}`;

/**
 * Shows a list of rules, with buttons that add and remove one.
 * @param {Settings} settings @param {Element | null} stored
 * @param {object} kind @param {string} kind.setting @param {string} kind.root @param {string} kind.rule
 * @param {string} kind.id @param {string} kind.title @param {string[]} kind.columns
 * @param {(rule: Element) => import("./dom.js").Child[]} kind.cells @param {() => import("./dom.js").Child} kind.fields
 * @param {(fields: Record<string, string>) => string[]} kind.content
 */
function rules(settings, stored, { setting, root, rule, id, title, columns, cells, fields, content }) {
  /** @param {(rule: Element) => boolean} isKept @param {string[]} added */
  const store = async (isKept, added) => {
    const list = [...((await settings.read(setting))?.children ?? []).filter(isKept).map(toXml), ...added];
    await settings.write(setting, list.length || setting === "notification" ? xml(root, list) : null);
  };
  const add = () =>
    edit(settings.context, `New ${title}`, [field("Name", "id", { required: true }), fields()], "Save", (values) =>
      store(() => true, [xml(rule, [xml(id, values.id), ...content(values)])]),
    );
  const remove = (/** @type {Element} */ it) =>
    edit(
      settings.context,
      `Remove ${textAt(it, id)}?`,
      [],
      "Remove",
      () => store((other) => toXml(other) !== toXml(it), []),
      "danger",
    );
  const rows = (stored ? all(stored, rule) : []).map((it) => [
    h("strong", {}, textAt(it, id)),
    ...cells(it),
    button("Remove", () => remove(it), ".small"),
  ]);
  return [table(["Name", ...columns, ""], rows, "There is no rule."), button(`New ${title}`, add)];
}

/** @param {Settings} settings @param {Element | null} stored */
export const lifecycleRules = (settings, stored) =>
  rules(settings, stored, {
    setting: "lifecycle",
    root: "LifecycleConfiguration",
    rule: "Rule",
    id: "ID",
    title: "lifecycle rule",
    columns: ["Objects", "Effect", "State"],
    cells: (rule) => {
      const filters = [...all(rule, "Prefix"), ...all(rule, "Filter").flatMap((filter) => filter.children)];
      const effects = rule.children.filter(({ name }) => !["ID", "Prefix", "Filter", "Status"].includes(name));
      const effect = (/** @type {Element} */ it) => {
        const move = MOVES.find(
          ([, , parent, child]) => it.name === parent && it.children.length === 2 && textAt(it, child),
        );
        if (move) return h("div", {}, `${move[1]} ${textAt(it, move[3])} days to ${textAt(it, "StorageClass")}`);
        const known = EXPIRIES.find(
          ([, , parent, child]) => it.name === parent && it.children.length === 1 && textAt(it, child),
        );
        return h("div", {}, known ? `${known[1]} ${it.children[0].text} days` : inWords(it));
      };
      const chosen = filters.filter((it) => it.text || it.children.length).map(inWords);
      return [chosen.join(", ") || "all", effects.map(effect), textAt(rule, "Status").toLowerCase()];
    },
    fields: () => [
      field("Prefix", "prefix", {}, "Empty: all objects. The rule also applies to those that exist."),
      EXPIRIES.map(([name, label]) => field(`${label}, in days`, name, DAYS)),
      MOVES.map(([name, label]) => field(`${label}, in days`, name, { ...DAYS, min: 0 })),
      field("Move to the storage class", "class", {}, "Objects under 128 KiB are not moved."),
    ],
    content: (values) => [
      xml("Filter", [xml("Prefix", values.prefix)]),
      xml("Status", "Enabled"),
      ...EXPIRIES.map(([name, , parent, child]) => (values[name] ? xml(parent, [xml(child, values[name])]) : "")),
      ...MOVES.map(([name, , parent, child]) =>
        values[name] ? xml(parent, [xml(child, values[name]), xml("StorageClass", values.class)]) : "",
      ),
    ],
  });

/** @param {Settings} settings @param {Element | null} stored */
export const eventRules = (settings, stored) =>
  rules(settings, stored, {
    setting: "notification",
    root: "NotificationConfiguration",
    rule: "QueueConfiguration",
    id: "Id",
    title: "event rule",
    columns: ["Webhook", "Events", "Objects"],
    cells: (rule) => {
      const filters = all(rule, "Filter").flatMap((it) => it.children.flatMap((key) => key.children));
      const chosen = filters.map((it) => `${textAt(it, "Name")} ${textAt(it, "Value")}`).join(", ");
      return [
        textAt(rule, "Queue").split(":")[4],
        all(rule, "Event").map((it) => h("div", {}, it.text)),
        chosen || "all",
      ];
    },
    fields: () => [
      field("Webhook", "webhook", { required: true }, "The name of a [[webhook]] in node.toml."),
      EVENTS.map(([event, label], place) => checkbox(label, event, place === 0)),
      field("Prefix", "prefix"),
      field("Suffix", "suffix"),
    ],
    content: (values) => {
      const given = ["prefix", "suffix"].filter((name) => values[name]);
      const filters = given.map((name) => xml("FilterRule", [xml("Name", name), xml("Value", values[name])]));
      return [
        xml("Queue", `arn:meridian:sqs::${values.webhook}:webhook`),
        ...EVENTS.map(([event]) => xml("Event", Boolean(values[event]) && event)),
        xml("Filter", filters.length > 0 && [xml("S3Key", filters)]),
      ];
    },
  });
