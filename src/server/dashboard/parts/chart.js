// Draws the samples over time. The samples begin when the user opens the dashboard.

import { useEffect, useRef, useState } from '../vendor/hooks.js';
import { samples } from '../live.js';
import { compact, number, time } from './text.js';
import { html } from './view.js';

const HEIGHT = 110;
const SPAN_S_MIN = 60;
const DARK = matchMedia('(prefers-color-scheme: dark)');

export function Charts() {
  return html`<div class="siblings">
    <${Chart} title="All writes" field="rate" unit="per second" />
    <${Chart} title="Largest lag" field="worst" unit="missing" />
  </div>`;
}

/** `field` names the value of a sample. */
function Chart({ title, field, unit }) {
  const [box, [plot, setPlot], all] = [useRef(), useState(), samples.value];
  useEffect(() => {
    // The library is large. It loads after the first render, so that no single task blocks the page for long.
    let remove;
    const draw = (uPlot) => box.current && (remove = create(uPlot, box.current, setPlot));
    // If the node does not answer, the chart stays empty. The page reports the silence.
    import('../vendor/uplot.js').then((library) => setTimeout(draw, 0, library.default), () => {});
    return () => remove?.();
  }, []);
  useEffect(() => plot?.setData([all.map(({ at }) => at / 1e3), all.map((sample) => sample[field])]), [all, plot]);
  const now = all.at(-1)?.[field];
  return html`<section class="card">
    <div class="card-head"><h2>${title}</h2><span>${now != null && `${number(Math.round(now))} ${unit}`}</span></div>
    <div class="chart" ref=${box} role="img" aria-label="${title} over time"></div>
  </section>`;
}

/** Passes the new plot to `onPlot`. Returns a function that removes it. */
function create(uPlot, box, onPlot) {
  const colour = (name) => () => getComputedStyle(box).getPropertyValue(name);
  const axis = { stroke: colour('--muted'), grid: { stroke: colour('--line'), width: 1 }, ticks: { show: false } };
  function timeRange() {
    const [first, last] = [0, -1].map((index) => (samples.peek().at(index)?.at ?? Date.now()) / 1e3);
    return [Math.min(first, last - SPAN_S_MIN), last];
  }
  const plot = new uPlot({
    width: box.clientWidth,
    height: HEIGHT,
    padding: [8, 24, 0, 0],
    legend: { show: false },
    cursor: { show: false },
    scales: { x: { range: timeRange }, y: { range: (_plot, _min, max) => [0, Math.max(10, max * 1.1)] } },
    axes: [
      { ...axis, size: 24, space: 80, values: (_plot, ticks) => ticks.map((tick) => time(tick * 1e3).slice(11)) },
      { ...axis, size: 40, space: 24, values: (_plot, ticks) => ticks.map(compact) },
    ],
    series: [{}, { stroke: colour('--accent'), fill: colour('--good-soft'), width: 2, points: { show: false } }],
  }, [[], []], box);
  const sizes = new ResizeObserver(([{ contentRect: { width } }]) => plot.setSize({ width, height: HEIGHT }));
  const redraw = () => plot.redraw();
  sizes.observe(box);
  DARK.addEventListener('change', redraw);
  onPlot(plot);
  return () => [sizes.disconnect(), DARK.removeEventListener('change', redraw), plot.destroy()];
}
