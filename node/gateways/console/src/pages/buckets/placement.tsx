// The settings of a bucket that only administrators have: owner, quota, class, home, decider, failover and loss budget.

import { type Schema, admin } from "../../api/admin";
import { counted, date, exactSize, parseSize, size, span } from "../../format";
import { Badge, Command, Detailed, Section, Setting } from "../../parts/basics";
import { Button, Checkbox, Field, Select, type Send, edit, openDialog } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { change } from "./documents";
import { Usage, editQuota } from "./usage";

function showRisk({ name, at_risk: risk }: Schema<"TakenOver">) {
  if (!risk) return;
  const after = risk.unreadable_after_ms ? date(risk.unreadable_after_ms) : "an unknown time";
  openDialog(
    "What may be lost",
    <>
      <p>
        <Badge is="warn">
          Writes that {risk.old_home} accepted after {after} may be missing or unreadable.
        </Badge>
      </p>
      <p>They are lost if it never returns. Stop its clients. When it is back, review its late writes:</p>
      <Command text={`meridian replication conflicts --bucket ${name}`} />
    </>,
  );
}

function Drive({
  bucket,
  drive: { remote, cache_size_bytes: limit, usage },
}: {
  bucket: string;
  drive: Schema<"DriveInfo">;
}) {
  const fields = (
    <>
      <Field label="Cache size" name="cache" required value={exactSize(limit)} />
      <Command text={`meridian bucket set ${bucket} --cache-size SIZE`} />
    </>
  );
  const send: Send = ({ cache }) =>
    admin.put("buckets/{bucket}/drive", { bucket }, { cache_size_bytes: parseSize(cache) });
  return (
    <Setting
      title="Cloud drive"
      action={
        <Button kind="small" run={() => edit("Cache", fields, "Save", send)}>
          Cache size
        </Button>
      }
    >
      <Detailed note={usage && `${size(usage.cached_bytes)} of ${size(limit)} cached`}>
        {remote}{" "}
        {usage &&
          (usage.unconfirmed_changes ? (
            <Badge is="warn">
              {counted(usage.unconfirmed_changes, "change")} unconfirmed, {size(usage.unconfirmed_bytes)}
            </Badge>
          ) : (
            <Badge is="ok">all written back</Badge>
          ))}
      </Detailed>
    </Setting>
  );
}

const named = (rows: { name: string }[]) => rows.map(({ name }): [string, string] => [name, name]);

export const Placement = ({ bucket }: { bucket: string }) => (
  <Section title="Storage">
    <Live
      load={() =>
        Promise.all([admin.get("buckets/{bucket}", { bucket }), admin.get("classes"), admin.get("replication/status")])
      }
    >
      {([info, classes, status]) => {
        const [set, budget] = [
          (options: string) => <Command text={`meridian bucket set ${bucket} ${options}`} />,
          info.max_loss,
        ];
        const owner = (
          <>
            <Field label="User" name="owner" required value={info.owner_name} />
            {set("--owner USER")}
          </>
        );
        const storageClass = (
          <>
            <Select label="For new objects" name="class" options={named(classes)} value={info.class ?? "STANDARD"} />
            {set("--class NAME")}
          </>
        );
        const home = (
          <>
            <Select
              label="Writes are accepted in"
              name="home"
              options={[["none", "every datacenter"], ...named(status.datacenters)]}
              value={info.home ?? "none"}
            />
            {info.home && (
              <Checkbox
                label={`Take over, even if ${info.home} can't be reached. Its last writes may be lost`}
                name="force"
              />
            )}
            {set("--home DATACENTER")}
          </>
        );
        const moveHome: Send = ({ home, force }) =>
          force
            ? admin.post("buckets/{bucket}/takeover", { bucket }, { home }).then(showRisk)
            : admin.put("buckets/{bucket}/home", { bucket }, { home });
        const decider = (
          <>
            <Select
              label="Decided in"
              name="conditions"
              options={[...named(status.datacenters), ["local", "each datacenter: two writers can both win"]]}
              value={info.decider ?? "local"}
            />
            {info.decider && !info.home && (
              <Checkbox
                label={`Take over, even if ${info.decider} can't be reached. What only it has decided is reverted`}
                name="force"
              />
            )}
            {set("--conditions DATACENTER")}
          </>
        );
        const moveDecider: Send = async ({ conditions, force }) => {
          if (force && info.decider && conditions !== "local" && conditions !== info.decider) {
            const done = await admin.post("datacenters/takeover", {}, { name: info.decider, by: conditions, bucket });
            const error = done.buckets[0]?.error;
            if (error) throw new Error(error);
          } else {
            await admin.put("buckets/{bucket}/conditions", { bucket }, { conditions });
          }
        };
        const failover = (
          <>
            <Checkbox
              label="Another datacenter takes over by itself. Conditional writes, and those of a home, wait for it"
              name="failover"
              isOn={!!info.standbys}
            />
            {set("--failover on")}
          </>
        );
        const setFailover: Send = (values) =>
          admin.put("buckets/{bucket}/failover", { bucket }, { failover: !!values.failover });
        const loss = (
          <>
            <Field
              label="Seconds"
              name="seconds"
              type="number"
              min={1}
              value={budget?.max_loss_ms && budget.max_loss_ms / 1000}
              note="Empty: no limit."
            />
            <Checkbox
              label="Accept writes while no other datacenter can be reached"
              name="accepts"
              isOn={budget?.when_unreachable === "accept"}
            />
            {set("--max-loss 30s")}
          </>
        );
        const setLoss: Send = ({ seconds, accepts }) =>
          admin.put(
            "buckets/{bucket}/max-loss",
            { bucket },
            { max_loss_ms: seconds ? 1000 * Number(seconds) : null, when_unreachable: accepts ? "accept" : "refuse" },
          );
        const quota = (
          <Button
            kind="small"
            run={() => editQuota(info.quota, (quota) => admin.put("buckets/{bucket}/quota", { bucket }, quota))}
          >
            Quota
          </Button>
        );
        return (
          <div class="settings">
            {info.drive && <Drive bucket={bucket} drive={info.drive} />}
            <Setting
              title="Owner"
              action={change("Owner", owner, ({ owner }) => admin.put("buckets/{bucket}/owner", { bucket }, { owner }))}
            >
              {info.owner_name ?? info.owner}
            </Setting>
            <Setting title="Stored" action={quota}>
              <Usage of={info} />
            </Setting>
            <Setting
              title="Class"
              action={change("Class", storageClass, (values) =>
                admin.put("buckets/{bucket}/class", { bucket }, { class: values.class }),
              )}
            >
              {info.class ?? "STANDARD"}
            </Setting>
            <Setting title="Home" action={change("Home", home, moveHome)}>
              {info.home ? `only ${info.home} accepts writes` : "every datacenter accepts writes"}
            </Setting>
            <Setting title="Conditional writes" action={change("Conditional writes", decider, moveDecider)}>
              {info.decider ? `decided in ${info.decider}` : "decided in each datacenter, so two writers can both win"}
            </Setting>
            <Setting title="Failover" action={change("Failover", failover, setFailover)}>
              {!info.standbys ? (
                "by an operator"
              ) : info.standbys.length ? (
                `to ${info.standbys.join(" or ")}`
              ) : (
                <Badge is="warn">on, but without a standby</Badge>
              )}
            </Setting>
            <Setting title="Loss budget" action={change("Loss budget", loss, setLoss)}>
              {budget ? `at most the last ${span(budget.max_loss_ms)} of writes` : "none"}
            </Setting>
          </div>
        );
      }}
    </Live>
  </Section>
);
