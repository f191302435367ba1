// A plot of the replication lag of the links between datacenters.

import { h } from "./dom.js";
import { clock, date, span } from "./format.js";

/**
 * A point of the plot: the Unix time and the lag, both in milliseconds.
 * @typedef {[number, number | null]} Point
 */
/** @typedef {{name: string, points: Point[]}} Line */

const HEIGHT = 200;
const [LEFT, RIGHT, TOP, BOTTOM] = [52, 8, 8, 22];
/** The marks of the vertical axis. It is logarithmic, because lags range from seconds to hours. */
/** @type {[number, string][]} */
const MARKS = [
  [1e3, "1 s"],
  [1e4, "10 s"],
  [6e4, "1 min"],
  [6e5, "10 min"],
  [36e5, "1 h"],
  [864e5, "1 day"],
  [6048e5, "7 days"],
];
const LOWEST = 300;

/**
 * Splits a line where the state was unknown, or where no points are.
 * @param {Point[]} points @param {number} gap
 */
function pieces(points, gap) {
  /** @type {[number, number][][]} */
  const pieces = [];
  let last = -Infinity;
  for (const [at, lag] of points) {
    if (lag === null) {
      last = -Infinity;
      continue;
    }
    if (at - last > gap) pieces.push([]);
    pieces[pieces.length - 1].push([at, lag]);
    last = at;
  }
  return pieces;
}

/**
 * @param {Line[]} lines At most six. @param {number} width @param {number} from @param {number} to
 * @param {number} interval The distance between points.
 */
export function lagChart(lines, width, from, to, interval) {
  const highest = Math.max(...lines.flatMap((line) => line.points.map(([, lag]) => lag ?? 0)), 1e4);
  const top = MARKS.find(([mark]) => mark >= highest)?.[0] ?? highest;
  const x = (/** @type {number} */ at) => LEFT + ((at - from) / (to - from)) * (width - LEFT - RIGHT);
  const scale = Math.log(top / LOWEST);
  const y = (/** @type {number} */ lag) =>
    HEIGHT - BOTTOM - (Math.log(Math.max(lag, LOWEST) / LOWEST) / scale) * (HEIGHT - TOP - BOTTOM);

  const marks = MARKS.filter(([mark]) => mark <= top).map(([mark, text]) => [
    h("line.grid", { x1: LEFT, x2: width - RIGHT, y1: y(mark), y2: y(mark) }),
    h("text", { x: LEFT - 6, y: y(mark) + 4, "text-anchor": "end" }, text),
  ]);
  const isLong = to - from > 864e5;
  const steps = width > 600 ? 6 : 3;
  const times = Array.from({ length: steps + 1 }, (_, step) => from + ((to - from) * step) / steps);
  const labels = times.map((at, step) => {
    const anchor = step === 0 ? "start" : step === steps ? "end" : "middle";
    const text = isLong
      ? new Date(at).toLocaleDateString("en-GB", { weekday: "short", day: "numeric" })
      : clock(at).slice(-8, -3);
    return h("text", { x: x(at), y: HEIGHT - 5, "text-anchor": anchor }, text);
  });
  const paths = lines.map((line, place) =>
    pieces(
      line.points.filter(([at]) => at >= from),
      3 * interval,
    ).map((piece) => {
      const steps = piece.map(([at, lag]) => `${x(at).toFixed(1)} ${y(lag).toFixed(1)}`);
      // A single point is a dot.
      return h(`path.line.line-${place}`, { d: `M${steps.join("L")}${steps.length === 1 ? "h.1" : ""}` });
    }),
  );
  const values = lines.map(() => h("span.value", {}));
  const cursor = h("line.cursor", { y1: TOP, y2: HEIGHT - BOTTOM, x1: -9, x2: -9 });
  const when = h("span.value", {});
  /** @param {PointerEvent} event */
  const onpointermove = (event) => {
    const box = /** @type {Element} */ (event.currentTarget).getBoundingClientRect();
    const at = from + ((event.clientX - box.left - LEFT) / (width - LEFT - RIGHT)) * (to - from);
    cursor.setAttribute("x1", x(at));
    cursor.setAttribute("x2", x(at));
    when.textContent = at >= from && at <= to ? (isLong ? date(at) : clock(at)) : "";
    lines.forEach((line, place) => {
      const near = line.points.filter(([time]) => time <= at + interval / 2).pop();
      const isNear = near && at - near[0] < 3 * interval;
      values[place].textContent = isNear ? (near[1] === null ? "unknown" : span(near[1])) : "";
    });
  };
  const legend = lines.map((line, place) =>
    h(
      "li",
      {},
      h("svg.key", { viewBox: "0 0 16 4", "aria-hidden": "true" }, h(`path.line.line-${place}`, { d: "M1 2h14" })),
      line.name,
      " ",
      values[place],
    ),
  );
  const label = `How far the slowest links were behind: ${lines.map((line) => line.name).join(", ")}`;
  return h(
    "figure",
    {},
    h(
      "svg.chart",
      { width, height: HEIGHT, viewBox: `0 0 ${width} ${HEIGHT}`, role: "img", "aria-label": label, onpointermove },
      marks,
      labels,
      paths,
      cursor,
    ),
    h("figcaption", {}, h("ul.legend", {}, legend, h("li.when", {}, when))),
  );
}
