// The page Storage: the storage classes and the remote stores.

import { Plus } from "lucide-preact";
import { type Schema, admin } from "../../api/admin";
import { counted, size, sum, words } from "../../format";
import { Command, Detailed, Section, Title } from "../../parts/basics";
import { Button, Field, Form, type Send, edit, openDialog } from "../../parts/dialogs";
import { Live, refresh } from "../../parts/live";
import { Table } from "../../parts/table";
import { Remotes } from "./remotes";

type Class = Schema<"ClassInfo">;

const LAYOUTS_NOTE =
  "Erasure codes, such as auto or 5+4,after=30d,scope=across. Empty: whole copies. With scope=across, a datacenter " +
  "that is cut off can't read most of these objects. remote=NAME,after=90d moves them to a tier.";

/** The result of a dry run. `next` says how to make the change. */
export function Effects({ of: { effects, estimate }, next }: { of: Class; next: string }) {
  const requests = estimate ? estimate.write_requests + estimate.read_requests : 0;
  return (
    <>
      {effects.map((text) => (
        <p>{text}</p>
      ))}
      {estimate && requests > 0 && (
        <p>
          About {size(estimate.uploaded_bytes)} are uploaded and {size(estimate.downloaded_bytes)} downloaded, with{" "}
          {counted(requests, "request")}.
        </p>
      )}
      <strong>That was a dry run. {next}</strong>
    </>
  );
}

function editClass(old?: Class) {
  /** The layouts whose effects the user has seen. */
  let shown = old?.layouts.join(" ") ?? "";
  const save =
    (close: () => void): Send =>
    async ({ name, replication, datacenters, disk_type, compression, layouts }, { report }) => {
      const body = {
        name: old?.name ?? name,
        replication: replication || null,
        datacenters: words(datacenters).length ? words(datacenters) : null,
        disk_type,
        compression: compression || null,
        layouts: layouts.match(/\S+/g) ?? [],
      };
      const send = (dry_run: boolean) =>
        old ? admin.put("classes", {}, { ...body, dry_run }) : admin.post("classes", {}, { ...body, dry_run });
      if (layouts !== shown) {
        const changed = await send(true);
        shown = layouts;
        return report(<Effects of={changed} next="Save again to begin." />);
      }
      await send(false);
      close();
      await refresh();
    };
  openDialog(old ? `Change ${old.name}` : "New class", (close) => (
    <Form action="Save" send={save(close)}>
      {!old && <Field label="Name" name="name" required />}
      {!old && (
        <Field label="Replica code" name="replication" note="Empty: that of the bucket. It can't be changed later." />
      )}
      <Field
        label="Datacenters"
        name="datacenters"
        value={old?.datacenters?.join(", ")}
        note="Only these store its bytes. None can be removed."
      />
      <Field label="Disk type" name="disk_type" required value={old?.disk_type ?? "any"} />
      <Field
        label="Compression"
        name="compression"
        value={old?.compression ?? "unencrypted"}
        note="off, unencrypted or all."
      />
      <Field label="Layouts" name="layouts" value={old?.layouts.join(" ")} note={LAYOUTS_NOTE} />
      <Command text={old ? `meridian class set ${old.name} --disk-type hdd` : "meridian class create NAME"} />
    </Form>
  ));
}

function compact() {
  const fields = (
    <>
      <p>All datacenters free the space of deleted data now.</p>
      <Command text="meridian volume compact" />
    </>
  );
  edit("Compact", fields, "Compact", () => admin.post("volumes/compact"));
}

const classRow = (it: Class) => [
  <strong>{it.name}</strong>,
  (it.replication === "auto" ? `auto, now ${it.present_code}` : it.replication) ?? "of the bucket",
  <Detailed note={it.disk_type && `on ${it.disk_type}`}>{it.datacenters?.join(", ") ?? "any"}</Detailed>,
  it.compression,
  <div class={it.effects.length ? "prose" : ""}>
    {it.layouts.join(" ") || "whole copies"}
    {it.effects.map((text) => (
      <small>{text}</small>
    ))}
  </div>,
  size(it.data_bytes),
  size(sum(Object.values(it.occupied_bytes))),
  <Button kind="small" run={() => editClass(it)}>
    Change
  </Button>,
];

export const StoragePage = () => (
  <>
    <Title text="Storage">
      <Button run={compact}>Compact</Button>
    </Title>
    <Section
      title="Storage classes"
      note="Where and how objects are stored. The sizes count what this datacenter has written."
      actions={
        <Button icon={Plus} run={() => editClass()}>
          New class
        </Button>
      }
    >
      <Live load={() => admin.get("classes")} every={15_000}>
        {(classes) => (
          <Table
            columns={["Class", "Code", "Datacenters", "Compression", "Layouts", "Data#", "With copies#", ""]}
            rows={classes.map(classRow)}
          />
        )}
      </Live>
    </Section>
    <Remotes />
  </>
);
