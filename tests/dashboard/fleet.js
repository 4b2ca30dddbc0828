// Starts real nodes, a proxy in front of the first one, and a browser.
//
// With FOLKMOOT_DASHBOARD=src, the browser gets the files from `src/server/dashboard`. So a change needs no new build.

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import http from 'node:http';
import net from 'node:net';
import { createInterface } from 'node:readline';
import { fileURLToPath } from 'node:url';
import axe from 'axe-core';
import { chromium } from 'playwright-core';

// This limit only ends a hang. On a busy host, the heal of 5,500 conflicts alone can take more than 20 s.
export const WAIT_MS = 120_000;
const SUBPATH = '/ops/folkmoot';
/** After a failure, the page and the nodes get this long to say what they show. */
const EXPLAIN_MS = 10_000;

/** Runs `test` with `{ nodes, page, proxy, open }`. Fails if a page throws an error or breaks its security policy. */
export async function withFleet(count, test) {
  const cluster = startCluster(count);
  let browser, proxy;
  try {
    browser = await launch();
    const nodes = await cluster.nodes;
    proxy = await startProxy(new URL(nodes[0].api).port);
    const page = await browser.newPage({ viewport: { width: 1280, height: 720 } });
    page.setDefaultTimeout(WAIT_MS);
    if (process.env.FOLKMOOT_DASHBOARD === 'src') await page.route('**/dashboard/**', fromSource);
    const errors = [];
    page.on('pageerror', (error) => errors.push(error.stack));
    page.on('console', (line) => /Content Security|Trusted/.test(line.text()) && errors.push(line.text()));
    page.on('request', (request) => request.url().startsWith(proxy.url) || errors.push(`loads ${request.url()}`));
    await test({ nodes, page, proxy, open: (address) => open(page, address) }).catch(async (failure) => {
      console.error(failure);
      throw new Error(await explain(failure, nodes, page, errors));
    });
    assert.deepEqual(errors, []);
  } finally {
    await browser?.close();
    proxy?.close();
    await cluster.stop();
  }
}

/** Returns `nodes`, a promise of the nodes once they have found each other, and the function `stop`. */
export function startCluster(count) {
  const flags = ['--json', 'cluster', '--nodes', count];
  const cluster = spawn(process.argv[2], flags, { stdio: ['ignore', 'pipe', 'ignore'] });
  const ended = once(cluster, 'exit');
  async function stop() {
    cluster.kill('SIGINT');
    await ended;
  }
  return { nodes: nodesOf(cluster, count), stop };
}

/** Says where a script has failed, and what there was to see. The summary of CI keeps only a few short lines. */
async function explain(failure, nodes, page, errors) {
  const places = String(failure.stack).match(/(?<=tests\/dashboard\/)\w+\.js:\d+/g) ?? [];
  const shown = await page.locator('main').innerText({ timeout: EXPLAIN_MS }).catch(String);
  const alertsOf = async ({ name, api }) => {
    const { alerts } = await (await fetch(`${api}/v1/alerts`, { signal: AbortSignal.timeout(EXPLAIN_MS) })).json();
    return `alerts of ${name}: ${alerts.map(({ state, kind, text }) => `${state} ${kind} (${text})`).join(', ')}`;
  };
  return [
    `${places.join(' < ')}: ${failure.message}`.replace(/\s+/g, ' '),
    `${page.url()} shows:`,
    ...(shown.replace(/\s*\n\s*/g, ' | ').match(/.{1,280}/g) ?? []).slice(0, 5),
    ...(await Promise.all(nodes.slice(0, 3).map((node) => alertsOf(node).catch(String)))),
    `errors of the page: ${errors.join(', ')}`.replace(/\s+/g, ' '),
  ].join('\n');
}

export function launch(options) {
  const executablePath = execFileSync('sh', ['-c', 'command -v chromium'], { encoding: 'utf8' }).trim();
  return chromium.launch({ executablePath, ...options });
}

function fromSource(route) {
  const name = route.request().url().split('/dashboard/')[1];
  return route.fulfill({ path: fileURLToPath(new URL(`../../src/server/dashboard/${name}`, import.meta.url)) });
}

function nodesOf(cluster, count) {
  return new Promise((resolve, reject) => {
    cluster.on('exit', () => reject(new Error('the cluster has ended')));
    createInterface(cluster.stdout).on('line', (line) => {
      const { nodes } = JSON.parse(line);
      if (nodes?.every((node) => node.serves && node.alive === count)) resolve(nodes);
    });
  });
}

/** Waits until the page shows its data. */
async function open(page, address) {
  await page.evaluate((hash) => new Promise((done) => {
    location.hash = hash;
    requestAnimationFrame(() => requestAnimationFrame(done));
  }), `#/${address}`);
  if (address.includes('where=')) {
    await page.getByRole('button', { name: 'Find', exact: true }).click();
    await page.getByText('Press Find').waitFor({ state: 'detached' });
  }
  await page.waitForFunction(() => !document.querySelector('[aria-busy]'));
}

/** The proxy serves the node under a subpath. It adds `X-Forwarded-For`, so the node asks for a token. */
async function startProxy(port) {
  const forward = ({ url, method, headers }) => ({
    host: '127.0.0.1',
    port,
    method,
    path: url.slice(SUBPATH.length),
    headers: { ...headers, 'x-forwarded-for': '192.0.2.1' },
  });
  const server = http.createServer((request, response) => {
    const onward = http.request(forward(request), (answer) => {
      answer.pipe(response.writeHead(answer.statusCode, answer.headers));
    });
    request.pipe(onward).on('error', () => response.destroy());
  });
  server.on('upgrade', (request, socket) => {
    const { path, headers } = forward(request);
    const node = net.connect(port, '127.0.0.1');
    const lines = Object.entries(headers).map(([name, value]) => `${name}: ${value}\r\n`);
    node.write(`GET ${path} HTTP/1.1\r\n${lines.join('')}\r\n`);
    socket.pipe(node).pipe(socket);
    for (const end of [socket, node]) end.on('error', () => {}).on('close', () => [socket.destroy(), node.destroy()]);
  });
  const sockets = [];
  server.on('connection', (socket) => sockets.push(socket));
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const own = server.address().port;
  return {
    url: `http://127.0.0.1:${own}${SUBPATH}/`,
    close: () => [server.close(), sockets.splice(0).forEach((socket) => socket.destroy())],
    reopen: () => server.listen(own, '127.0.0.1'),
  };
}

export async function ask(node, method, path, body) {
  const headers = body && { 'content-type': 'application/json' };
  const answer = await fetch(`${node.api}/v1/${path}`, { method, headers, body: JSON.stringify(body) });
  const json = await answer.json();
  assert.ok(answer.ok, `${method} ${path}: ${json.detail}`);
  return json;
}

export async function until(what, condition, waitMs = WAIT_MS) {
  const deadline = Date.now() + waitMs;
  while (!(await condition().catch(() => false))) {
    assert.ok(Date.now() < deadline, `waited in vain until ${what}`);
    await new Promise((done) => setTimeout(done, 50));
  }
}

/** Fails if axe finds a violation, or if the page is wider than its window. */
export async function checkAccess(page) {
  if (!(await page.evaluate('!!window.axe'))) await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => axe.run({ resultTypes: ['violations'], preload: false }));
  assert.deepEqual(violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}`), [], page.url());
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${page.url()} is too wide`);
}

/** Gives each page something to show. Returns a token. */
export async function fill([first, , third], note = 'serves the shop') {
  await ask(first, 'PUT', 'schemas/apps', { fields: { image: { type: 'contested', resolver: 'manual' } } });
  await ask(first, 'PUT', 'docs/apps/web', { image: 'web:1.0', replicas: 3, note });
  await until('all nodes vote', async () => {
    const { voters, changing } = await ask(first, 'GET', 'voters');
    return voters.length === 3 && !changing;
  });
  await ask(first, 'POST', 'vms/web', { cpus: 2, memory_mb: 2048 });
  await ask(first, 'POST', 'tasks/compile', { queue: 'builds' });
  await ask(first, 'POST', 'locks/deploy', { holder: 'deployer', lease_ms: 3_600_000 });
  await ask(first, 'PUT', 'services/database', { check: { tcp: new URL(first.api).host } });
  await ask(first, 'POST', 'checkpoints', { full: true });
  await until('node-3 has the document', () => ask(third, 'GET', 'docs/apps/web'));
  return ask(first, 'POST', 'tokens', { name: 'operator', role: 'admin' });
}

export async function logIn(page, secret) {
  await page.getByLabel('Token').fill(secret);
  await page.keyboard.press('Enter');
}
