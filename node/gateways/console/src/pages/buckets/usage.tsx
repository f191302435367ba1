// What a bucket or a user stores, and its quota.

import type { Schema } from "../../api/admin";
import { exactSize, parseSize, size } from "../../format";
import { Detailed, Meter } from "../../parts/basics";
import { Field, edit } from "../../parts/dialogs";

type Quota = Schema<"QuotaInfo">;

export const storedBytes = (usage: Schema<"UsageInfo">) => usage.bytes + usage.noncurrent_bytes + usage.upload_bytes;

export function Usage({ of: { usage, quota } }: { of: { usage: Schema<"UsageInfo"> | null; quota: Quota } }) {
  if (!usage) return <>unknown</>;
  const bytes = storedBytes(usage);
  return (
    <Detailed note={usage.noncurrent_bytes > 0 && `${size(usage.noncurrent_bytes)} in old versions`}>
      {quota.bytes ? (
        <Meter value={bytes} most={quota.bytes}>
          {size(bytes)} of {size(quota.bytes)}
        </Meter>
      ) : (
        size(bytes)
      )}
    </Detailed>
  );
}

export function editQuota(quota: Quota, save: (quota: Quota) => unknown) {
  const fields = (
    <>
      <Field
        label="Bytes"
        name="bytes"
        value={quota.bytes === null ? "" : exactSize(quota.bytes)}
        placeholder="any number"
        note="For example 500 GiB"
      />
      <Field
        label="Objects"
        name="objects"
        value={quota.objects}
        placeholder="any number"
        inputMode="numeric"
        pattern="[0-9]*"
        note="Old versions count too"
      />
    </>
  );
  edit("Quota", fields, "Save", ({ bytes, objects }) =>
    save({ bytes: bytes.trim() ? parseSize(bytes) : null, objects: objects ? Number(objects) : null }),
  );
}
