// Three charts with one time axis: how many calls, how long they take, how many fail. A vertical line marks each moment at
// which a member was suspected or failed.

import { clock, duration, markOf, number } from "./words.js";

const WINDOW = 600; // the most seconds that the time axis shows
const LEAST = 60; // the fewest seconds that it shows
const BESIDE = 620; // the least width, in pixels, at which the charts are side by side
const BETWEEN = 24; // pixels between two charts, as in style.css
const GAP = 25; // seconds without a sample that break a line; while no page is open, samples are 10 s apart
const CURRENT = 8; // seconds for which the legend shows the latest sample

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

const LINEAR = { range: (_, low, high) => [0, Math.max(high * 1.15, 1)] };
// On a linear axis, a p99 of a second would flatten a median of a millisecond.
const LOGARITHMIC = {
  distr: 3,
  range: (_, low, high) => (low > 0 && high > 0 ? [10 ** Math.floor(Math.log10(low / 1.15)), 10 ** Math.ceil(Math.log10(high * 1.15))] : [0.001, 1]),
};
const DECADES = {
  splits: (_, __, low, high) => Array.from({ length: Math.round(Math.log10(high / low)) + 1 }, (___, at) => low * 10 ** at),
  filter: (_, splits) => splits,
};

const CHARTS = [
  { title: "Calls per second", show: number, lines: [{ label: "calls/s", row: 0, colour: "alive", fill: true }] },
  {
    title: "Duration (log scale)",
    show: duration,
    scale: LOGARITHMIC,
    lines: [
      { label: "median", row: 1, colour: "alive" },
      { label: "p99", row: 2, colour: "accent", dash: [6, 4] },
    ],
  },
  { title: "Errors per second", show: number, lines: [{ label: "errors/s", row: 3, colour: "failed", fill: true }] },
];

/** Insert a row of nulls wherever samples are missing, so that the lines are interrupted there. */
function withGaps(rows) {
  return rows.flatMap((row, at) => (at && row[0] - rows[at - 1][0] > GAP ? [[row[0] - 0.1, null, null, null, null], row] : [row]));
}

/** Return the positions of the values that have no neighbour. A line cannot show them, so they are drawn as points. */
function lonePoints(plot, series) {
  const values = plot.data[series];
  return values.flatMap((value, at) => (value != null && values[at - 1] == null && values[at + 1] == null ? [at] : []));
}

/** Charts of the calls of a service or of a member. */
export class Charts {
  constructor(place) {
    this.place = place;
    this.events = [];
    this.plots = [];
    new ResizeObserver(() => this.resize()).observe(place);
  }

  /**
   * @param {Array} history - rows of `[time, calls per second, median, p99, errors per second]`.
   * @param {Array} events - the cluster's events, of which suspicions and failures are marked.
   */
  show(history, events, now) {
    this.events = events;
    const start = Math.max(now - WINDOW, Math.min(now - LEAST, history[0]?.[0] ?? now));
    const rows = withGaps(history.filter(([time]) => time >= start - GAP));
    this.shown = { rows, start, now };
    if (!this.plots.length) this.build();
    const latest = now - rows.at(-1)?.[0] < CURRENT ? rows.length - 1 : null;
    CHARTS.forEach(({ lines }, number_) => {
      const data = [rows.map(([time]) => time), ...lines.map(({ row }) => rows.map((figures) => figures[row + 1]))];
      this.plots[number_].setData(data, false);
      this.plots[number_].setScale("x", { min: start, max: now });
      if (this.plots[number_].cursor.left < 0) this.plots[number_].setLegend({ idx: latest });
    });
  }

  /** Draw in the colours of the theme. */
  recolour() {
    for (const plot of this.plots) plot.destroy();
    this.place.replaceChildren();
    this.plots = [];
    if (this.shown) this.show(this.shown.rows, this.events, this.shown.now);
  }

  build() {
    const width = this.width();
    this.plots = CHARTS.map((chart) => new uPlot(this.options(chart, width), [[], ...chart.lines.map(() => [])], this.place));
  }

  width() {
    const wide = this.place.clientWidth;
    const isWide = wide >= BESIDE;
    this.place.classList.toggle("beside", isWide);
    return Math.floor(isWide ? (wide - 2 * BETWEEN) / 3 : wide);
  }

  resize() {
    if (this.plots[0]?.width === this.width() || !this.place.clientWidth) return;
    for (const plot of this.plots) plot.setSize({ width: this.width(), height: plot.height });
  }

  options({ title, show, lines, scale = LINEAR }, width) {
    const axis = { stroke: colour("soft"), font: "11px system-ui", grid: { stroke: colour("line"), width: 1 }, ticks: { show: false } };
    return {
      title,
      width,
      height: 170,
      padding: [8, 24, 0, 0],
      cursor: { y: false, points: { size: 7 }, drag: { x: false, y: false } },
      legend: { markers: { width: 2 } },
      scales: { x: { time: true }, y: { ...scale } },
      axes: [
        { ...axis, grid: { show: false }, space: 70, values: (_, times, __, ___, step) => times.map((time) => (step < 60 ? clock(time) : clock(time).slice(0, 5))) },
        { ...axis, ...(scale === LOGARITHMIC && DECADES), size: 52, space: 34, values: (_, values) => values.map((value) => (value ? show(value) : "0")) },
      ],
      series: [
        { label: "at", value: (_, time) => (time == null ? "" : clock(time)) },
        ...lines.map((line) => ({
          label: line.label,
          stroke: colour(line.colour),
          width: 1.75,
          dash: line.dash,
          fill: line.fill ? `${colour(line.colour)}1f` : undefined,
          points: { show: false, filter: lonePoints, size: 5, fill: colour(line.colour) },
          value: (_, value) => show(value),
        })),
      ],
      hooks: { drawAxes: [(plot) => this.drawEvents(plot)] },
    };
  }

  drawEvents(plot) {
    const { ctx: context, bbox: box } = plot;
    context.save();
    for (const event of this.events) {
      const mark = markOf(event);
      if ((mark !== "failed" && mark !== "suspect") || event.time < plot.scales.x.min) continue;
      const x = Math.round(plot.valToPos(event.time, "x", true));
      context.strokeStyle = colour(mark);
      context.setLineDash(mark === "suspect" ? [3, 3] : []);
      context.globalAlpha = 0.55;
      context.beginPath();
      context.moveTo(x, box.top);
      context.lineTo(x, box.top + box.height);
      context.stroke();
    }
    context.restore();
  }
}
