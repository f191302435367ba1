// Charts of values over time, drawn by uPlot.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { DAY, clock, day, minute } from "../format";
import { useTheme } from "./theme";

/** `colour` names a variable of the style sheet. A null is a gap. */
export type Line = { name: string; values: (number | null)[]; colour?: string };

type ChartProps = {
  label: string;
  /** In Unix milliseconds. */
  times: number[];
  lines: Line[];
  format: (value: number) => string;
  /** The bottom and the marks of a logarithmic axis. Without them, the axis is linear and begins at 0. */
  marks?: number[];
  /** The steps of a linear axis are powers of two. */
  isBinary?: boolean;
  height: number;
};

const POWERS_OF_TWO = Array.from({ length: 50 }, (_, power) => 2 ** power);
const TIME_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720, 1440, 2880, 7200, 14_400].map((it) => it * 60_000);
/** The shortest time that a chart spans, in milliseconds. */
const SPAN_MIN = 300_000;

const colourOf = (line: Line, at: number) => line.colour ?? `--line-${at % 6}`;

function optionsOf({ lines, format, marks, isBinary, height }: ChartProps, width: number): uPlot.Options {
  const style = getComputedStyle(document.documentElement);
  const colour = (name: string) => style.getPropertyValue(name).trim();
  const axis = { stroke: colour("--soft"), font: `11px ${style.fontFamily}`, ticks: { show: false } };
  const timeOf = (plot: uPlot) => (plot.scales.x.max! - plot.scales.x.min! > 2 * DAY ? day : minute);
  const top = (most: number) => marks!.slice(2).find((mark) => mark >= most) ?? most;
  return {
    width,
    height,
    ms: 1,
    padding: [8, 14, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false } },
    scales: {
      x: { range: (_, least, most) => [Math.min(least, most - SPAN_MIN), most] },
      y: marks
        ? { distr: 3, range: (_, __, most) => [marks[0], top(most)] }
        : { range: (_, __, most) => [0, (most || 1) * 1.1] },
    },
    axes: [
      {
        ...axis,
        size: 24,
        space: 72,
        grid: { show: false },
        incrs: TIME_STEPS,
        values: (plot, times) => times.map((at) => timeOf(plot)(at)),
      },
      {
        ...axis,
        size: 72,
        space: 32,
        grid: { stroke: colour("--line"), width: 1 },
        values: (_, values) => values.map((value) => format(value)),
        ...(isBinary && { incrs: POWERS_OF_TWO }),
        ...(marks && {
          splits: (_, __, ___, most) => marks.slice(1).filter((mark) => mark <= most),
          filter: (_, all) => all,
        }),
      },
    ],
    series: [
      {},
      ...lines.map((line, at) => ({
        stroke: colour(colourOf(line, at)),
        fill: marks || at ? undefined : colour(colourOf(line, at)) + "1f",
        width: 1.75,
        points: { show: (plot: uPlot) => plot.data[0].length < 3 },
      })),
    ],
  };
}

/** The legend shows the values below the pointer. */
export function Chart(props: ChartProps) {
  const { label, times, lines, format, marks, height } = props;
  const [frame, plot, theme] = [useRef<HTMLDivElement>(null), useRef<uPlot>(), useTheme()];
  const [pointed, setPointed] = useState<number | null>(null);
  const shown = (value: number | null) => (value === null ? null : Math.max(value, marks?.[0] ?? 0));
  const data: uPlot.AlignedData = [times, ...lines.map((line) => line.values.map(shown))];
  useLayoutEffect(() => {
    const element = frame.current!;
    const hooks = { setCursor: [(plot: uPlot) => setPointed(plot.cursor.idx ?? null)] };
    const made = (plot.current = new uPlot({ ...optionsOf(props, element.clientWidth), hooks }, data, element));
    const observer = new ResizeObserver(() => made.setSize({ width: element.clientWidth, height }));
    observer.observe(element);
    return () => (observer.disconnect(), made.destroy());
  }, [theme, lines.map((line) => line.name).join()]);
  useLayoutEffect(() => plot.current!.setData(data), [times]);
  const at = pointed !== null && pointed < times.length ? pointed : null;
  const valueOf = ({ values }: Line) => (at === null ? "" : values[at] === null ? "unknown" : format(values[at]));
  return (
    <figure>
      <div class="plot" ref={frame} role="img" aria-label={label} style={{ height: `${height}px` }} />
      <figcaption>
        <ul class="legend">
          {lines.map((line, place) => (
            <li>
              <i style={{ background: `var(${colourOf(line, place)})` }} />
              {line.name} <b>{valueOf(line)}</b>
            </li>
          ))}
          {at !== null && <li>{clock(times[at])}</li>}
        </ul>
      </figcaption>
    </figure>
  );
}

/** The course of a value, without axes. */
export function Sparkline({ values }: { values: number[] }) {
  const [least, most] = [Math.min(...values), Math.max(...values)];
  const y = (value: number) => (most > least ? 22 - (20 * (value - least)) / (most - least) : 12);
  const points = values.map((value, at) => `${(100 * at) / (values.length - 1)},${y(value)}`);
  return (
    <svg class="spark" viewBox="0 0 100 24" preserveAspectRatio="none" aria-hidden>
      {values.length > 1 && <polyline points={points.join(" ")} />}
    </svg>
  );
}
