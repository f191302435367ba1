// The settings of one bucket. Those of S3 are here; `placement` has those that only administrators see.

import { type PageProps, go } from "../../addresses";
import { RequestError, nullIf } from "../../api/errors";
import { s3 } from "../../api/s3";
import { signInOptions, user } from "../../api/session";
import { all, textAt, toXml, xml } from "../../api/xml";
import { Badge, type Child, Detailed, Empty, Note, Section, Setting, Title } from "../../parts/basics";
import { Button, Checkbox, Confirmation, Field, Select, type Send, TextArea, confirm } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { deleteBelow, trailTo } from "../objects/actions";
import { BucketBackups } from "./backups";
import { change, fetchSetting, isPublic, readSetting, writeSetting } from "./documents";
import { Placement } from "./placement";
import { LIFECYCLE, NOTIFICATION, rulesOf } from "./rules";

type Policy = { Statement?: object | object[] } | null;

async function access(bucket: string) {
  const read = async (): Promise<Policy> => JSON.parse((await fetchSetting(bucket, "policy"))?.text ?? "null");
  const [stored, isOpen] = await Promise.all([read(), isPublic(bucket)]);
  const statementsOf = (policy: Policy): object[] => [policy?.Statement ?? []].flat();
  const own = {
    Sid: "ConsolePublicRead",
    Effect: "Allow",
    Principal: "*",
    Action: "s3:GetObject",
    Resource: `arn:aws:s3:::${bucket}/*`,
  };
  // Another statement may have the same name, and allow less.
  const sorted = (statement: object) => JSON.stringify(Object.entries(statement).sort());
  const isOwn = (statement: object) => sorted(statement) === sorted(own);
  const hasOwn = statementsOf(stored).some(isOwn);
  const setPublic: Send = async ({ everyone }) => {
    if (!!everyone === hasOwn) return;
    const now = await read();
    const Statement = [...statementsOf(now).filter((it) => !isOwn(it)), ...(everyone ? [own] : [])];
    await writeSetting(
      bucket,
      "policy",
      Statement.length ? JSON.stringify({ ...(now ?? { Version: "2012-10-17" }), Statement }) : null,
    );
  };
  const box = (
    <>
      {isOpen && !hasOwn && <Note>It is public by its policy or ACL. This box does not change that.</Note>}
      <Checkbox label="Everyone may read all objects, without a key" name="everyone" isOn={hasOwn} />
    </>
  );
  const text = stored ? JSON.stringify(stored, null, 2) : "";
  const area = <TextArea label="Document. Empty: no policy" name="text" value={text} />;
  return (
    <>
      <Setting title="Access" action={change("Access", box, setPublic)}>
        {isOpen ? <Badge is="warn">public</Badge> : "private"}
      </Setting>
      <Setting
        title="Policy"
        action={change("Policy", area, ({ text }) => writeSetting(bucket, "policy", text.trim() || null))}
      >
        {text ? (
          <details>
            <summary>Show</summary>
            <pre tabIndex={0}>{text}</pre>
          </details>
        ) : (
          "none"
        )}
      </Setting>
    </>
  );
}

async function website(bucket: string) {
  const [stored, { addresses }] = await Promise.all([readSetting(bucket, "website"), signInOptions()]);
  const [index, target] = [
    textAt(stored, "IndexDocument", "Suffix"),
    textAt(stored, "RedirectAllRequestsTo", "HostName"),
  ];
  const { website_port: port, website_domain: domain } = addresses;
  const url = port && `${location.protocol}//${bucket}${domain ? "." + domain : ""}:${port}/`;
  const fields = (
    <>
      <Field
        label="Index page"
        name="index"
        value={stored ? index : "index.html"}
        note="Empty: the bucket is no website."
      />
      <Field label="Error page" name="error" value={textAt(stored, "ErrorDocument", "Key")} />
      <Note>Visitors see only the objects that are public.</Note>
    </>
  );
  const send: Send = ({ index, error }) => {
    const parts = [
      xml("IndexDocument", [xml("Suffix", index)]),
      error && xml("ErrorDocument", [xml("Key", error)]),
      ...all(stored, "RoutingRules").map(toXml),
    ];
    return writeSetting(bucket, "website", index ? xml("WebsiteConfiguration", parts) : null);
  };
  const where = url ? (
    <a class="name" href={url} rel="noreferrer">
      {url}
    </a>
  ) : (
    <Badge is="warn">this node has no [website] port</Badge>
  );
  return (
    <Setting title="Website" action={change("Website", fields, send)}>
      {stored ? <Detailed note={target ? `redirects to ${target}` : index}>{where}</Detailed> : "no"}
    </Setting>
  );
}

async function versioning(bucket: string) {
  const status = textAt(await readSetting(bucket, "versioning"), "Status");
  const box = <Checkbox label="Keep old versions of objects" name="keeps" isOn={status === "Enabled"} />;
  const send: Send = ({ keeps }) =>
    writeSetting(
      bucket,
      "versioning",
      xml("VersioningConfiguration", [xml("Status", keeps ? "Enabled" : "Suspended")]),
    );
  return (
    <Setting title="Versions" action={change("Versions", box, send)}>
      {{ Enabled: "kept", Suspended: "suspended" }[status] ?? "not kept"}
    </Setting>
  );
}

async function lock(bucket: string) {
  const stored = await readSetting(bucket, "object-lock");
  const [mode, days, years] = ["Mode", "Days", "Years"].map((name) => textAt(stored, "Rule", "DefaultRetention", name));
  const fields = (
    <>
      <Note>Object lock needs versions, and can never be turned off again.</Note>
      <Select
        label="Retention of new objects"
        name="mode"
        value={mode}
        options={[
          ["", "none"],
          ["GOVERNANCE", "governance: a permission can lift it"],
          ["COMPLIANCE", "compliance: not even an administrator can lift it"],
        ]}
      />
      <Field label="Days" name="days" type="number" min={1} value={days || Number(years) * 365 || 30} />
      {!stored && <Confirmation name={bucket} />}
    </>
  );
  const send: Send = ({ mode, days }) => {
    const rule = xml("Rule", !!mode && [xml("DefaultRetention", [xml("Mode", mode), xml("Days", days)])]);
    return writeSetting(
      bucket,
      "object-lock",
      xml("ObjectLockConfiguration", [xml("ObjectLockEnabled", "Enabled"), rule]),
    );
  };
  const shown = mode ? `${mode.toLowerCase()} for ${days ? `${days} days` : `${years} years`}` : stored ? "on" : "off";
  return (
    <Setting title="Object lock" action={change("Object lock", fields, send)}>
      {shown}
    </Setting>
  );
}

async function encryption(bucket: string) {
  const [stored, root] = [await readSetting(bucket, "encryption"), "ApplyServerSideEncryptionByDefault"];
  const [method, key] = ["SSEAlgorithm", "KMSMasterKeyID"].map((name) => textAt(stored, "Rule", root, name));
  const methods: [string, string][] = [
    ["", "none"],
    ["AES256", "SSE-S3"],
    ["aws:kms", "SSE-KMS"],
  ];
  const fields = (
    <>
      <Select label="For new objects" name="method" options={methods} value={method} />
      <Field label="Key of SSE-KMS" name="key" value={key} note="One of meridian kms list. Empty: the built-in key." />
    </>
  );
  const send: Send = ({ method, key }) => {
    const kept = all(all(stored)[0])
      .filter((it) => it.localName !== root)
      .map(toXml);
    const rule = xml(root, [
      xml("SSEAlgorithm", method),
      xml("KMSMasterKeyID", method === "aws:kms" && key !== "" && key),
    ]);
    return writeSetting(
      bucket,
      "encryption",
      method ? xml("ServerSideEncryptionConfiguration", [xml("Rule", [rule, ...kept])]) : null,
    );
  };
  return (
    <Setting title="Encryption" action={change("Encryption", fields, send)}>
      <Detailed note={key}>{new Map(methods).get(method) ?? method}</Detailed>
    </Setting>
  );
}

function deleteBucket(bucket: string) {
  const fields = (
    <>
      <p>All datacenters must be reachable.</p>
      <Checkbox label="Also delete all objects and old versions, for good" name="empties" />
      <Confirmation name={bucket} />
    </>
  );
  confirm(`Delete ${bucket}?`, fields, "Delete the bucket", async ({ empties }, work) => {
    // The first attempt shows whether the user may delete the bucket, before any object is lost.
    await s3("DELETE", bucket).catch(async (error) => {
      if (!empties || !(error instanceof RequestError) || error.code !== "BucketNotEmpty") throw error;
      await deleteBelow(bucket, "", true, work);
      await s3("DELETE", bucket);
    });
    go("objects");
  });
}

const SETTINGS = {
  Access: access,
  Website: website,
  Versions: versioning,
  "Object lock": lock,
  Encryption: encryption,
};

function load(bucket: string) {
  const ifAllowed = async (part: Promise<Child>, otherwise: Child) =>
    (await part.catch(nullIf("AccessDenied"))) ?? otherwise;
  const settings = Object.entries(SETTINGS).map(([title, read]) =>
    ifAllowed(
      read(bucket),
      <Setting title={title}>
        <span class="note">not allowed</span>
      </Setting>,
    ),
  );
  const rules = [LIFECYCLE, NOTIFICATION].map((kind) =>
    ifAllowed(
      rulesOf(bucket, kind),
      <Section title={kind.heading}>
        <Empty>not allowed</Empty>
      </Section>,
    ),
  );
  return Promise.all([Promise.all(settings), Promise.all(rules)]);
}

export const BucketPage = ({ path: [bucket] }: PageProps) => (
  <>
    <Title text={`Settings of ${bucket}`} trail={trailTo(bucket, "")}>
      <Button kind="danger" run={() => deleteBucket(bucket)}>
        Delete the bucket
      </Button>
    </Title>
    <Live load={() => load(bucket)}>
      {([settings, rules]) => (
        <>
          <div class="settings">{settings}</div>
          {user.is_admin && <Placement bucket={bucket} />}
          {rules}
          {user.is_admin && <BucketBackups bucket={bucket} />}
        </>
      )}
    </Live>
  </>
);
