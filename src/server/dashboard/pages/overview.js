// The state of the fleet on one page: failing work, missing writes, conflicts and recent changes.

import { useAnswer } from '../api.js';
import { alerts, conflicts, lag, silentSince } from '../live.js';
import { link } from '../route.js';
import { Charts } from '../parts/chart.js';
import { fieldChanges } from '../parts/diff.js';
import { byName, isAway, isReached, Matrix, PartitionMap } from '../parts/fleet.js';
import { bytes, duration, many, names, time, words, writers } from '../parts/text.js';
import { badge, Card, documentLink, empty, html, prose, shown } from '../parts/view.js';
import { useWork, Work, workFindings } from '../parts/work.js';
import { adviceOf } from './alerts.js';
import { CHANGES_PAUSE_MS } from './changes.js';
import { conflictLink } from './conflicts.js';

const LINES_MAX = 3;
const ALERTS_EVERY_MS = 10_000;

export function Overview() {
  // The WebSocket sends the firing alerts. The health score changes with them.
  const { data } = useAnswer('v1/alerts', { version: alerts.value, everyMs: ALERTS_EVERY_MS });
  const firing = alerts.value.data ?? [];
  const work = useWork();
  return html`<${Verdict} firing=${firing} work=${work} />
    <${Work} ...${work} />
    <${Charts} />
    <div class="columns">
      <div class="stack">
        <${Card} title="Missing writes" more=${[link('members'), 'All members']}><${Fleet} /><//>
        <${Card} title="Latest changes" more=${[link('changes'), 'All changes']}><${Changes} /><//>
      </div>
      <div class="stack">
        ${data && html`<${Health} ...${data.health} firing=${firing} />`}
        <${Card} title="Conflicts" more=${[link('conflicts'), 'All conflicts']}><${Conflicts} /><//>
      </div>
    </div>`;
}

function Verdict({ firing, work }) {
  const voters = useAnswer('v1/voters').data;
  const members = lag.value.data?.members;
  if (!members) return null;
  const [first, ...rest] = findings(members, voters, firing, work);
  const linkTo = ({ page, parameters }, text) => html`<a href=${link(page.toLowerCase(), parameters)}>${text}</a>`;
  const others = rest.filter(({ page }) => page);
  const settled = conflicts.value.data?.settled.length;
  return html`<div class="verdict ${first.tone}">
    <h2 aria-live="polite">${first.title}</h2>
    <p>${prose(first.advice)} ${first.page && linkTo(first, `Show the ${first.page}`)}</p>
    ${rest.map(({ title, advice, page }) => !page && html`<p><strong>${title}.</strong> ${prose(advice)}</p>`)}
    ${others.length > 0 && html`<ul>
      ${others.map((finding) => html`<li class="chip ${finding.tone}">${linkTo(finding, finding.title)}</li>`)}
    </ul>`}
    ${settled > 0 && html`<p>
      ${over('settled')}${many(settled, 'conflict')} ${settled === 1 ? 'was' : 'were'} resolved by a rule.
      ${' '}<a href=${link('conflicts')}>Review ${settled === 1 ? 'it' : 'them'}</a>.
    </p>`}
  </div>`;
}

/** The findings and the alerts about VMs say more about this rule. */
const needsChoice = ({ rule }) => rule !== 'one host runs a vm';
const over = (list) => (conflicts.value.data.hasMore[list] ? 'Over ' : '');

function progressOf({ from, received_bytes: received, left_bytes: left, left_ms: leftMs, applied_percent: applied }) {
  if (applied !== null) return `All ${bytes(received)} have arrived, and ${applied} % are applied.`;
  if (!from) return `It has ${bytes(received)} so far, and waits for a link.`;
  if (left === null || leftMs === null) return `It has ${bytes(received)} so far.`;
  return `It has ${bytes(received)} of about ${bytes(received + left)}, and needs about ${duration(leftMs)} more.`;
}

/** Lists what is wrong and what to do, the most urgent first. */
function findings(members, voters, firing, work) {
  if (silentSince.value || lag.value.error) {
    const advice = 'Open the dashboard of another node.';
    return [{ tone: 'warn', title: 'The state of the fleet is unknown', advice }];
  }
  const subject = (some) => `${names(some.toSorted(byName).map(({ name }) => name))} ${some[1] ? 'are' : 'is'}`;
  const away = members.filter(isAway);
  const behind = members.filter((member) => isReached(member) && member.behind);
  const [waiting, notReady] = [conflicts.value.data?.waiting.filter(needsChoice).length, lag.value.data.not_ready?.[0]];
  const catchUp = lag.value.data.catch_up;
  const serious = firing.filter(({ severity }) => severity !== 'info');
  const found = [
    notReady && {
      tone: 'bad',
      title: 'This node is not ready',
      advice: `Cause: ${notReady}. For details, run \`folkmoot status\` on its host.`,
    },
    catchUp?.received_bytes > 0 && {
      tone: 'warn',
      title: catchUp.from ? `This node is catching up from ${catchUp.from}` : 'This node is catching up',
      advice: `${progressOf(catchUp)} Reads here show older data until the end.`,
    },
    away.length > 0 && {
      tone: 'bad',
      title: `${subject(away)} unreachable`,
      advice: 'A host is down, or the network is cut. Both sides can still write, so their data can differ. ' +
        'Run `folkmoot doctor` on each unreachable host. The nodes merge their writes when they connect again.',
      page: 'timeline',
    },
    voters?.quorum === false && {
      tone: 'bad',
      title: 'This node cannot reach a majority of the voters',
      advice: 'It refuses locks, VM starts and claims, except those of offline tasks, and saves the results of tasks. ' +
        '`folkmoot members ls --voters` lists the voters.',
    },
    ...workFindings(work),
    behind.length > 0 && {
      tone: 'warn',
      title: `${subject(behind)} behind`,
      advice: 'Reads there show older data. If the lag does not fall, check the disk and the network of that host.',
      page: 'members',
    },
    waiting > 0 && {
      tone: 'warn',
      title: `${over('waiting')}${many(waiting, 'conflict')} ${waiting === 1 ? 'waits' : 'wait'} for a decision`,
      advice: 'Compare the values, and keep one.',
      page: 'conflicts',
    },
    serious.length > 0 && {
      tone: serious.some(({ severity }) => severity === 'critical') ? 'bad' : 'warn',
      title: `This node has ${many(serious.length, 'alert')}`,
      advice: '',
      page: 'alerts',
    },
  ].filter(Boolean).sort((a, b) => (b.tone === 'bad') - (a.tone === 'bad'));
  if (found.length) return found;
  // A missing answer may hide a problem.
  if (!voters || !conflicts.value.data || !alerts.value.data || Object.values(work).some(({ data }) => !data)) {
    return [{ tone: '', title: 'Checking the fleet…', advice: 'The page waits for more answers of the node.' }];
  }
  const reached = members.filter(isReached).length;
  const title = reached === members.length ? 'The fleet is whole' : 'All peers of this node are connected';
  const advice = `This node reaches ${reached} of ${many(members.length, 'member')}.`;
  return [{ tone: 'good', title, advice }];
}

/** The score, the parts that have lost points, and the alerts that cause it. */
function Health({ score, parts, firing }) {
  const lowered = parts.filter((part) => part.points < part.points_max);
  const line = (alert) => html`<strong>${words(alert.kind)}</strong> ${badge(alert.severity)}
    <p class="muted">${prose(alert.text)}</p>${adviceOf(alert)}`;
  return html`<${Card} title="Health ${score} of 100" more=${[link('alerts'), 'All alerts']}>
    ${lowered.length > 0 && html`<p class="muted">
      Points left: ${lowered.map((part) => `${part.name} ${part.points} of ${part.points_max}`).join(' · ')}
    </p>`}
    ${lines(firing, 'No alert fires.', line)}
  <//>`;
}

function Fleet() {
  return shown(lag.value, (data) => html`<${PartitionMap} ...${data} />
    ${data.members.length > 1 && html`<${Matrix} ...${data} />`}`);
}

function Conflicts() {
  return shown(conflicts.value, ({ waiting, settled, hasMore }) => {
    const all = [...waiting, ...settled];
    const isSplit = lag.value.data?.members.some(isAway);
    const none = isSplit ? 'None so far. Conflicts can appear when the nodes connect again.' : 'No conflicts.';
    const line = (conflict) => html`${conflictLink(conflict)} ${badge(conflict.status)}`;
    return lines(all, none, line, hasMore.waiting || hasMore.settled);
  });
}

function Changes() {
  const options = { watch: '', pauseMs: CHANGES_PAUSE_MS };
  return shown(useAnswer(`v1/changes?from=-1h&limit=${LINES_MAX}`, options), ({ items, next }) => {
    const line = ({ document, change, fields, at, by, authors }) => html`<span>${documentLink(document)} ${badge(change)}</span>
      <span class="muted">${time(at).slice(11)} by ${writers({ by, authors })}</span>${fieldChanges(fields, 1)}`;
    return lines(items, next ? 'The latest writes changed nothing.' : 'No change in the last hour.', line);
  });
}

function lines(items, none, show, hasMore) {
  if (!items.length) return empty(none);
  const rest = items.length - LINES_MAX;
  return html`<ul class="lines">
    ${items.slice(0, LINES_MAX).map((item) => html`<li>${show(item)}</li>`)}
    ${(rest > 0 || hasMore) && html`<li class="muted">and ${hasMore ? '' : rest} more</li>`}
  </ul>`;
}
