// The timeline: one lane for each node, and time from left to right. It also has the legend.

import { useLayoutEffect, useRef } from 'hooks.js';
import { signal } from 'signals.js';
import { html } from 'view.js';
import {
  endUs, entries, faults, firstAt, indexOf, lab, messages, nameOf, nodes, PROTOCOL, showsProtocol, story, storyWrites,
} from './run.js';
import { FIXED, MARKS, MESSAGES, penOf } from './symbols.js';

const [LABEL, TOP, LANE] = [nodes < 100 ? 64 : 80, 26, 62];
const HEIGHT = TOP + nodes * LANE;
const SPAN_US_MIN = 2_000;
/** A message can take a few seconds. So drawing begins this long before the view. */
const FLIGHT_US_MAX = 5e6;

const WRITES = story?.collided ? 'collided' : 'related';
const marks = entries.filter(({ what }) => MARKS[what]);
const hidden = signal(Object.fromEntries(Object.entries(MESSAGES).map(([kind, { isHidden }]) => [kind, isHidden])));
const isOffered = (name) => showsProtocol.value || !(name in MESSAGES || name === 'unfinished' || PROTOCOL.has(name));
const isShown = (name) => isOffered(name) && !hidden.value[name];
/** Changes when the size or the colours of the page change. */
const look = signal(0);
addEventListener('resize', () => look.value++);
matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => look.value++);

/** The visible time is `from` to `from + span`. All values are in µs. */
export const view = signal(firstView());

/** A failed run opens at the first write of its story. The view reaches from its cause to the failure. */
function firstView() {
  if (!story?.at_us) return { from: 0, span: lab ? endUs * 1.02 : Math.min(endUs, 4e6), cursor: 0 };
  const cursor = storyWrites[0]?.at_us ?? story.at_us;
  const margin = Math.max(7e5, (story.at_us - cursor) / 4);
  const expiry = story.cause && entries.findLast(({ what, at_us }) => what === 'expiry' && at_us < cursor);
  const from = Math.max(0, (expiry?.at_us ?? cursor) - margin);
  return { from, span: story.at_us + margin / 2 - from, cursor };
}

export function go(us) {
  const [{ from, span }, cursor] = [view.value, Math.min(endUs, Math.max(0, us))];
  const isVisible = cursor >= from && cursor <= from + span;
  view.value = { from: isVisible ? from : Math.max(0, cursor - span / 2), span, cursor };
}

export function zoom(factor, around = view.value.cursor) {
  const { from, span: old, cursor } = view.value;
  const span = Math.min(endUs * 1.05, Math.max(SPAN_US_MIN, old * factor));
  view.value = { from: Math.max(0, around - ((around - from) * span) / old), span, cursor };
}

export function Lanes() {
  const [canvas, drag] = [useRef(), useRef()];
  useLayoutEffect(() => draw(canvas.current), [view.value, hidden.value, showsProtocol.value, look.value]);
  const usOf = (pixels) => (pixels / (canvas.current.clientWidth - LABEL)) * view.value.span;
  const timeAt = (event) => view.value.from + usOf(event.offsetX - LABEL);
  const moveTo = (from) => (view.value = { ...view.value, from: Math.min(endUs, Math.max(0, from)) });
  function onWheel(event) {
    event.preventDefault();
    if (Math.abs(event.deltaY) > Math.abs(event.deltaX)) zoom(event.deltaY > 0 ? 1.25 : 0.8, timeAt(event));
    else moveTo(view.value.from + usOf(event.deltaX));
  }
  function onPointerDown(event) {
    drag.current = { x: event.offsetX, from: view.value.from };
    canvas.current.setPointerCapture(event.pointerId);
  }
  function onPointerMove({ offsetX }) {
    const start = drag.current;
    if (start && (start.hasMoved ||= Math.abs(offsetX - start.x) > 4)) moveTo(start.from - usOf(offsetX - start.x));
  }
  function onPointerUp(event) {
    if (drag.current && !drag.current.hasMoved) go(Math.round(timeAt(event)));
    drag.current = null;
  }
  return html`<canvas class="lanes" ref=${canvas} style=${{ height: `${HEIGHT}px` }} role="img"
    aria-label="One lane for each node, and time from left to right"
    ...${{ onWheel, onPointerDown, onPointerMove, onPointerUp }} onPointerCancel=${() => (drag.current = null)} />`;
}

const OCCURRING = new Set([
  ...messages.flatMap(({ kind, until_us, isLost }) => [kind, isLost ? 'lost' : !until_us && 'unfinished']),
  ...marks.map(({ what }) => what),
  faults.length > 0 && 'fault',
  story?.at_us && 'finding',
  storyWrites.length > 0 && WRITES,
  'cursor',
]);

/** Explains the symbols that occur in this run. */
export function Legend() {
  const symbols = Object.entries({ ...MESSAGES, ...MARKS, ...FIXED })
    .filter(([name]) => OCCURRING.has(name) && isOffered(name));
  const toggle = (name) => (hidden.value = { ...hidden.value, [name]: !hidden.value[name] });
  return html`${messages.length > 0 && html`<p><label>
    <input type="checkbox" checked=${showsProtocol.value}
      onChange=${() => (showsProtocol.value = !showsProtocol.value)} />
    ${' Show the messages between the nodes'}
  </label></p>`}<ul class="legend" aria-label="Legend">
    ${symbols.map(([name, symbol]) => html`<li><label>
      <input type="checkbox" checked=${!hidden.value[name]} onChange=${() => toggle(name)}
        style=${{ visibility: FIXED[name] && 'hidden' }} disabled=${name in FIXED} />
      <${Sample} symbol=${symbol} /><span>${symbol.says}</span>
    </label></li>`)}
  </ul>`;
}

function Sample({ symbol }) {
  const canvas = useRef();
  useLayoutEffect(() => void penOf(canvas.current).mark(symbol, 13, 11), [look.value]);
  return html`<canvas ref=${canvas} aria-hidden="true" />`;
}

const y = (node) => TOP + (node + 0.5) * LANE;
const between = (items, from, to) => items.slice(firstAt(items, from), firstAt(items, to + 1));
const stroke = (pen, x1, y1, x2, y2) => [pen.beginPath(), pen.moveTo(x1, y1), pen.lineTo(x2, y2), pen.stroke()];

function draw(canvas) {
  const [pen, width, { from, span, cursor }] = [penOf(canvas), canvas.clientWidth, view.value];
  const x = (us) => LABEL + ((us - from) / span) * (width - LABEL);
  drawAxes(pen, x, width);
  pen.beginPath();
  pen.rect(LABEL - 6, 0, width, HEIGHT);
  pen.clip();
  for (const fault of faults) drawFault(pen, fault, Math.max(LABEL, x(fault.at_us)), x(fault.until_us ?? endUs));
  for (const message of between(messages, from - FLIGHT_US_MAX, from + span)) {
    if (isShown(message.kind) && (message.until_us ?? message.at_us) >= from) drawMessage(pen, message, x);
  }
  for (const { what, at_us, node } of between(marks, from, from + span)) {
    if (isShown(what)) pen.mark(MARKS[what], x(at_us), y(node) + MARKS[what].offset);
  }
  pen.lineWidth = 2;
  pen.use(FIXED.cursor.colour);
  stroke(pen, x(cursor), TOP - 4, x(cursor), HEIGHT);
  for (const { at_us, node } of storyWrites) pen.mark(FIXED[WRITES], x(at_us), y(node));
  for (let node = 0; story?.at_us && node < nodes; node++) {
    if ((story.node ?? node) === node) pen.mark(FIXED.finding, x(story.at_us), y(node));
  }
}

function drawAxes(pen, x, width) {
  const { from, span } = view.value;
  const step = [1e3, 5e3, 1e4, 5e4, 1e5, 5e5, 1e6, 5e6, 1e7, 6e7].find((step) => (step / span) * width > 70) ?? 6e8;
  pen.font = '12px system-ui';
  for (let us = Math.ceil(from / step) * step; us <= from + span; us += step) {
    pen.use('--line');
    stroke(pen, x(us), TOP - 6, x(us), HEIGHT);
    pen.use('--muted');
    pen.fillText(step >= 1e6 ? `${us / 1e6} s` : `${us / 1e3} ms`, x(us), 14);
  }
  pen.font = '600 13px system-ui';
  for (let node = 0; node < nodes; node++) {
    pen.use('--muted');
    stroke(pen, LABEL, y(node), width, y(node));
    pen.use('--text');
    pen.fillText(nameOf(node), 0, y(node) + 4);
  }
}

/** A fault shades the lanes that its text names. If it names none, it shades all lanes. */
function drawFault(pen, { text }, left, right) {
  if (right < LABEL) return;
  const lanes = new Set(text.match(/\bnode-\d+/g)?.map(indexOf) ?? Array(nodes).keys());
  pen.use(FIXED.fault.colour);
  pen.globalAlpha = 0.1;
  for (const lane of lanes) pen.fillRect(left, TOP + lane * LANE + 3, Math.max(2, right - left), LANE - 6);
  pen.globalAlpha = 1;
  pen.font = '12px system-ui';
  pen.fillText(text, left + 4, TOP + Math.min(...lanes) * LANE + 15, Math.max(60, right - left - 6));
}

function drawMessage(pen, { from, to, at_us, until_us, kind, isLost }, x) {
  const end = until_us ? [x(until_us), y(to)] : [x(at_us) + 8, y(from) + Math.sign(to - from) * LANE * 0.45];
  pen.use(MESSAGES[kind].colour);
  pen.globalAlpha = MESSAGES[kind].isHidden ? 0.4 : 0.7;
  pen.setLineDash(until_us ? [] : [2, 3]);
  stroke(pen, x(at_us), y(from), ...end);
  pen.setLineDash([]);
  pen.globalAlpha = 1;
  if (isLost) pen.mark(FIXED.lost, ...end);
}
