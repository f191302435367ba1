// The page Replication: the lag of each datacenter, its cause, and advice for the operator.

import { useState } from "preact/hooks";
import { type Listed, type Schema, admin } from "../../api/admin";
import { DAY, clock, count, counted, date, size, span } from "../../format";
import { Badge, Choices, Command, Detailed, Empty, Headline, Section, type Severity, Title } from "../../parts/basics";
import { Chart } from "../../parts/charts";
import { Button } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { Table } from "../../parts/table";
import { BackupTable } from "../buckets/backups";
import { ImportTable } from "../buckets/imports";
import { Tiers } from "../storage/remotes";
import {
  type Link,
  type Status,
  explain,
  nameOf,
  showLink,
  speed,
  stateOf,
  summary,
  timeLeft,
  waiting,
  worstFirst,
} from "./links";
import { Losses } from "./losses";

const LINKS_SHOWN = 12;
/** The axis of the chart is logarithmic, because lags range from seconds to days. */
const LAG_MARKS = [300, 1000, 10_000, 60_000, 600_000, 3_600_000, DAY, 7 * DAY];

function Matrix({ status }: { status: Status }) {
  const names = status.datacenters.map((row) => row.name);
  const links = new Map(status.links.map((link) => [nameOf(link), link]));
  const cell = (from: string, to: string) => {
    const link = links.get(nameOf({ from, to }));
    if (!link) return <td class="note">{from === to ? "–" : "no report"}</td>;
    const [{ severity, text }, lag] = [stateOf(link), link.durable_ms];
    const through = lag === null ? text : clock(status.now_ms - lag);
    return (
      <td>
        <button
          type="button"
          class={`cell ${severity}`}
          title={`${to} has everything of ${from} up to ${through}. ${text}`}
          onClick={() => showLink(link, status)}
        >
          <Badge is={severity}>
            <strong>{through}</strong>
          </Badge>
          <small>{severity !== "ok" ? text : link.stale ? "last report" : `${span(lag)} ago`}</small>
        </button>
      </td>
    );
  };
  return (
    <div class="card scroll">
      <table class="matrix">
        <thead>
          <tr>
            <td class="note">from ↓ to →</td>
            {names.map((to) => (
              <th scope="col">{to}</th>
            ))}
          </tr>
        </thead>
        <tbody>
          {names.map((from) => (
            <tr>
              <th scope="row">{from}</th>
              {names.map((to) => cell(from, to))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

function Links({ status }: { status: Status }) {
  const [showsAll, setShowsAll] = useState(false);
  const links = [...status.links].sort(worstFirst);
  const shown = showsAll ? links : links.filter((link, at) => at < LINKS_SHOWN || link.state !== "ok");
  // Each piece of advice is shown only once.
  const given = new Set<unknown>();
  const row = (link: Link) => {
    const [{ severity, text }, { why, help }] = [stateOf(link), explain(link, status.asked)];
    const advice = !given.has(help) && help;
    given.add(help);
    const reason =
      why || advice ? (
        <div class="prose">
          {why}
          {advice && <div class="help">{advice}</div>}
        </div>
      ) : (
        "–"
      );
    return [
      <strong class="pair">{nameOf(link)}</strong>,
      <Badge is={severity}>{text}</Badge>,
      waiting(link),
      speed(link),
      timeLeft(link),
      reason,
    ];
  };
  const more = (showsAll || shown.length < links.length) && (
    <Button run={() => setShowsAll(!showsAll)}>{showsAll ? "Show fewer" : `Show all ${links.length}`}</Button>
  );
  return (
    <Section title="Links" actions={more}>
      <Table
        columns={["Link", "State", "Waiting#", "Arrives#", "Time left#", "Reason and what helps"]}
        rows={shown.map(row)}
        empty="There is no other datacenter."
      />
    </Section>
  );
}

function datacenterRow(row: Schema<"DatacenterStatus">) {
  const [nodes, offset, age] = [
    `${row.nodes_live} of ${row.nodes_registered} run`,
    row.clock_offset_ms,
    row.report_age_ms,
  ];
  const clockText = offset === null ? "unknown" : `${offset > 0 ? "+" : ""}${offset} ms`;
  const isShortLog = row.log_lasts_ms !== null && row.log_lasts_ms < 30 * DAY;
  const report = age === null ? "never" : age < 5000 ? "now" : `${span(age)} ago`;
  return [
    <Detailed note={row.state !== "member" && row.state}>
      <strong>{row.name}</strong>
    </Detailed>,
    row.unreachable ? "unknown" : row.nodes_live < row.nodes_registered ? <Badge is="bad">{nodes}</Badge> : nodes,
    ["ok", "unknown"].includes(row.clock_state) ? (
      clockText
    ) : (
      <Badge is={row.clock_state === "warn" ? "warn" : "bad"}>{clockText}</Badge>
    ),
    <Detailed note={isShortLog && `enough for an absence of ${span(row.log_lasts_ms)}`}>
      {size(row.log_bytes)}
    </Detailed>,
    count(row.conflicts_24h),
    row.differences ? (
      <Badge is="bad">{counted(row.differences, "difference")}</Badge>
    ) : row.compared_ms ? (
      date(row.compared_ms)
    ) : (
      "–"
    ),
    row.unreachable ? (
      <Badge is="bad">cut off, {report}</Badge>
    ) : row.stale ? (
      <Badge is="warn">slow, {report}</Badge>
    ) : (
      report
    ),
  ];
}

const BUDGET_STATES: Record<Schema<"BudgetState">, [Severity, string]> = {
  held: ["ok", "holds"],
  waiting: ["warn", "writes wait for a copy elsewhere"],
  refusing: ["bad", "writes are refused until another datacenter can be reached"],
  exceeded: ["bad", "more would be lost: no other datacenter can be reached"],
};

function budgetRow(budget: Schema<"BudgetStatus">) {
  const [severity, text] = BUDGET_STATES[budget.state] ?? ["warn", budget.state];
  const now = budget.uncopied_ms === null ? "unknown" : `${span(budget.uncopied_ms)}, of ${budget.datacenter}`;
  return [<strong>{budget.bucket}</strong>, span(budget.max_loss_ms), now, <Badge is={severity}>{text}</Badge>];
}

/** The copy of metadata and the rebuild that a datacenter is making. */
function running({ name, copy, rebuild }: Schema<"DatacenterStatus">) {
  const waits = (reason: string) => reason && `, waits for ${reason}`;
  const left = copy?.seconds_left ? `, ${span(copy.seconds_left * 1000)} left` : "";
  const steps = [
    copy &&
      `copies the metadata of the others: ${copy.partitions_done} of ${copy.partitions} partitions` +
        (waits(copy.waits_for) || left),
    rebuild &&
      `lost its disks and gets its data back: ${size(rebuild.missing_bytes)} missing${waits(rebuild.waits_for)}`,
  ];
  return steps.map(
    (step) =>
      step && (
        <p>
          <Badge is="busy">
            {name} {step}
          </Badge>
        </p>
      ),
  );
}

function lagChart(links: Listed<"replication/history">[]) {
  const series = links.map((link) => ({
    name: nameOf(link),
    points: new Map([...link.hour, ...link.week].map(([at, lag]) => [at!, lag])),
  }));
  // A fixed order keeps the colour of each line.
  series.sort((a, b) => a.name.localeCompare(b.name));
  const times = [...new Set(series.flatMap(({ points }) => [...points.keys()]))].sort((a, b) => a - b);
  if (!times.length) return <Empty>Nothing is recorded yet.</Empty>;
  const lines = series.map(({ name, points }) => ({ name, values: times.map((at) => points.get(at) ?? null) }));
  return (
    <div class="card">
      <Chart
        label="How far the slowest links were behind"
        times={times}
        lines={lines}
        format={span}
        marks={LAG_MARKS}
        height={190}
      />
    </div>
  );
}

function Past() {
  const [week, setWeek] = useState(false);
  const range = (
    <Choices
      label="Time"
      options={[
        [false, "Last hour"],
        [true, "Last week"],
      ]}
      now={week}
      choose={setWeek}
    />
  );
  return (
    <Section title="The past" note="How far the slowest links were behind." actions={range}>
      <Live load={() => admin.get("replication/history", { week })} every={15_000} inputs={[week]}>
        {lagChart}
      </Live>
    </Section>
  );
}

/** The imports are in the catalog, which can't be read without a quorum. So the page does not wait for them. */
const Imports = () => (
  <Live load={() => admin.get("imports").then((all) => all.filter((it) => it.state !== "finished"))} every={5000}>
    {(imports) =>
      imports.length > 0 && (
        <Section title="Imports from other stores">
          <ImportTable imports={imports} />
        </Section>
      )
    }
  </Live>
);

export const ReplicationPage = () => (
  <>
    <Title text="Replication" />
    <Live load={() => admin.get("replication/status")} every={5000}>
      {(status) => {
        const { severity, title, why, help } = summary(status);
        return (
          <>
            <Headline is={severity} title={title}>
              {why && <p>{why}</p>}
              {help && <div>{help}</div>}
            </Headline>
            {status.datacenters.map(running)}
            {status.links.length > 0 && (
              <Section
                title="What each datacenter has"
                note="Until when each datacenter has everything that was written in another one."
              >
                <Matrix status={status} />
              </Section>
            )}
            <Losses status={status} />
            {status.backups.length > 0 && (
              <Section title="Backups">
                <BackupTable backups={status.backups} />
              </Section>
            )}
            {status.tiers.length > 0 && <Tiers tiers={status.tiers} />}
            {status.budgets.length > 0 && (
              <Section title="Buckets that limit their losses">
                <Table
                  columns={["Bucket", "May be lost#", "Would be lost now#", "State"]}
                  rows={status.budgets.map(budgetRow)}
                />
              </Section>
            )}
            {status.links.length > 0 && <Past />}
            <Links status={status} />
            <Section title="Datacenters" note={`As seen by ${status.asked} at ${clock(status.now_ms)}.`}>
              <Table
                columns={[
                  "Datacenter",
                  "Nodes",
                  "Clock#",
                  "Log kept for others#",
                  "Conflicts today#",
                  "Compared",
                  "Report",
                ]}
                rows={status.datacenters.map(datacenterRow)}
              />
              {status.datacenters.some((row) => row.differences) && (
                <div class="help">
                  Datacenters differ, and it is not known which one is right. The objects:
                  <Command text="meridian replication verify" />
                </div>
              )}
            </Section>
          </>
        );
      }}
    </Live>
    <Imports />
  </>
);
