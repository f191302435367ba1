// The remote stores, and those of them that are tiers.

import { Plus } from "lucide-preact";
import { type Schema, admin } from "../../api/admin";
import { count, size } from "../../format";
import { Badge, Command, Detailed, Section } from "../../parts/basics";
import { Button, Field, Form, type Send, confirm, edit, openDialog } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { Table } from "../../parts/table";

type Remote = Schema<"RemoteInfo">;

function editRemote(old?: Remote) {
  const fields = (
    <>
      <Field label="Name" name="name" required value={old?.name} readOnly={!!old} />
      <Field
        label="Location"
        name="location"
        required
        value={old?.location}
        readOnly={!!old}
        note="The s3, gs or az URL of a bucket."
      />
      <Field
        label="Address"
        name="url"
        type="url"
        value={old?.url}
        readOnly={!!old}
        note="Default: that of AWS, Google or Azure."
      />
      <Field label="Region" name="region" value={old?.region} />
      <Field label="Storage class" name="storage_class" value={old?.storage_class} note="Such as STANDARD_IA." />
      <Field label="Access key" name="access_key" value={old?.access_key} note="For Azure, the storage account." />
      <Field
        label="Secret key"
        name="secret_key"
        type="password"
        autocomplete="new-password"
        required={!old}
        note="For Google, the JSON key of a service account."
      />
      <Command
        text={`meridian remote ${old ? `set ${old.name}` : "add NAME LOCATION"} --access-key KEY --secret-file FILE`}
      />
    </>
  );
  edit("Remote store", fields, "Check and save", ({ name, secret_key, ...values }) => {
    const body = { name, ...values, secret_key: secret_key || null };
    return old ? admin.post("remotes/set", {}, body) : admin.post("remotes", {}, body);
  });
}

function check(name: string) {
  const send: Send = async (_, { report }) => {
    const times = await admin.post("remotes/check", {}, { name });
    report(`It works: write ${times.write_ms} ms, read ${times.read_ms} ms.`);
  };
  openDialog(
    `Check ${name}`,
    <Form action="Check" send={send}>
      <p>A test object is written, read, listed and deleted.</p>
      <Command text={`meridian remote check ${name}`} />
    </Form>,
  );
}

function remove(name: string) {
  confirm(
    `Remove ${name}?`,
    <>
      <p>The objects in it stay.</p>
      <Command text={`meridian remote remove ${name}`} />
    </>,
    "Remove",
    () => admin.post("remotes/remove", {}, { name }),
  );
}

const remoteRow = (it: Remote) => [
  <strong>{it.name}</strong>,
  <span class="name">
    <Detailed note={it.url}>{it.location}</Detailed>
  </span>,
  it.state === "active" ? it.state : <Badge is="warn">{it.state}</Badge>,
  it.used_by.join(", ") || "–",
  <>
    <Button kind="small" run={() => check(it.name)}>
      Check
    </Button>
    <Button kind="small" run={() => editRemote(it)}>
      Change
    </Button>
    <Button kind="small" run={() => remove(it.name)}>
      Remove
    </Button>
  </>,
];

export const Remotes = () => (
  <Section
    title="Remote stores"
    note="For tiers, backups and cloud drives."
    actions={
      <Button icon={Plus} run={() => editRemote()}>
        New remote
      </Button>
    }
  >
    <Live load={() => admin.get("remotes")} every={15_000}>
      {(remotes) => (
        <Table
          columns={["Name", "Location", "State", "Used by", ""]}
          rows={remotes.map(remoteRow)}
          empty="No remote store is registered."
        />
      )}
    </Live>
  </Section>
);

function confirmDeletes() {
  const note = (
    <p>Confirm only if no removed or forgotten datacenter still runs. It could no longer read its objects.</p>
  );
  confirm(
    "Confirm deletes",
    <>
      {note}
      <Command text="meridian remote confirm-deletes" />
    </>,
    "Confirm",
    () => admin.post("volumes/confirm-deletes"),
  );
}

const tierRow = (tier: Schema<"TierStatus">) => [
  <strong>{tier.remote}</strong>,
  ...[tier.stored_bytes, tier.only_there_bytes, tier.retired_bytes].map(size),
  tier.damaged_segments ? <Badge is="bad">{count(tier.damaged_segments)}</Badge> : "0",
];

export const Tiers = ({ tiers }: { tiers: Schema<"TierStatus">[] }) => (
  <Section
    title="Tiers"
    actions={tiers.some((tier) => tier.unconfirmed_bytes > 0) && <Button run={confirmDeletes}>Confirm deletes</Button>}
  >
    <Table
      columns={["Remote", "Stored#", "Only there#", "To be deleted#", "Damaged segments#"]}
      rows={tiers.map(tierRow)}
    />
  </Section>
);
