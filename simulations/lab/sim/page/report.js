// The report of one run: its verdict, its timeline, and the steps near the cursor.

import { render } from 'preact.js';
import { many, number } from 'text.js';
import { badge, Card, empty, html, Table } from 'view.js';
import { go, Lanes, Legend, view, zoom } from './lanes.js';
import {
  endUs, entries, faults, firstAt, lab, ms, nameOf, nodes, run, seed, steps, story, storyWrites,
} from './run.js';

const LINES_MAX = 30;
const TROUBLE = ['finding', 'alert', 'fault', 'failed', 'expiry'];
const TITLE = `${run.scenario}, seed ${seed}${lab ? ', on real processes' : ''}`;

function Report() {
  const named = faults.map((it) => ({ ...it, text: it.until_us ? `${it.text} until ${ms(it.until_us)}` : it.text }));
  return html`<main>
    <div class="top"><h1>${TITLE}</h1></div>
    ${run.about && html`<p class="muted">${run.about}</p>`}
    <${Verdict} />
    ${story && html`<${Story} />`}
    <${Card} title="Timeline">
      ${lab && html`<p class="muted">
        The lanes show the faults, the leases, and the answers to clients. A run of real processes records no messages.
      </p>`}
      <${Lanes} /><${Cursor} />
      <p class="muted">
        <kbd>←</kbd> <kbd>→</kbd> step, <kbd>+</kbd> <kbd>−</kbd> zoom
        ${story && html`, <kbd>f</kbd> go to the failed check`}. Drag to move, and click to set the cursor.
      </p>
      <h3>Legend</h3><${Legend} />
    <//>
    ${lab && html`<${Checks} />`}
    <div class="columns">
      <${NearCursor} />
      <div class="stack">
        <${Trouble} />
        <${Card} title="Faults">
          ${list(named, 'This run has no faults.')}
          <details><summary>The plan, as a scenario</summary><pre>${run.plan_toml}</pre></details>
        <//>
      </div>
    </div>
  </main>`;
}

function Verdict() {
  const failed = lab?.checks.filter(({ wrong }) => wrong.length) ?? [];
  const place = story?.at_us ? ` at ${ms(story.at_us)}${story.node === null ? '' : ` on ${nameOf(story.node)}`}` : '';
  const equal = run.converged_us !== null &&
    `All nodes were equal ${ms(run.converged_us)} after the last fault and the last write.`;
  const [tone, title, text] = story ? ['bad', `A check failed${place}`, story.text]
    : failed.length ? ['bad', `${failed.length} of ${lab.checks.length} checks failed`, failed[0].wrong[0]]
    : ['good', 'All checks passed', equal];
  const notes = (lab?.notes ?? []).map((note) => html`<p>${note[0].toUpperCase()}${note.slice(1)}.</p>`);
  return html`<div class="verdict ${tone}">
    <h2>${title}</h2><p>${text}</p>${notes}<p class="muted">${facts()}</p>
  </div>`;
}

/** The documents of the failure, the writes that led to it, and the faults between them. */
function Story() {
  const { documents, collided, late, separated, repeat } = story;
  const more = (count) => count > 0 && html`<p class="muted">and ${number(count)} more</p>`;
  const shown = Object.entries(documents);
  return html`<div class="columns story">
    <${Card} title=${collided ? 'The writes that collided' : late ? 'The writes that were late' : 'The last writes'}>
      ${list(storyWrites, 'The failure names no write.', view.value.cursor)}${more(story.more_writes)}
      ${collided && !separated && html`<p>No fault separated them: a write takes time to reach the other nodes.</p>`}
      ${story.leases.length > 0 && html`<h3>The leases</h3>`}
      ${story.leases.map((text) => html`<p>${text}</p>`)}${more(story.more_leases)}
      ${story.cause && html`<h3>The likely cause</h3><p>${story.cause}</p>`}
      ${story.faults.length > 0 && html`<h3>${separated ? 'What separated them' : 'The faults until then'}</h3>`}
      ${story.faults.map((text) => html`<p>${text}</p>`)}${more(story.more_faults)}
    <//>
    <${Card} title="The documents">
      ${shown.map(([name, fields]) => html`<p><code><b>${name}</b> ${JSON.stringify(fields)}</code></p>`)}
      ${shown.length ? more(story.more_documents) : empty('The failure names no document.')}
      ${repeat && html`<h3>Repeat the run</h3><p><code>${repeat}</code></p>`}
    <//>
  </div>`;
}

function facts() {
  const { tally, drawn, entries_dropped: dropped } = run;
  const own = lab ? [
    lab.acknowledged
      ? `${many(lab.acknowledged, 'write')} acknowledged, ${lab.refused} failed, ${lab.unknown} unknown`
      : many(lab.writes, 'write'),
    lab.acknowledged && `${lab.write_p50_ms.toFixed(1)} ms p50, ${lab.write_p99_ms.toFixed(1)} ms p99`,
    `links: ${lab.links}`,
    lab.packets && `packets: ${lab.packets.passed} passed, ${lab.packets.cut} cut off, ${lab.packets.lost} lost, ` +
      `${lab.packets.overflowed} dropped by a full link`,
    `at most ${lab.memory_mib_max} MiB of memory for a node`,
  ] : [
    many(tally.writes, 'write'), many(tally.messages, 'message'), many(tally.starts, 'start'),
    `trace ${run.trace_hash}`,
  ];
  const rest = [drawn.length > 0 && `drawn: ${drawn.join(', ')}`, dropped > 0 && `${number(dropped)} steps left out`];
  return [many(nodes, 'node'), many(tally.faults, 'fault'), ...own, ...rest].filter(Boolean).join(' · ');
}

function Cursor() {
  const text = ms(view.value.cursor);
  return html`<label class="slider">The cursor is at ${text} of ${ms(endUs)}
    <input type="range" min="0" max=${endUs} value=${view.value.cursor} aria-valuetext=${text}
      onInput=${(event) => go(Number(event.target.value))} />
  </label>`;
}

function Checks() {
  const columns = {
    Check: ({ oracle }) => oracle,
    Result: ({ wrong, checked }) => (wrong.length ? badge('failed') : checked ? badge('passed', 'good') : 'unused'),
    Checked: ({ checked }) => number(checked),
    Details: ({ wrong }) => wrong.map((text) => html`<p class="long">${text}</p>`),
  };
  return html`<${Card} title="Checks">
    <${Table} label="Checks" columns=${columns} rows=${lab.checks} none="This run has no checks." />
  <//>`;
}

function NearCursor() {
  const { cursor } = view.value;
  const at = firstAt(steps(), cursor);
  const near = steps().slice(Math.max(0, at - 6), at + 14);
  return html`<${Card} title="Steps near the cursor">${list(near, 'This run has no steps.', cursor)}<//>`;
}

/** Lists the last steps of the node whose check failed. Without a failed check, lists the alerts. */
function Trouble() {
  if (!story?.at_us || story.node === null) {
    const alerts = entries.filter(({ what }) => what === 'alert' || what === 'finding');
    return html`<${Card} title="Alerts">${list(alerts.slice(0, LINES_MAX), 'No node raised an alert.')}<//>`;
  }
  const matters = ({ node, peer, what }) => [node, peer].includes(story.node) || ['fault', 'healed'].includes(what);
  const before = steps().slice(0, firstAt(steps(), story.at_us + 1)).filter(matters).slice(-LINES_MAX);
  return html`<${Card} title="Before the failed check">${list(before, 'No step came before it.')}<//>`;
}

function list(some, none, cursor) {
  if (!some.length) return empty(none);
  return html`<ul class="steps">${some.map(({ at_us, node, peer, what, text }) => html`<li>
    <button class=${TROUBLE.includes(what) ? 'bad' : ''} aria-current=${at_us === cursor} onClick=${() => go(at_us)}>
      <span>${ms(at_us)} </span>
      <b>${nameOf(node)}${peer != null && ` ${what === 'arrive' ? '←' : '→'} ${nameOf(peer)}`}</b>
      ${` ${what} ${text}`}
    </button>
  </li>`)}</ul>`;
}

const goTo = (step) => step && go(step.at_us);
const KEYS = {
  ArrowRight: () => goTo(steps()[firstAt(steps(), view.value.cursor + 1)]),
  ArrowLeft: () => goTo(steps()[firstAt(steps(), view.value.cursor) - 1]),
  '+': () => zoom(0.7),
  '=': () => zoom(0.7),
  '-': () => zoom(1.4),
  f: () => goTo(story),
};
addEventListener('keydown', (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || !Object.hasOwn(KEYS, event.key)) return;
  event.preventDefault();
  KEYS[event.key]();
});

document.title = TITLE;
render(html`<${Report} />`, document.getElementById('app'));
