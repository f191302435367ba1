// The first page of an administrator: what is wrong, the datacenters with their links, capacity, requests and events.

import { Bell, BellOff } from "lucide-preact";
import { useState } from "preact/hooks";
import { address } from "../addresses";
import { type Schema, admin } from "../api/admin";
import { now } from "../api/signing";
import { DAY, capitalised, counted, date, fullDay, parseSpan, size, span } from "../format";
import { Badge, Command, Empty, Headline, Meter, Note, Prose, Section, type Severity, Title } from "../parts/basics";
import { Sparkline } from "../parts/charts";
import { Button, Select, edit } from "../parts/dialogs";
import { Shown, refresh, useLive } from "../parts/live";
import { storedBytes } from "./buckets/usage";
import { HeldSpace } from "./history/held";
import { type Status, summary } from "./replication/links";
import { Losses } from "./replication/losses";
import { SiteMap } from "./replication/map";
import { type Range, TrafficSection, loadTraffic } from "./traffic";

type Overview = Schema<"Overview">;
type Check = Schema<"Check">;

const CHECKS_SHOWN = 5;
const EVENTS_SHOWN = 5;
/** A datacenter that will be full within this time gets a warning. Beyond the second time, no day is named. */
const [FULL_SOON, FULL_NEVER] = [30 * DAY, 3650 * DAY];

const setMute = ({ id, datacenter }: Check, for_ms: number) =>
  admin.post("datacenters/{datacenter}/mute", { datacenter }, { id, for_ms });

function mute(check: Check) {
  const fields = (
    <>
      <Note>All checks of this kind in {check.datacenter} then raise no alert. They are still listed.</Note>
      <Select
        label="For"
        name="time"
        options={[
          ["1h", "an hour"],
          ["1d", "a day"],
          ["7d", "a week"],
          ["30d", "30 days"],
        ]}
      />
      <Command text={`meridian health mute ${check.id} --for 1h`} />
    </>
  );
  edit(`Mute ${check.id}?`, fields, "Mute", ({ time }) => setMute(check, parseSpan(time)));
}

function CheckLine({ check }: { check: Check }) {
  const { id, datacenter, muted_until_unix_ms: muted, since_unix_ms: since, age_ms: age } = check;
  const notes = [
    `${id} in ${datacenter}`,
    since && `since ${date(since)}`,
    age && `reported ${span(age)} ago`,
    muted && `muted until ${date(muted)}`,
  ];
  return (
    <li>
      <Badge is={muted ? "idle" : check.severity === "error" ? "bad" : "warn"}>
        <strong>
          <Prose text={check.text} />
        </strong>
        <span class="step">
          Next: <Prose text={check.next_step} />.
        </span>
        <small>{notes.filter(Boolean).join(" · ")}</small>
      </Badge>
      {muted ? (
        <Button kind="small" icon={Bell} run={() => setMute(check, 0).then(refresh)}>
          Unmute
        </Button>
      ) : (
        <Button kind="small" icon={BellOff} run={() => mute(check)}>
          Mute
        </Button>
      )}
    </li>
  );
}

function Health({ overview, status }: { overview: Overview; status: Status }) {
  const { checks, open_checks: open, notices } = overview;
  const [showsAll, setShowsAll] = useState(false);
  const links = summary(status);
  const isBad =
    links.severity === "bad" || checks.some((check) => check.severity === "error" && !check.muted_until_unix_ms);
  // A muted problem is still one, so the page is not green.
  const severity: Severity = open
    ? isBad
      ? "bad"
      : "warn"
    : checks.length && links.severity === "ok"
      ? "idle"
      : links.severity;
  return (
    <>
      <Headline is={severity} title={open ? `${counted(open, "problem")} found. ${links.title}` : links.title} />
      {checks.length > 0 && (
        <ul class="card lines checks">
          {checks.slice(0, showsAll ? undefined : CHECKS_SHOWN).map((check) => (
            <CheckLine key={check.id + check.datacenter + check.subject} check={check} />
          ))}
          {!showsAll && checks.length > CHECKS_SHOWN && (
            <li>
              <Button kind="small" run={() => setShowsAll(true)}>
                Show {checks.length - CHECKS_SHOWN} more
              </Button>
            </li>
          )}
          {showsAll && open > checks.length && (
            <li>
              <span>
                All of them are in <code>meridian status</code>.
              </span>
            </li>
          )}
        </ul>
      )}
      {notices?.map((notice) => (
        <Note key={notice.datacenter + notice.text}>
          {notice.text}. Next: <Prose text={notice.next_step} />.
        </Note>
      ))}
    </>
  );
}

function forecast(free: number, perDay: number | null | undefined) {
  if (perDay === null || perDay === undefined) return <small>A trend needs ten minutes.</small>;
  if (perDay <= 0) return <small>{perDay ? `Shrinks by ${size(-perDay)} a day.` : "It does not grow."}</small>;
  const left = (free / perDay) * DAY;
  const text = `Grows by ${size(perDay)} a day: ${left < FULL_NEVER ? `full on ${fullDay(now() + left)}` : "room for years"}.`;
  return <small>{left < FULL_SOON ? <Badge is="warn">{text}</Badge> : text}</small>;
}

function Capacity({
  name,
  site,
  growth,
}: {
  name: string;
  site?: Schema<"DatacenterSummary">;
  growth?: Schema<"Growth">;
}) {
  const heading = (
    <h3>
      <a href={address("infrastructure", name)}>{name}</a>
    </h3>
  );
  if (!site)
    return (
      <div class="card figure">
        {heading}
        <p class="large">unknown</p>
        <Badge is="bad">It does not respond</Badge>
      </div>
    );
  const { used_bytes: used, free_bytes: free } = site.space;
  const isFull = site.full_disks > 0 && site.full_disks + site.failed_disks >= site.disks;
  return (
    <div class="card figure">
      <div class="row apart">
        {heading}
        <Sparkline values={growth?.used_bytes ?? []} />
      </div>
      <p class="large">{size(free)} free</p>
      <Meter value={isFull ? 1 : used} most={isFull ? 1 : used + free}>
        {size(used)} used on {counted(site.disks - site.failed_disks, "disk")}
      </Meter>
      {isFull ? <Badge is="bad">It is full</Badge> : forecast(free, growth?.bytes_per_day)}
      {site.failed_disks > 0 && <Badge is="bad">without {counted(site.failed_disks, "failed disk")}</Badge>}
      {site.silent_nodes > 0 && <Badge is="warn">without {counted(site.silent_nodes, "silent node")}</Badge>}
    </div>
  );
}

const Stored = ({ stored }: { stored: Overview["stored"] }) => (
  <div class="card figure">
    <h3>Stored by clients</h3>
    <p class="large">{size(stored && storedBytes(stored.usage))}</p>
    {stored && (
      <>
        <p>
          {counted(stored.usage.objects, "object")} in {counted(stored.buckets, "bucket")}
          {stored.vdisks > 0 && ` and ${counted(stored.vdisks, "virtual disk")}`}
        </p>
        <small>{size(stored.usage.noncurrent_bytes)} of it in old versions.</small>
      </>
    )}
  </div>
);

function Events({ overview }: { overview: Overview }) {
  const events = Object.entries(overview.datacenters).flatMap(([datacenter, { events }]) =>
    events.map((event) => ({ ...event, datacenter })),
  );
  events.reverse().sort((a, b) => b.unix_ms - a.unix_ms);
  if (!events.length) return <Empty>No check has changed in the last 30 days.</Empty>;
  return (
    <ul class="card lines">
      {events.slice(0, EVENTS_SHOWN).map(({ change, id, subject, text, datacenter, unix_ms: at }) => (
        <li title={text}>
          <Badge is={change === "raised" ? "warn" : "idle"}>
            {capitalised(change)}: <strong>{id}</strong>
            {subject && <small>{subject}</small>}
          </Badge>
          <small>
            {datacenter}, {date(at)}
          </small>
        </li>
      ))}
    </ul>
  );
}

export function OverviewPage() {
  const [range, setRange] = useState<Range>();
  const state = useLive({
    load: () => Promise.all([admin.get("overview"), admin.get("replication/status")]),
    every: 5000,
  });
  const traffic = useLive({ load: () => loadTraffic(range), every: 10_000, inputs: [range] });
  return (
    <>
      <Title text="Overview">{state.data && <span class="note">Cluster {state.data[0].cluster}</span>}</Title>
      <Shown of={state}>
        {([overview, status]) => (
          <>
            <Health overview={overview} status={status} />
            <Section title="Capacity">
              <div class="tiles">
                <Stored stored={overview.stored} />
                {status.datacenters.map(({ name }) => (
                  <Capacity name={name} site={overview.datacenters[name]} growth={traffic.data?.growth[name]} />
                ))}
              </div>
            </Section>
            <div class="pair">
              <Section title="Datacenters" note="The lag of the slower direction, and the traffic of both.">
                <SiteMap status={status} summaries={overview.datacenters} />
              </Section>
              <Section title="Recent events" note="Checks that have begun or ended.">
                <Events overview={overview} />
              </Section>
            </div>
            <Losses status={status} />
            <TrafficSection traffic={traffic} choose={setRange} />
            <HeldSpace />
          </>
        )}
      </Shown>
    </>
  );
}
