// The alerts of this node, its health score, and its rules.

import { useAnswer } from '../api.js';
import { alerts } from '../live.js';
import { PagedTable } from '../parts/listing.js';
import { duration, many, number, time, words } from '../parts/text.js';
import { Card, Table, badge, code, html, prose, shown } from '../parts/view.js';

/** The subscription announces only firing alerts. Pending alerts and the values of rules change without an event. */
const EVERY_MS = 2_000;
const STATUS_TONES = { ok: 'good', pending: 'warn', firing: 'bad', no_data: 'warn' };

const name = ({ kind, subject }) => html`<strong>${kind}</strong><p>${subject.length > 40 ? '' : subject}</p>`;
const details = (alert) => html`<p class="long">${prose(alert.text)}</p>${adviceOf(alert)}
  ${alert.runbook && html`<p class="long muted">More: ${link(alert.runbook)}</p>`}`;

export const adviceOf = ({ advice }) =>
  advice && html`<p class="long advice"><strong>What to do:</strong> ${prose(advice)}</p>`;

const ACTIVE = {
  Alert: name,
  State: ({ state, severity }) => (state === 'firing' ? badge(severity) : badge('pending')),
  Since: ({ at }) => time(at),
  Details: details,
};

const RESOLVED = {
  Alert: name,
  Ended: ({ resolved_at: ended }) => time(ended),
  Lasted: ({ at, resolved_at: ended }) => duration(ended - at),
  Details: ({ text }) => html`<p class="long">${prose(text)}</p>`,
};

const PARTS = {
  Part: ({ name }) => name,
  Points: ({ points, points_max: max }) => badge(`${points} of ${max}`, toneOf(points, max)),
  'Lowered by': ({ alerts }) => alerts.map((kind) => html`<p>${kind}</p>`),
};

const RULES = {
  Alert: ({ kind }) => kind,
  Status: ({ status }) => badge(status, STATUS_TONES[status] ?? ''),
  Severity: ({ severity }) => words(severity),
  'Fires after': ({ for_ms: ms }) => (ms ? duration(ms) : 'at once'),
  Condition: ({ condition, value }) => html`<p class="long">${condition}
    ${value !== undefined && html` <span class="muted">now ${number(value)}</span>`}</p>`,
};

export function Alerts() {
  // A new `version` reads the lists at once when an alert fires or ends.
  const options = { everyMs: EVERY_MS, version: alerts.value.data?.map(({ kind, subject }) => kind + subject).join() };
  const [list, rules] = [useAnswer('v1/alerts', options), useAnswer('v1/alerts/rules', options)];
  const ownFirst = ({ rules }) => [...rules].sort((a, b) => a.built_in - b.built_in);
  return html`<p class="muted">Each node has its own alerts. These are the alerts of this node.</p>
    ${shown(list, lists)}
    <${Card} title="Rules">
      ${shown(rules, (data) => html`<${PagedTable} label="Rules" columns=${RULES} rows=${ownFirst(data)} none="" />`)}
      <p class="muted">To change a rule or add your own, edit the node's ${code('alerts_file')}.</p>
    <//>`;
}

function lists({ alerts, resolved, health, webhook }) {
  return html`${webhook?.last_error && html`<p class="note">The webhook fails: ${webhook.last_error}.
      Waiting: ${many(webhook.waiting, 'notification')}.</p>`}
    <${Card} title="Firing and pending">
      <${PagedTable} label="Alerts" columns=${ACTIVE} rows=${alerts} none="No alert is firing or pending." />
    <//>
    <div class="columns">
      <${Card} title="Resolved">
        <${PagedTable} label="Resolved alerts" columns=${RESOLVED} rows=${resolved}
          none="No alert was resolved since this node started." />
      <//>
      <${Card} title=${`Health: ${health.score} of 100`}>
        <${Table} label="Parts of the health score" columns=${PARTS} rows=${health.parts} none="" />
        <p class="muted">A warning costs half of a part's points. A critical alert costs all of them.</p>
      <//>
    </div>`;
}

/** A rule can name any text as its runbook. Only a web address becomes a link. */
function link(runbook) {
  return /^https?:\/\//.test(runbook) ? html`<a href=${runbook} rel="noreferrer">${runbook}</a>` : code(runbook);
}

function toneOf(points, max) {
  return points === max ? 'good' : points ? 'warn' : 'bad';
}
