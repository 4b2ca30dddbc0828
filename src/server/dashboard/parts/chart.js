// Draws the samples that the node has taken in the last 30 minutes.

import { useEffect, useRef, useState } from '../vendor/hooks.js';
import { useAnswer } from '../api.js';
import { compact, duration, number, time } from './text.js';
import { html } from './view.js';

const HEIGHT = 84;
/** The node takes a sample at this interval. */
const EVERY_MS = 4_000;
const DARK = matchMedia('(prefers-color-scheme: dark)');
/** The title and the unit of each field of a sample. */
const FIELDS = {
  write_rate: ['Writes', 'per second'],
  lag: ['Lag of live members', ''],
  pending_tasks: ['Pending tasks', ''],
  running_tasks: ['Running tasks', ''],
};

export function Charts({ fields = Object.keys(FIELDS) }) {
  const samples = useAnswer('v1/trends', { everyMs: EVERY_MS }).data?.samples;
  if (!samples) return null;
  return html`<div class="charts">${fields.map((field) => html`<${Chart} ...${{ field, samples }} />`)}</div>`;
}

function Chart({ field, samples }) {
  const [box, [plot, setPlot], [pointed, setPointed]] = [useRef(), useState(), useState()];
  const [title, unit] = FIELDS[field];
  useEffect(() => {
    // The library is large. It loads after the first render, so that no single task blocks the page for long.
    let remove;
    const draw = (uPlot) => box.current && (remove = create(uPlot, box.current, setPlot, setPointed));
    // If the node does not answer, the chart stays empty. The page reports the silence.
    import('../vendor/uplot.js').then((library) => setTimeout(draw, 0, library.default), () => {});
    return () => remove?.();
  }, []);
  useEffect(() => {
    const now = Date.now();
    plot?.setData([samples.map(({ age_ms: age }) => (now - age) / 1e3), samples.map((sample) => sample[field])]);
  }, [samples, plot]);
  const value = (samples[pointed] ?? samples.at(-1))?.[field];
  const detail = samples[pointed] ? `at ${time(plot.data[0][pointed] * 1e3).slice(11)}` : unit;
  return html`<section class="card">
    <div class="card-head">
      <h2>${title}</h2>
      ${value !== undefined && html`<span>${number(value)} <span class="muted">${detail}</span></span>`}
    </div>
    <div class="chart" ref=${box} role="img" aria-label="${title} over time"></div>
    <p class="period"><span>${samples.length > 1 && `${duration(samples[0].age_ms)} ago`}</span><span>now</span></p>
  </section>`;
}

/** Passes the new plot to `onPlot`, and the index under the pointer to `onPoint`. Returns a function to remove it. */
function create(uPlot, box, onPlot, onPoint) {
  const colour = (name) => () => getComputedStyle(box).getPropertyValue(name);
  const [grid, font] = [{ stroke: colour('--line'), width: 1 }, `11px ${colour('font-family')()}`];
  const axis = { stroke: colour('--muted'), grid, font, ticks: { show: false } };
  const plot = new uPlot({
    width: box.clientWidth,
    height: HEIGHT,
    padding: [8, 0, 6, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false } },
    hooks: { setCursor: [({ cursor }) => onPoint(cursor.idx)] },
    scales: { x: { time: false }, y: { range: (_plot, _min, max) => [0, Math.max(10, max * 1.1)] } },
    axes: [
      { show: false },
      { ...axis, size: 38, space: 20, values: (_plot, ticks) => ticks.map(compact) },
    ],
    series: [{}, { stroke: colour('--accent'), fill: colour('--good-soft'), width: 1.5, points: { show: false } }],
  }, [[], []], box);
  const sizes = new ResizeObserver(([{ contentRect: { width } }]) => plot.setSize({ width, height: HEIGHT }));
  const redraw = () => plot.redraw();
  sizes.observe(box);
  DARK.addEventListener('change', redraw);
  onPlot(plot);
  return () => [sizes.disconnect(), DARK.removeEventListener('change', redraw), plot.destroy()];
}
