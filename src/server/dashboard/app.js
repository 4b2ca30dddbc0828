// The frame around all pages: the navigation, the age of the data, the edit mode and the keys.

import { useEffect, useErrorBoundary } from './vendor/hooks.js';
import { render } from './vendor/preact.js';
import { logOut, needsLogin } from './api.js';
import { alerts, conflicts, editing, mayWrite, nodeName, silentSince, start, token } from './live.js';
import { link, route } from './route.js';
import { compact, time } from './parts/text.js';
import { empty, failure, html } from './parts/view.js';
import { Alerts } from './pages/alerts.js';
import { Changes } from './pages/changes.js';
import { Checkpoints } from './pages/checkpoints.js';
import { Conflict } from './pages/conflict.js';
import { Conflicts } from './pages/conflicts.js';
import { Document } from './pages/document.js';
import { Documents } from './pages/documents.js';
import { Locks } from './pages/locks.js';
import { Login } from './pages/login.js';
import { Members } from './pages/members.js';
import { Overview } from './pages/overview.js';
import { Partition } from './pages/partition.js';
import { Services } from './pages/services.js';
import { Tasks } from './pages/tasks.js';
import { Timeline } from './pages/timeline.js';
import { Vm } from './pages/vm.js';
import { Vms } from './pages/vms.js';
import { Worker } from './pages/worker.js';
import { Workers } from './pages/workers.js';

/** The groups of the navigation. The address of a page is its title in lower case. */
const GROUPS = [
  { Overview, Members, Conflicts, Changes, Documents },
  { Workers, Tasks, VMs: Vms, Locks, Services },
  { Checkpoints, Alerts, Timeline },
];
const PAGES = Object.entries(Object.assign({ Conflict, Document, Partition, VM: Vm, Worker }, ...GROUPS));
const toggleEditing = () => (editing.value = !editing.value);
/** Only these pages can change something. */
const mayEdit = () => mayWrite.value && ['conflict', 'document', 'tasks'].includes(route.value.page);

function App() {
  const { page, parameters } = route.value;
  const [title, Page] = PAGES.find(([title]) => title.toLowerCase() === page) ?? ['Not found', NotFound];
  useEffect(() => {
    document.title = `${title} · ${nodeName.value || 'Folkmoot'}`;
  }, [title, nodeName.value]);
  if (needsLogin.value) return html`<${Login} />`;
  return html`<${Navigation} page=${page} />
    <main class=${silentSince.value ? 'old' : ''}>
      <div class="top"><h1 tabindex="-1">${title}</h1><${Controls} /></div>
      ${silentSince.value && html`<p class="note bad" role="alert">
        This data is old. The node has not answered since ${time(silentSince.value)}. The page keeps trying.
      </p>`}
      <${Boundary} key=${location.hash}><${Page} ...${parameters} /><//>
    </main>`;
}

const NotFound = () => empty('The dashboard has no such page.');

/** Data of an unexpected shape must not break the navigation. */
function Boundary({ children }) {
  const [error] = useErrorBoundary((error) => reportError(error));
  return error ? failure(new Error(`This page cannot show its data: ${error.message}`)) : children;
}

function Navigation({ page }) {
  const counts = { Conflicts: conflicts.value.data?.waiting.length, Alerts: alerts.value.data?.length };
  const item = (title) => html`<li>
    <a href=${link(title.toLowerCase())} aria-current=${[page, `${page}s`].includes(title.toLowerCase()) && 'page'}>
      ${title}${counts[title] > 0 && html`<span class="badge warn">${compact(counts[title])}</span>`}
    </a>
  </li>`;
  return html`<nav aria-label="Pages">
    <p class="brand"><img src="dashboard/icon.svg" alt="" width="20" height="20" />Folkmoot</p>
    ${GROUPS.map((group) => html`<ul>${Object.keys(group).map(item)}</ul>`)}
    <p class="keys">
      <kbd>1</kbd>–<kbd>5</kbd> <kbd>[</kbd> <kbd>]</kbd> pages<br />
      <kbd>/</kbd> search${mayEdit() && html` <kbd>e</kbd> edit`}
    </p>
  </nav>`;
}

function Controls() {
  const state = silentSince.value ? ['down', 'no answer'] : nodeName.value ? ['alive', 'live'] : ['', 'connecting'];
  return html`<span class="chip ${state[0]}">${nodeName.value}<small>${state[1]}</small></span>
    ${mayEdit() && html`<button aria-pressed=${editing.value} onClick=${toggleEditing}>Edit</button>`}
    ${!mayWrite.value && html`<span class="badge">read-only</span>`}
    ${token.value && html`<button onClick=${logOut}>Log out</button>`}`;
}

/** Opens the next or the previous page of the navigation. */
function turnPage(step) {
  const links = [...document.querySelectorAll('nav a')];
  const index = links.findIndex((each) => each.ariaCurrent === 'page');
  links.at((index + step) % links.length)?.click();
}

addEventListener('keydown', (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest('form, dialog')) return;
  const title = Object.keys(GROUPS[0])[event.key - 1];
  const search = document.querySelector('.wide input');
  if (title) location.hash = link(title.toLowerCase());
  else if (event.key === '[' || event.key === ']') turnPage(event.key === ']' ? 1 : -1);
  else if (event.key === 'e' && mayEdit()) toggleEditing();
  else if (event.key === '/' && search) search.focus();
  else if (event.key === '/') location.hash = link('documents');
  else return;
  event.preventDefault();
});
addEventListener('hashchange', () => document.querySelector('h1')?.focus());

// Where a node cannot find the user of a connection, it prints a link with a secret. Browsers never send a hash.
const secret = location.hash.match(/^#login=(\w+)$/)?.[1];
if (secret) {
  history.replaceState(null, '', location.pathname);
  const headers = { authorization: `Bearer ${secret}` };
  fetch('v1/login', { method: 'POST', headers }).finally(() => location.reload());
}
// Scripts cannot read the cookie. This request succeeds only with a valid cookie, and its answer has the role.
fetch('v1/login', { method: 'POST' })
  .then((answer) => answer.json())
  .then((login) => (token.value = login.token ?? null), () => {});
start();
// The first render is a task of its own, because loading the modules is already a long one.
setTimeout(() => render(html`<${App} />`, document.getElementById('app')));
