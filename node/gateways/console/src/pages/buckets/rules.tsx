// The lifecycle rules and event rules of a bucket. A change reads the list again, and keeps all other rules.

import { all, textAt, toXml, xml } from "../../api/xml";
import { type Child, Section } from "../../parts/basics";
import { Button, Checkbox, Field, type Values, confirm, edit } from "../../parts/dialogs";
import { Table } from "../../parts/table";
import { readSetting, writeSetting } from "./documents";

type Effect = [name: string, label: string, parent: string, child: string];

const EXPIRIES: Effect[] = [
  ["current", "Delete objects after", "Expiration", "Days"],
  ["old", "Delete old versions after", "NoncurrentVersionExpiration", "NoncurrentDays"],
  ["uploads", "Abort unfinished uploads after", "AbortIncompleteMultipartUpload", "DaysAfterInitiation"],
];
const MOVES: Effect[] = [
  ["move", "Move objects after", "Transition", "Days"],
  ["moveOld", "Move old versions after", "NoncurrentVersionTransition", "NoncurrentDays"],
];
const EVENTS = [
  ["s3:ObjectCreated:*", "Objects are written"],
  ["s3:ObjectRemoved:*", "Objects are deleted"],
  ["s3:ObjectTagging:*", "Tags change"],
];

const inWords = (it: Element): string =>
  `${it.localName} ${it.children.length ? all(it).map(inWords).join(", ") : textAt(it)}`;

/** A kind of rules: the names of its setting and elements, how a rule is shown, and how one is made. */
type Kind = {
  heading: string;
  title: string;
  setting: string;
  elements: [root: string, rule: string, id: string];
  columns: string[];
  cells: (rule: Element) => Child[];
  fields: () => Child;
  content: (values: Values) => string[];
};

export async function rulesOf(bucket: string, kind: Kind) {
  const {
    heading,
    title,
    setting,
    elements: [root, rule, id],
  } = kind;
  const store = async (isKept: (rule: Element) => boolean, added: string[]) => {
    const list = [
      ...all(await readSetting(bucket, setting))
        .filter(isKept)
        .map(toXml),
      ...added,
    ];
    await writeSetting(bucket, setting, list.length || setting === "notification" ? xml(root, list) : null);
  };
  const add = () =>
    edit(
      `New ${title}`,
      <>
        <Field label="Name" name="id" required />
        {kind.fields()}
      </>,
      "Save",
      (values) => store(() => true, [xml(rule, [xml(id, values.id), ...kind.content(values)])]),
    );
  const remove = (it: Element) =>
    confirm(`Remove ${textAt(it, id)}?`, null, "Remove", () => store((other) => toXml(other) !== toXml(it), []));
  const row = (it: Element) => [
    <strong class="name">{textAt(it, id)}</strong>,
    ...kind.cells(it),
    <Button kind="small" run={() => remove(it)}>
      Remove
    </Button>,
  ];
  const rows = all(await readSetting(bucket, setting), rule).map(row);
  return (
    <Section title={heading} actions={<Button run={add}>New {title}</Button>}>
      <Table columns={["Name", ...kind.columns, ""]} rows={rows} empty="There is no rule." />
    </Section>
  );
}

function effectOf(it: Element) {
  const among = (effects: Effect[], parts: number) =>
    effects.find(([, , parent, child]) => it.localName === parent && it.children.length === parts && textAt(it, child));
  const [move, expiry] = [among(MOVES, 2), among(EXPIRIES, 1)];
  if (move) return `${move[1]} ${textAt(it, move[3])} days to ${textAt(it, "StorageClass")}`;
  return expiry ? `${expiry[1]} ${textAt(it, expiry[3])} days` : inWords(it);
}

const days =
  (min: number) =>
  ([name, label]: Effect) => (
    <Field label={`${label}, in days`} name={name} type="number" min={min} placeholder="never" />
  );

export const LIFECYCLE: Kind = {
  heading: "Lifecycle",
  title: "lifecycle rule",
  setting: "lifecycle",
  elements: ["LifecycleConfiguration", "Rule", "ID"],
  columns: ["Objects", "Effect", "State"],
  cells(rule) {
    const filters = [...all(rule, "Prefix"), ...all(all(rule, "Filter")[0])].filter((it) => textAt(it));
    const effects = all(rule).filter((it) => !["ID", "Prefix", "Filter", "Status"].includes(it.localName));
    return [
      filters.map(inWords).join(", ") || "all",
      effects.map((it) => <div>{effectOf(it)}</div>),
      textAt(rule, "Status").toLowerCase(),
    ];
  },
  fields: () => (
    <>
      <Field label="Prefix" name="prefix" note="Empty: all objects. The rule also applies to those that exist." />
      {EXPIRIES.map(days(1))}
      {MOVES.map(days(0))}
      <Field label="Move to the storage class" name="class" note="Objects under 128 KiB are not moved." />
    </>
  ),
  content: (values) => [
    xml("Filter", [xml("Prefix", values.prefix)]),
    xml("Status", "Enabled"),
    ...EXPIRIES.map(([name, , parent, child]) => values[name] && xml(parent, [xml(child, values[name])])),
    ...MOVES.map(
      ([name, , parent, child]) =>
        values[name] && xml(parent, [xml(child, values[name]), xml("StorageClass", values.class)]),
    ),
  ],
};

export const NOTIFICATION: Kind = {
  heading: "Events",
  title: "event rule",
  setting: "notification",
  elements: ["NotificationConfiguration", "QueueConfiguration", "Id"],
  columns: ["Webhook", "Events", "Objects"],
  cells(rule) {
    const filters = all(all(all(rule, "Filter")[0])[0]).map((it) => `${textAt(it, "Name")} ${textAt(it, "Value")}`);
    return [
      textAt(rule, "Queue").split(":")[4],
      all(rule, "Event").map((it) => <div>{textAt(it)}</div>),
      filters.join(", ") || "all",
    ];
  },
  fields: () => (
    <>
      <Field label="Webhook" name="webhook" required note="The name of a [[webhook]] in node.toml." />
      {EVENTS.map(([event, label], at) => (
        <Checkbox label={label} name={event} isOn={at === 0} />
      ))}
      <Field label="Prefix" name="prefix" />
      <Field label="Suffix" name="suffix" />
    </>
  ),
  content(values) {
    const filters = ["prefix", "suffix"]
      .filter((name) => values[name])
      .map((name) => xml("FilterRule", [xml("Name", name), xml("Value", values[name])]));
    return [
      xml("Queue", `arn:meridian:sqs::${values.webhook}:webhook`),
      ...EVENTS.map(([event]) => xml("Event", !!values[event] && event)),
      xml("Filter", filters.length > 0 && [xml("S3Key", filters)]),
    ];
  },
};
