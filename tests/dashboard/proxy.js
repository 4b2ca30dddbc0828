// Logs in through nginx with TLS, set up as the manual says. Usage: node proxy.js PROGRAM

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import net from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { launch, logIn, until, WAIT_MS } from './fleet.js';

const NAME = 'ops.example.test';
const folder = mkdtempSync(join(tmpdir(), 'folkmoot-'));
const env = { ...process.env, FOLKMOOT_DATA_DIR: join(folder, 'node') };
/** The commands use the Unix socket, because the node trusts nobody on loopback. */
const run = (...words) => execFileSync(process.argv[2], words, { encoding: 'utf8', env }).trim();
const children = [];

function start(program, words) {
  const child = spawn(program, words, { env, stdio: ['pipe', 'pipe', 'inherit'] });
  children.push([child, once(child, 'exit')]);
  return child;
}

async function startNode() {
  const plain = ['--json', '--exit-with-parent', '--mdns=off', '--api=127.0.0.1:0', '--listen=127.0.0.1:0'];
  const node = start(process.argv[2], ['run', ...plain, '--trust-loopback=off', `--api-names=${NAME}`]);
  for await (const ready of createInterface(node.stdout)) return JSON.parse(ready).api;
  throw new Error('the node has ended');
}

async function freePort() {
  const server = net.createServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  const { port } = server.address();
  await once(server.close(), 'close');
  return port;
}

async function startNginx(api) {
  const manual = readFileSync(new URL('../../docs/cluster/tls.md', import.meta.url), 'utf8');
  const advised = manual.match(/^```nginx\n(.*?)^```/ms)[1].replace('http://127.0.0.1:7117', api);
  const key = ['-newkey', 'ec', '-pkeyopt', 'ec_paramgen_curve:P-256', '-nodes', '-keyout', 'key.pem'];
  const certificate = ['-x509', '-subj', `/CN=${NAME}`, '-out', 'cert.pem'];
  execFileSync('openssl', ['req', ...key, ...certificate], { cwd: folder, stdio: 'pipe' });
  const port = await freePort();
  const paths = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi'].map((kind) => `${kind}_temp_path ${kind};`);
  writeFileSync(join(folder, 'conf'), `daemon off; master_process off; pid pid; events {}
    http { access_log off; ${paths.join(' ')}
      server { listen 127.0.0.1:${port} ssl; ssl_certificate cert.pem; ssl_certificate_key key.pem; ${advised} }
    }`);
  const nginx = start('nginx', ['-e', 'stderr', '-c', 'conf', '-p', folder]);
  await until('nginx listens', async () => existsSync(join(folder, 'pid')) || nginx.exitCode !== null);
  assert.equal(nginx.exitCode, null);
  return `https://${NAME}:${port}/folkmoot/`;
}

let browser;
try {
  const url = await startNginx(await startNode());
  browser = await launch({ args: [`--host-resolver-rules=MAP ${NAME} 127.0.0.1`, '--no-proxy-server'] });
  const page = await browser.newPage({ ignoreHTTPSErrors: true });
  page.setDefaultTimeout(WAIT_MS);
  const see = (text) => page.getByText(text).first().waitFor();
  const click = (name) => page.getByRole('button', { name, exact: true }).click();
  const frames = [];
  page.on('websocket', (socket) => socket.on('framereceived', ({ payload }) => frames.push(JSON.parse(payload))));

  // nginx runs as the node's user, and does not pass on its rights.
  await page.goto(url);
  await see('Log in to Folkmoot');
  await logIn(page, run('token', 'create', 'ada', '--role', 'write', '--bearer'));
  await see(/Health \d+ of 100/);
  const [{ secure, httpOnly, domain }] = await page.context().cookies();
  assert.deepEqual({ secure, httpOnly, domain }, { secure: true, httpOnly: true, domain: NAME });
  await until('the WebSocket works', async () => frames.some(({ type }) => type === 'event'));

  // The proxy does not decode a name, and the node accepts a write from the proxy's origin.
  const name = 'apps/a//b ?%';
  for (const image of ['web:1', 'web:2']) run('put', name, JSON.stringify({ image }));
  await page.goto(`${url}#/document?name=${encodeURIComponent(name)}`);
  await see('web:2');
  await page.getByRole('slider').press('Home');
  await click('Edit');
  await click('Restore this version');
  await click('Restore');
  await see('Restored.');
  assert.match(run('get', name), /web:1/);

  await click('Log out');
  await see('Log in to Folkmoot');
  assert.deepEqual(await page.context().cookies(), []);
  await logIn(page, run('token', 'create', 'ada', '--role', 'read', '--bearer'));
  await see('read-only');

  // Without its node, nginx answers with a page of its own.
  const [node, ended] = children[0];
  node.kill();
  await ended;
  await click('Log out');
  await see('you are still logged in');
} finally {
  await browser?.close();
  for (const [child] of children) child.kill();
  await Promise.allSettled(children.map(([, ended]) => ended));
  rmSync(folder, { recursive: true });
}
