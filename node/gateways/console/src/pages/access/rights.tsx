// What a user may really do. The node decides each case with the code that authorises requests.

import { useState } from "preact/hooks";
import { address } from "../../addresses";
import { type Listed, admin } from "../../api/admin";
import { Badge, Command, Section } from "../../parts/basics";
import { Field, Form, type Send, openDialog } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { Filter, Table, nextAfter, usePages } from "../../parts/table";

const PAGE = 10;
const ACTIONS = {
  List: "s3:ListBucket",
  Read: "s3:GetObject",
  Write: "s3:PutObject",
  Delete: "s3:DeleteObject",
  "Set policy": "s3:PutBucketPolicy",
  "Delete bucket": "s3:DeleteBucket",
};

/** Shows whether a user may perform one action, and which statements decide that. */
export function checkAccess(user = "", action = "s3:GetObject", resource = "") {
  const check: Send = async ({ user, action, resource }, { report }) => {
    const [bucket, ...rest] = resource.trim().split("/");
    const found = await admin.post(
      "access",
      {},
      { user: user.trim() || null, action: action.trim(), bucket, key: rest.length ? rest.join("/") : null },
    );
    report(
      <>
        <p>
          <Badge is={found.allowed ? "ok" : "bad"}>
            <strong>{found.allowed ? "allowed" : "denied"}</strong>: {found.reason}
          </Badge>
        </p>
        <Table
          columns={["Effect", "Policy", "Statement"]}
          rows={found.statements.map((it) => [it.effect, it.policy, it.statement])}
        />
      </>,
    );
  };
  openDialog(
    "May a user do this?",
    <Form action="Check" send={check}>
      <Field label="User" name="user" value={user} note="Empty: a request without a signature." />
      <Field label="Action" name="action" required value={action} list="actions" />
      <datalist id="actions">
        {Object.values(ACTIONS).map((action) => (
          <option value={action} />
        ))}
      </datalist>
      <Field label="Bucket, or bucket/object" name="resource" required value={resource} />
      <Command text="meridian user may USER s3:GetObject BUCKET/KEY" />
    </Form>,
  );
}

function rightsRow(user: string, { bucket, rights }: Listed<"users/{user}/rights">) {
  const cell = (action: string) => {
    if (!rights[action]) return "–";
    const { allowed, reason, except, is_complete: isComplete } = rights[action];
    const text = except.length ? `${allowed ? "not" : "only"} ${except.join(", ")}` : allowed ? "yes" : "no";
    const resource = action.endsWith("Object") ? `${bucket}/${except[0]?.replace(/[*?]/g, "x") ?? "key"}` : bucket;
    return (
      <button type="button" class="plain" title={reason} onClick={() => checkAccess(user, action, resource)}>
        <Badge is={except.length || !isComplete ? "warn" : allowed ? "ok" : "idle"}>
          <span class={except.length ? "name" : ""}>{text}</span>
          {!isComplete && ", perhaps more"}
        </Badge>
      </button>
    );
  };
  return [
    <a class="strong name" href={address("objects", bucket)}>
      {bucket}
    </a>,
    ...Object.values(ACTIONS).map(cell),
  ];
}

export function Rights({ user }: { user: string }) {
  const [text, setText] = useState("");
  const { cursor, buttons } = usePages<string>(text);
  return (
    <Section
      title="What this user may do"
      note="Over TLS. Conditions in policies, and the ACLs of single objects, may change it. Choose a cell for the reason."
      actions={<Filter label="Find a bucket" onText={setText} />}
    >
      <Live
        load={() => admin.get("users/{user}/rights", { user, contains: text, after: cursor, limit: PAGE })}
        inputs={[text, cursor]}
      >
        {(buckets) => (
          <>
            <Table
              columns={["Bucket", ...Object.keys(ACTIONS)]}
              rows={buckets.map((it) => rightsRow(user, it))}
              empty="There is no such bucket."
            />
            {buttons(
              nextAfter(
                buckets.map((it) => it.bucket),
                PAGE,
              ),
            )}
          </>
        )}
      </Live>
    </Section>
  );
}
