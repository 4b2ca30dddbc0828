// The frame around all pages: the navigation, the age of the data, the edit mode and the keys.

import { useEffect, useErrorBoundary } from './vendor/hooks.js';
import { render } from './vendor/preact.js';
import { logOut, logoutFailure, needsLogin, readLogin } from './api.js';
import {
  alerts, conflicts, editing, hasCollection, hasPartOf, mayWrite, nodeName, scopes, silentSince, start, token,
} from './live.js';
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
import { AttemptsOfDocument, Task } from './pages/task.js';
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
const DETAILS = { Conflict, Document: DocumentPage, Partition, Task, VM: Vm, Worker };
const PAGES = Object.entries(Object.assign({}, DETAILS, ...GROUPS));
/** These pages tell about the whole cluster, so a limited token cannot open them. */
const OF_CLUSTER = ['Overview', 'Members', 'Partition', 'Checkpoints', 'Alerts', 'Timeline'];
const toggleEditing = () => (editing.value = !editing.value);
/** Only these pages can change something. */
const mayEdit = () => mayWrite.value && ['conflict', 'document', 'task', 'tasks'].includes(route.value.page);

/** False if the token lets the page show nothing. */
function mayOpen(title) {
  if (OF_CLUSTER.includes(title)) return !scopes.value;
  if (['Workers', 'Tasks', 'VMs'].includes(title)) return hasCollection(title.toLowerCase());
  return title !== 'Services' || hasCollection('services') || hasPartOf('instances');
}

function App() {
  const { parameters } = route.value;
  const page = route.value.page === 'overview' && scopes.value ? 'documents' : route.value.page;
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
      ${failure(logoutFailure.value)}
      <${Boundary} key=${location.hash}><${mayOpen(title) ? Page : Limited} ...${parameters} /><//>
    </main>`;
}

const NotFound = () => empty('The dashboard has no such page.');
const Limited = () => empty(html`Your token is limited to ${scopes.value.join(', ')}, so it cannot open this page.
  ${' '}<a href=${link('documents')}>Show your documents</a>`);

function DocumentPage({ name = '' }) {
  return html`<${AttemptsOfDocument} name=${name} /><${Document} name=${name} />`;
}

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
  const groups = GROUPS.map((group) => Object.keys(group).filter(mayOpen));
  return html`<nav aria-label="Pages">
    <p class="brand"><img src="dashboard/icon.svg" alt="" width="20" height="20" />Folkmoot</p>
    ${groups.map((titles) => titles.length > 0 && html`<ul>${titles.map(item)}</ul>`)}
    <p class="keys">
      <kbd>1</kbd>–<kbd>${groups[0].length}</kbd> <kbd>[</kbd> <kbd>]</kbd> pages<br />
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
  const title = Object.keys(GROUPS[0]).filter(mayOpen)[event.key - 1];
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
// The token decides which requests may follow. The wait also makes the first render a task of its own, because loading
// the modules is already a long one.
readLogin().catch(() => null).then((login) => {
  token.value = login;
  start();
  render(html`<${App} />`, document.getElementById('app'));
});
