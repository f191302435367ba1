// The configurations of a bucket that S3 reads and writes. The policies of the user decide what is allowed.

import { RequestError } from "../../api/errors";
import { s3 } from "../../api/s3";
import { all, textAt } from "../../api/xml";
import type { Child } from "../../parts/basics";
import { Button, type Send, edit } from "../../parts/dialogs";

/** The response, or null if the setting is not set. */
export const fetchSetting = (bucket: string, setting: string) =>
  s3("GET", bucket, "", { [setting]: "" }).catch((error) => {
    if (error instanceof RequestError && error.status === 404 && error.code !== "NoSuchBucket") return null;
    throw error;
  });

export async function readSetting(bucket: string, setting: string) {
  const response = await fetchSetting(bucket, setting);
  // Taking it for a missing one would let the next change replace it.
  if (response?.text && !response.document) throw new RequestError(502, `The setting ${setting} can't be read.`);
  return response?.document ?? null;
}

/** Null removes the setting. */
export const writeSetting = (bucket: string, setting: string, body: string | null) =>
  s3(body ? "PUT" : "DELETE", bucket, "", { [setting]: "" }, body ? { body } : {});

/** Whether the policy or the ACL gives everyone a right. It is false also if the user may read neither. */
export async function isPublic(bucket: string) {
  const names = ["policyStatus", "acl", "publicAccessBlock"];
  const [status, acl, block] = await Promise.all(names.map((name) => readSetting(bucket, name).catch(() => null)));
  const byAcl = all(all(acl, "AccessControlList")[0]).some((grant) =>
    /(All|Authenticated)Users$/.test(textAt(grant, "Grantee", "URI")),
  );
  const byPolicy = textAt(status).trim().toLowerCase() === "true";
  const isOn = (name: string) => textAt(block, name) === "true";
  return (byPolicy && !isOn("RestrictPublicBuckets")) || (byAcl && !isOn("IgnorePublicAcls"));
}

/** The button of a setting, which opens its form. */
export const change = (title: string, fields: Child, send: Send) => (
  <Button kind="small" label={`Change ${title.toLowerCase()}`} run={() => edit(title, fields, "Save", send)}>
    Change
  </Button>
);
