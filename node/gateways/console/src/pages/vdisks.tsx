// Virtual disks and their snapshots. Requests name a disk by its id, so that an open dialog never reaches a later disk
// of the same name.

import { HardDrive, Plus } from "lucide-preact";
import { type PageProps, address, go } from "../addresses";
import { type Schema, admin } from "../api/admin";
import { RequestError, nullIf } from "../api/errors";
import { clock, date, parseSize, size, words } from "../format";
import { Badge, Command, Detailed, Meter, Section, Setting, Title } from "../parts/basics";
import { Button, Checkbox, Confirmation, Field, type Work, confirm, edit } from "../parts/dialogs";
import { Live } from "../parts/live";
import { Table } from "../parts/table";

type Disk = Schema<"Vdisk">;
/** Of a deleted disk, only the id is known. */
type Named = Pick<Disk, "id" | "name">;

const BLOCK_SIZE = 4096;
/** The pause before a request is repeated whose work is not complete, in milliseconds. */
const REPEAT_PAUSE_MS = 300;

const Name = ({ label = "Name" }) => <Field label={label} name="name" required />;
const Size = () => <Field label="Size" name="size" required note="For example 20 GiB" />;
const wholeBlocks = (text: string) => Math.ceil(parseSize(text) / BLOCK_SIZE) * BLOCK_SIZE;

/** Repeats `step` until it returns true, or until the form is closed. */
async function complete({ report, isOpen }: Work, step: () => Promise<boolean>) {
  report("Working … If you close this dialog, press the same button later to continue.");
  while (isOpen() && !(await step())) await new Promise((done) => setTimeout(done, REPEAT_PAUSE_MS));
}

function create() {
  const fields = (
    <>
      <Name />
      <Size />
      <Field label="Storage class" name="class" />
      <Field label="Replica code" name="replica_code" pattern="[0-9]{3}" />
      <Field label="Failover datacenters" name="failover" note="Separated by commas. Each gets all bytes of the disk" />
      <Checkbox label="Each write waits for the other datacenters" name="remote_ack" />
      <Checkbox label="Thick: reserve quota for the whole disk" name="thick" />
      <Checkbox label="Compress" name="compressed" />
      <Checkbox label="Encrypt" name="encrypted" />
      <Field label="KMS key" name="kms_key" />
      <Command text="meridian vdisk create NAME --size SIZE" />
    </>
  );
  edit("New virtual disk", fields, "Create", (it) =>
    admin.post(
      "vdisks",
      {},
      {
        name: it.name,
        size: wholeBlocks(it.size),
        class: it.class || null,
        replica_code: it.replica_code || null,
        failover: words(it.failover),
        remote_ack: !!it.remote_ack,
        thick: !!it.thick,
        compressed: !!it.compressed,
        encrypted: !!(it.encrypted || it.kms_key),
        kms_key: it.kms_key || null,
      },
    ),
  );
}

function resize({ id: vdisk, name }: Disk) {
  const fields = (
    <>
      <p>A disk can only grow. Then grow the file system on it.</p>
      <Size />
      <Command text={`meridian vdisk resize ${name} --size SIZE`} />
    </>
  );
  edit(`Resize ${name}`, fields, "Resize", ({ size }) =>
    admin.post("vdisks/{vdisk}/resize", { vdisk }, { size: wholeBlocks(size) }),
  );
}

function detach({ id: vdisk, name, host, generation }: Disk) {
  const fields = (
    <>
      <p>All further writes of {host} fail, as if its cable were pulled. Stop the guest first.</p>
      <Command text={`meridian vdisk detach ${name}`} />
    </>
  );
  confirm(`Detach ${name}?`, fields, "Detach", async () => {
    const now = (await admin.post("vdisks/{vdisk}/detach", { vdisk }, { host, generation })).host;
    if (now) throw new RequestError(409, `The disk was attached to ${now} meanwhile.`, "It stays attached.");
  });
}

function clone({ id: vdisk, name }: Named, snapshot?: string) {
  const fields = (
    <>
      <Name label="Name of the new disk" />
      <Command text={`meridian vdisk clone ${name} NAME${snapshot ? ` --snapshot ${snapshot}` : ""}`} />
    </>
  );
  edit(`Clone ${snapshot ?? name}`, fields, "Clone", async ({ name }) =>
    go("vdisks", (await admin.post("vdisks/{vdisk}/clone", { vdisk }, { name, snapshot })).id),
  );
}

function failOver({ id: vdisk, name, datacenter }: Disk) {
  const fields = (
    <>
      <p>This makes a new disk in the datacenter of this console, from the writes that have arrived here.</p>
      <p class="warning">The old disk does not change. Stop its guest in {datacenter}, because it can go on writing.</p>
      <Name label="Name of the new disk" />
      <Command text={`meridian vdisk failover ${name} NAME --datacenter DATACENTER`} />
    </>
  );
  edit(`Fail over ${name}`, fields, "Fail over", async ({ name }) => {
    const made = await admin.post("vdisks/{vdisk}/failover", { vdisk }, { name });
    if (made.unreadable) throw new RequestError(409, `The new disk is missing bytes, such as ${made.unreadable}`);
    go("vdisks", made.disk.id, `${made.recovery_point_unix_ms}`);
  });
}

function move({ id: vdisk, name }: Disk) {
  const fields = (
    <>
      <Field label="Datacenter" name="datacenter" required note="It can attach the disk as soon as it has all writes" />
      <Command text={`meridian vdisk move ${name} --to DATACENTER`} />
    </>
  );
  edit(`Move ${name}`, fields, "Move", ({ datacenter }) =>
    admin.post("vdisks/{vdisk}/move", { vdisk }, { datacenter }),
  );
}

function remove({ id: vdisk, name }: Disk) {
  const step = async () => {
    await admin.delete("vdisks/{vdisk}", { vdisk });
    const isGone = !(await admin.get("vdisks/{vdisk}", { vdisk }).catch(nullIf(404)));
    if (isGone) go("vdisks");
    return isGone;
  };
  confirm(
    `Delete ${name}?`,
    <>
      <p>Its snapshots and clones stay.</p>
      <Confirmation name={name} />
      <Command text={`meridian vdisk delete ${name}`} />
    </>,
    "Delete",
    (_, work) => complete(work, step),
  );
}

function createSnapshot({ id: vdisk, name }: Disk) {
  edit(
    "New snapshot",
    <>
      <Name />
      <Command text={`meridian vdisk snapshot create ${name} NAME`} />
    </>,
    "Create",
    ({ name }) => admin.post("vdisks/{vdisk}/snapshots", { vdisk }, { name }),
  );
}

/** Without a snapshot, it asks for a time in the disk's window. */
function restore({ id: vdisk, name }: Named, snapshot?: string) {
  const fields = (
    <>
      {!snapshot && <Field label="Local time" name="time" type="datetime-local" step={1} required />}
      <p>This undoes all writes since {snapshot ?? "that time"}. They are kept in a new snapshot, named undo-….</p>
      <Checkbox label="Take no snapshot: these writes are lost" name="no_snapshot" />
      <Confirmation name={name} />
      <Command text={`meridian vdisk restore ${name} --to ${snapshot ?? "TIME"}`} />
    </>
  );
  confirm(`Restore ${name}?`, fields, "Restore", (it, work) => {
    const request = { snapshot: snapshot ?? new Date(it.time).toISOString(), no_snapshot: !!it.no_snapshot };
    return complete(work, async () => {
      const { generation } = await admin.get("vdisks/{vdisk}", { vdisk });
      const disk = await admin.post("vdisks/{vdisk}/restore", { vdisk }, { ...request, if_generation: generation });
      return disk.state !== "restoring";
    });
  });
}

function removeSnapshot({ id: vdisk, name }: Named, snapshot: string) {
  const fields = (
    <>
      <p>What only this snapshot keeps is deleted for good.</p>
      <Command text={`meridian vdisk snapshot delete ${name} ${snapshot}`} />
    </>
  );
  confirm(`Delete ${snapshot}?`, fields, "Delete", () =>
    admin.delete("vdisks/{vdisk}/snapshots/{snapshot}", { vdisk, snapshot }),
  );
}

/** `live` is their disk, unless it is deleted. */
function Snapshots({ snapshots, live }: { snapshots: Schema<"VdiskSnapshot">[]; live?: Disk }) {
  const row = (it: Schema<"VdiskSnapshot">) => {
    const disk = live ?? { id: it.disk, name: it.disk };
    return [
      <Detailed note={!live && it.disk}>
        <strong class="name">{it.name}</strong>
      </Detailed>,
      date(it.created_unix_ms),
      it.unusable ? <Detailed note={it.unusable}>unusable</Detailed> : size(it.size),
      <>
        {!it.unusable && (
          <Button kind="small" run={() => clone(disk, it.name)}>
            Clone
          </Button>
        )}
        {!it.unusable && live && ["detached", "restoring"].includes(live.state) && (
          <Button kind="small" run={() => restore(disk, it.name)}>
            Restore
          </Button>
        )}
        <Button kind="small" run={() => removeSnapshot(disk, it.name)}>
          Delete
        </Button>
      </>,
    ];
  };
  return <Table columns={["Name", "Taken", "Size#", ""]} rows={snapshots.map(row)} empty="There is no snapshot." />;
}

const stateOf = ({ state }: Disk) => (
  <Badge is={state === "attached" ? "ok" : state === "detached" ? "idle" : "busy"}>{state}</Badge>
);

const recoveryPoints = ({ failover, unprotected }: Disk) => (
  <Detailed note={unprotected && <Badge is="warn">{unprotected}</Badge>}>
    {failover.length
      ? failover.map(({ datacenter, unix_ms: at }) => (
          <div>
            {datacenter}: {at ? clock(at) : <Badge is="warn">unknown</Badge>}
          </div>
        ))
      : "none"}
  </Detailed>
);

const diskRow = (it: Disk) => [
  <a class="entry" href={address("vdisks", it.id)}>
    <HardDrive aria-hidden />
    <span class="name">{it.name}</span>
  </a>,
  stateOf(it),
  it.datacenter,
  it.host ?? "–",
  size(it.size),
  size(it.used),
  recoveryPoints(it),
];

const AllDisks = () => (
  <>
    <Title text="Virtual disks">
      <Button kind="primary" icon={Plus} run={create}>
        New virtual disk
      </Button>
    </Title>
    <Live load={() => Promise.all([admin.get("vdisks"), admin.get("vdisk-snapshots")])} every={5000}>
      {([disks, snapshots]) => {
        const ids = new Set(disks.map((it) => it.id));
        const left = snapshots.filter((it) => !ids.has(it.disk));
        return (
          <>
            <Table
              columns={["Name", "State", "Datacenter", "Host", "Size#", "Stored#", "Recovery points"]}
              rows={disks.map(diskRow)}
              keys={[...ids]}
              empty="There is none yet."
            />
            {left.length > 0 && (
              <Section title="Snapshots of deleted disks">
                <Snapshots snapshots={left} />
              </Section>
            )}
          </>
        );
      }}
    </Live>
  </>
);

/** After a failover, `recovered` is its recovery point. */
const OneDisk = ({ vdisk, recovered }: { vdisk: string; recovered: number }) => (
  <Live
    load={() => Promise.all([admin.get("vdisks/{vdisk}", { vdisk }), admin.get("vdisks/{vdisk}/snapshots", { vdisk })])}
    every={5000}
  >
    {([disk, snapshots]) => {
      const offer = (text: string, open: (disk: Disk) => void, kind = "small") => (
        <Button kind={kind} run={() => open(disk)}>
          {text}
        </Button>
      );
      const [isAttached, isDetached] = [disk.state === "attached", disk.state === "detached"];
      const settings = [
        disk.thick ? "thick" : "thin",
        disk.compressed && "compressed",
        disk.encrypted && (disk.kms_key ? `encrypted with ${disk.kms_key}` : "encrypted"),
        disk.class && `class ${disk.class}`,
        disk.replica_code && `replica code ${disk.replica_code}`,
        disk.remote_ack && "writes wait for the other datacenters",
      ];
      return (
        <>
          <Title text={disk.name} trail={[["All disks", address("vdisks")]]}>
            {!isAttached && offer("Delete the disk", remove, "danger")}
            {isDetached && offer("Go back in time", (it) => restore(it), "")}
            {offer("Clone the present", clone, "")}
            {offer("New snapshot", createSnapshot, "primary")}
          </Title>
          {recovered > 0 && <p class="warning">Writes to the old disk after {clock(recovered)} may be missing.</p>}
          <div class="settings">
            <Setting title="State" action={isAttached && offer("Detach", detach)}>
              {stateOf(disk)}
              {disk.host && ` to ${disk.host}`}
            </Setting>
            <Setting title="Size" action={offer("Resize", resize)}>
              <Meter value={disk.used} most={disk.size}>
                {size(disk.size)}; {size(disk.used)} stored
              </Meter>
            </Setting>
            <Setting title="Belongs to" action={isDetached && offer("Move", move)}>
              {disk.datacenter}
            </Setting>
            <Setting title="Recovery points" action={offer("Fail over", failOver)}>
              <Detailed note="A failover keeps every write that was acknowledged before this time.">
                {recoveryPoints(disk)}
              </Detailed>
            </Setting>
            <Setting title="Settings">{settings.filter(Boolean).join(", ")}</Setting>
            {disk.source && <Setting title="Cloned from">{disk.source}</Setting>}
          </div>
          {isDetached && (
            <Section title="Attach it" note="On its host:">
              <Command text={`meridian vdisk attach ${disk.name} --device auto`} />
            </Section>
          )}
          <Section title="Snapshots" note={isAttached && "Detach the disk to restore one."}>
            <Snapshots snapshots={snapshots} live={disk} />
          </Section>
        </>
      );
    }}
  </Live>
);

export const VdisksPage = ({ path: [vdisk, recovered] }: PageProps) =>
  vdisk ? <OneDisk vdisk={vdisk} recovered={Number(recovered)} /> : <AllDisks />;
