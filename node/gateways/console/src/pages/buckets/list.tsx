// The list of buckets, a page at a time.

import { Cloud, Database, Plus, Settings } from "lucide-preact";
import { useState } from "preact/hooks";
import { address, go } from "../../addresses";
import { type Schema, admin } from "../../api/admin";
import { nullIf } from "../../api/errors";
import { listKeys, s3 } from "../../api/s3";
import { user } from "../../api/session";
import { all, textAt, xml } from "../../api/xml";
import { count, date, parseSize } from "../../format";
import { Badge, Command, Detailed, Title } from "../../parts/basics";
import { Button, Checkbox, Field, Form, type Send, edit } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { Filter, Table, nextAfter, usePages } from "../../parts/table";
import { isPublic, writeSetting } from "./documents";
import { Usage } from "./usage";

const PAGE = 50;
/** The name in the session storage of the buckets that were opened by name. */
const OPENED = "meridian-buckets";

/** A page of what S3 lists for the user, or null if its policies allow no list. */
export async function ownBuckets(prefix: string, limit: number, token?: string) {
  const query = {
    "max-buckets": String(limit),
    ...(prefix && { prefix }),
    ...(token && { "continuation-token": token }),
  };
  const listing = await s3("GET", "", "", query).catch(nullIf("AccessDenied"));
  const buckets = all(all(listing?.document, "Buckets")[0]).map((it) => ({
    name: textAt(it, "Name"),
    created: Date.parse(textAt(it, "CreationDate")),
  }));
  return listing && { buckets, next: textAt(listing.document, "ContinuationToken") };
}

function createBucket() {
  const fields = (
    <>
      <Field
        label="Name"
        name="name"
        required
        minLength={3}
        maxLength={63}
        pattern="[a-z0-9][a-z0-9.\-]+[a-z0-9]"
        note="3 to 63 small letters, digits, dots and hyphens"
      />
      <Checkbox label="Keep old versions of objects" name="versions" isOn />
    </>
  );
  edit("New bucket", fields, "Create", async ({ name, versions }) => {
    await s3("PUT", name);
    if (versions) await writeSetting(name, "versioning", xml("VersioningConfiguration", [xml("Status", "Enabled")]));
    go("objects", name);
  });
}

function createDrive() {
  const fields = (
    <>
      <Field label="Name" name="name" required />
      <Field label="Remote bucket" name="remote" required note="REMOTE/BUCKET. Writes and deletes go back to it." />
      <Field label="Cache size" name="cache" required value="10 GiB" />
      <Command text="meridian bucket create NAME --remote REMOTE/BUCKET --cache-size 10GiB" />
    </>
  );
  edit("New cloud drive", fields, "Create", ({ name, remote, cache }) =>
    admin.post("buckets", {}, { name, remote, drive: { cache_size_bytes: parseSize(cache) } }),
  );
}

const link = (name: string, Icon = Database) => (
  <a class="entry" href={address("objects", name)}>
    <Icon aria-hidden />
    <span class="name">{name}</span>
  </a>
);

function bucketRow(bucket: Schema<"BucketInfo"> & { isPublic: boolean }) {
  return [
    <Detailed note={bucket.fork?.inherits && `Also has the objects that it inherits from ${bucket.fork.parent}`}>
      <div class="row">
        {link(bucket.name, bucket.drive ? Cloud : Database)}
        {bucket.isPublic && <Badge is="warn">public</Badge>}
      </div>
    </Detailed>,
    bucket.usage ? count(bucket.usage.objects) : "unknown",
    <Usage of={bucket} />,
    bucket.versioning === "enabled" ? "kept" : bucket.versioning,
    bucket.home ? `only in ${bucket.home}` : "everywhere",
    bucket.owner_name ?? <span title={bucket.owner}>a deleted user</span>,
    <a
      class="button small quiet icon"
      href={address("bucket", bucket.name)}
      aria-label={`Settings of ${bucket.name}`}
      title="Settings"
    >
      <Settings aria-hidden />
    </a>,
  ];
}

function AllBuckets({ text }: { text: string }) {
  const { cursor, buttons } = usePages<string>(text);
  const load = async () => {
    const buckets = await admin.get("buckets", { contains: text, after: cursor, limit: PAGE });
    // Only a policy or an ACL can make a bucket public.
    const mayBePublic = (bucket: Schema<"BucketInfo">) =>
      bucket.configurations.some((name) => ["policy", "acl"].includes(name));
    return Promise.all(buckets.map(async (it) => ({ ...it, isPublic: mayBePublic(it) && (await isPublic(it.name)) })));
  };
  return (
    <Live load={load} inputs={[text, cursor]}>
      {(buckets) => {
        const [names, empty] = [
          buckets.map((it) => it.name),
          cursor ? "There are no more." : text ? "No bucket has such a name." : "There is no bucket yet.",
        ];
        return (
          <>
            <Table
              columns={["Name", "Objects#", "Stored#", "Versions", "Writes", "Owner", ""]}
              rows={buckets.map(bucketRow)}
              keys={names}
              empty={empty}
            />
            {buttons(nextAfter(names, PAGE))}
          </>
        );
      }}
    </Live>
  );
}

function OwnBuckets({ text }: { text: string }) {
  const { cursor, buttons } = usePages<string>(text);
  const opened: string[] = JSON.parse(sessionStorage.getItem(OPENED) ?? "[]");
  const open: Send = async ({ place }) => {
    const [name, ...folders] = place.trim().split("/");
    await listKeys(name, false, { prefix: folders.join("/"), delimiter: "/" });
    sessionStorage.setItem(OPENED, JSON.stringify([...new Set([...opened, name])]));
    go("objects", name, folders.join("/"));
  };
  return (
    <Live load={() => ownBuckets(text, PAGE, cursor)} inputs={[text, cursor]}>
      {(page) => {
        const created = new Map(page?.buckets.map((it) => [it.name, date(it.created)]));
        const names = [...new Set([...created.keys(), ...opened.filter((name) => !cursor && name.startsWith(text))])];
        const empty = !page
          ? "Your policies allow no list of buckets."
          : text
            ? "No name begins so."
            : "There is no bucket yet.";
        return (
          <>
            <Table
              columns={["Name", "Created"]}
              rows={names.map((name) => [link(name), created.get(name) ?? "–"])}
              empty={empty}
            />
            {buttons(page?.next)}
            <div class="narrow">
              <Form action="Open" send={open}>
                <Field label="Bucket, or bucket/folder/" name="place" required />
              </Form>
            </div>
          </>
        );
      }}
    </Live>
  );
}

export function BucketList() {
  const [text, setText] = useState("");
  return (
    <>
      <Title text="Buckets">
        <Filter label="Find a bucket" onText={setText} />
        {user.is_admin && (
          <Button icon={Cloud} run={createDrive}>
            New cloud drive
          </Button>
        )}
        <Button kind="primary" icon={Plus} run={createBucket}>
          New bucket
        </Button>
      </Title>
      {user.is_admin ? <AllBuckets text={text} /> : <OwnBuckets text={text} />}
    </>
  );
}
