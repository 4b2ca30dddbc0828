// One document. A slider moves through its versions, and can restore one.

import { useState } from '../vendor/hooks.js';
import { pathOf, request, useAnswer } from '../api.js';
import { conflicts } from '../live.js';
import { withQuery } from '../route.js';
import { Action, editHint } from '../parts/action.js';
import { excerpt, marked, previewOf } from '../parts/diff.js';
import { memberOf } from '../parts/difference.js';
import { PagedTable } from '../parts/listing.js';
import { names, time, writers } from '../parts/text.js';
import { badge, Card, code, coverageNote, empty, failure, html, prose, shown } from '../parts/view.js';
import { conflictLink } from './conflicts.js';

const VERSIONS_MAX = 50;
const CONFLICTS_SHOWN_MAX = 5;

export function Document({ name = '' }) {
  // The slider remembers a time and not a position, so that a new write does not move it to another version.
  const [chosen, setChosen] = useState(null);
  const [before, setBefore] = useState(null);
  const [report, setReport] = useState(null);
  const current = useAnswer(`v1/docs/${pathOf(name)}`, { version: report, watch: name });
  const path = withQuery(`v1/history/${pathOf(name)}`, { limit: VERSIONS_MAX, before });
  const history = useAnswer(path, { version: report, watch: name });
  const now = current.error?.status === 404 ? { data: { fields: null } } : current;
  const choose = (version, older = before) => [setChosen(version), setBefore(older), setReport(null)];
  const onDone = (answer) => [choose(null, null), setReport(answer)];
  return html`<${Card} title=${name}>
      <${Waiting} name=${name} />
      ${failure(history.error)}
      ${history.data && html`<${Slider} ...${{ history: history.data, chosen, before, choose }} />`}
      ${report && html`<div class="note ${report.left_alone_count ? '' : 'good'}" role="status">
        ${report.left_alone_count ? 'The document was not restored completely.' : 'Restored.'} ${caveats(report)}
      </div>`}
      ${chosen && html`${editHint('restore this version')}
        <${Restore} key=${chosen.at} ...${{ name, chosen, onDone }} />`}
    <//>
    <div class="card">${shown(now, ({ fields }) => html`<${Fields} now=${fields} past=${chosen} />`)}</div>`;
}

function Waiting({ name }) {
  const waiting = conflicts.value.data?.waiting.filter(({ document }) => document === name) ?? [];
  return waiting.slice(0, CONFLICTS_SHOWN_MAX).map((conflict) => html`<p class="note">
    A conflict waits for a decision: ${conflictLink(conflict)}
  </p>`);
}

/** The right end of the slider is the current state. */
function Slider({ history: { items, next, coverage }, chosen, before, choose }) {
  if (!items.length) return empty('The history has no version of this document.');
  const stops = before ? [null, ...items] : [null, ...items.slice(1)];
  const index = chosen ? stops.findIndex((stop) => stop?.at === chosen.at) : 0;
  const last = stops.length - 1;
  // The newest writes may have lost against an older one, which then is the one that readers see.
  const newest = before ? [] : items.slice(0, items.findIndex(({ diff }) => diff) + 1 || undefined);
  const versions = chosen ? [chosen] : newest;
  const version = versions.at(-1);
  const details = version ? `: ${time(version.at)}${origin(version)}` : '';
  const text = `${chosen ? 'Past version' : 'Current version'}${details}`;
  return html`<label class="slider">${text}
      <input type="range" min="0" max=${last} value=${index < 0 ? 0 : last - index} disabled=${last === 0}
        aria-valuetext=${text} onInput=${(event) => choose(stops[last - event.target.value])} />
    </label>
    <div class="card-head muted">
      <span>${time(items.at(-1).at)} ${next && html`<button onClick=${() => choose(null, next)}>Older</button>`}</span>
      <span>${before && html`<button onClick=${() => choose(null, null)}>Newest</button>`} now</span>
    </div>
    ${version && html`<${Version} ...${{ version }} />`}
    ${versions.flatMap(overruledNotes)}
    ${coverageNote(coverage)}`;
}

function origin(version) {
  if (!version.by.length) return '';
  if (!version.diff) return `, after a write by ${writers(version)} that changed nothing for readers`;
  return `${version.diff.change === 'deleted' ? ', deleted' : ''} by ${writers(version)}`;
}

function Version({ version: { name, concurrent_with: others = [] } }) {
  const merge = ` It was concurrent with ${names(others)}. It shows what readers got from the merge, which can undo`
    + ' edits that the writer never saw.';
  return html`<p class="muted">
    The name of this version is ${code(name)}.${others.length > 0 && merge}
  </p>`;
}

function overruledNotes({ overruled = [], fields }) {
  const winners = (field) => [memberOf(fields, field)].filter((value) => value !== undefined);
  return overruled.map(({ field, by, value }) => html`<p class="note">
    ${by} wrote ${excerpt(value, winners(field))} to ${field}, which was overruled.
  </p>`);
}

function Fields({ now, past }) {
  const rows = Object.keys({ ...now, ...past?.fields }).sort();
  const cell = (own, other) => (field) => marked(memberOf(own, field), past ? [memberOf(other, field)] : []);
  const columns = {
    Field: (field) => field,
    ...(past && { [time(past.at)]: cell(past.fields, now) }),
    Now: cell(now, past?.fields),
  };
  return html`${!now && html`<p>${badge('deleted')} This document does not exist now.</p>`}
    <div class="fields"><${PagedTable} label="Fields" columns=${columns} rows=${rows} none="No fields." /></div>`;
}

function Restore({ name, chosen, onDone }) {
  const send = (dry_run) => request('POST', 'v1/restore', { body: { documents: `=${name}`, at: chosen.at, dry_run } });
  const show = (report) => html`
    ${report.changes.map(({ change, fields }) => html`<p>${name} ${badge(change)}</p>${previewOf(fields)}`)}
    ${report.changes.length === 0 && html`<p>The restore changes nothing.</p>`}
    ${caveats(report)}`;
  const effect = (report) => report.changes;
  return html`<${Action} label="Restore this version" confirm="Restore" ...${{ send, show, effect, onDone }} />`;
}

function caveats({ left_alone: skipped, unreached_members: unreached }) {
  return html`${skipped.map(({ fields, reason }) => html`<p>Not restored: ${fields.join(', ')} (${prose(reason)})</p>`)}
    ${unreached.length > 0 && html`<p>
      Do not repeat this restore on ${names(unreached)}: counters and texts would change twice.
    </p>`}`;
}
