// The S3 requests of the whole cluster, on the overview.

import { type Schema, admin } from "../api/admin";
import { count, list, size } from "../format";
import { Choices, Empty, Section } from "../parts/basics";
import { Chart, type Line } from "../parts/charts";
import { type Loaded, Shown } from "../parts/live";

export type Range = "hour" | "day" | "month";
export type Traffic = Schema<"Traffic"> & { range: Range };

/** The places in the rates of a step. */
const [REQUESTS, REFUSED, FAILED, RECEIVED, SENT, MEDIAN, SLOWEST] = [0, 1, 2, 3, 4, 5, 6];
const RANGES: [Range, string][] = [
  ["hour", "Hour"],
  ["day", "Day"],
  ["month", "Month"],
];

/** Without a range, it is the last day, unless the cluster is younger than an hour. */
export async function loadTraffic(range?: Range): Promise<Traffic> {
  const traffic = await admin.get("traffic", { range: range ?? "day" });
  const isYoung = !range && traffic.steps.length * traffic.step_ms <= 3_600_000;
  return isYoung ? loadTraffic("hour") : { ...traffic, range: range ?? "day" };
}

const number = (value: number) =>
  value >= 10 ? count(value) : value > 0 && value < 0.1 ? value.toPrecision(1) : value.toFixed(1);
const perSecond = (value: number) => `${number(value)} /s`;
const bytesPerSecond = (value: number) => `${size(value)}/s`;
const milliseconds = (value: number) => `${number(value)} ms`;

type Series = [name: string, place: number, colour?: string];

function Charts({ traffic }: { traffic: Traffic }) {
  const times = traffic.steps.map((_, at) => traffic.from_unix_ms + at * traffic.step_ms);
  const valueOf = (rates: Traffic["latest"], place: number) =>
    !rates || (place >= MEDIAN && !rates[REQUESTS]) ? null : rates[place];
  const card = (title: string, format: (value: number) => string, series: Series[]) => {
    const lines = series.map(([name, place, colour]): Line => ({
      name,
      colour,
      values: traffic.steps.map((rates) => valueOf(rates, place)),
    }));
    const now = ([name, place]: Series) => {
      const value = valueOf(traffic.latest, place);
      return (
        <div class="figure">
          <h4>{name}</h4>
          <p class="large">{value === null ? "–" : format(value)}</p>
        </div>
      );
    };
    return (
      <div class="card">
        <div class="figures">
          <h3>{title}</h3>
          {series.map(now)}
        </div>
        {times.length ? (
          <Chart
            label={`${title} over time`}
            times={times}
            lines={lines}
            format={format}
            isBinary={format === bytesPerSecond}
            height={130}
          />
        ) : (
          <Empty>The first values come in a few seconds.</Empty>
        )}
      </div>
    );
  };
  return (
    <>
      {traffic.silent.length > 0 && (
        <p class="warning">Not counted, because there is no response: {list(traffic.silent)}.</p>
      )}
      <div class="pair">
        {card("Requests", perSecond, [["All", REQUESTS]])}
        {card("Errors", perSecond, [
          ["Refused (4xx)", REFUSED, "--line-4"],
          ["Failed (5xx)", FAILED, "--bad"],
        ])}
        {card("Throughput", bytesPerSecond, [
          ["Sent", SENT],
          ["Received", RECEIVED, "--line-3"],
        ])}
        {card("Latency", milliseconds, [
          ["Median", MEDIAN],
          ["99th percentile", SLOWEST, "--line-3"],
        ])}
      </div>
    </>
  );
}

export const TrafficSection = ({ traffic, choose }: { traffic: Loaded<Traffic>; choose: (range: Range) => void }) => (
  <Section
    title="S3 requests"
    note="Of all nodes in all datacenters. The large figures are those of the last ten seconds."
    actions={<Choices label="Time" options={RANGES} now={traffic.data?.range ?? "day"} choose={choose} />}
  >
    <Shown of={traffic}>{(traffic) => <Charts traffic={traffic} />}</Shown>
  </Section>
);
