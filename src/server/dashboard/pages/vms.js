// The VMs, and the hosts that run them.

import { BUSY, useAnswer } from '../api.js';
import { link, submitTo } from '../route.js';
import { Tiles, total } from '../parts/counts.js';
import { Listing } from '../parts/listing.js';
import { bytes, many, names, number, time } from '../parts/text.js';
import { badge, Card, html, Table } from '../parts/view.js';

export const VM_TONES = {
  running: 'good',
  migrating: 'busy',
  paused: 'waits',
  stopped: 'idle',
  unreachable: 'warn',
  down: 'bad',
  crashing: 'bad',
  expired: 'bad',
  stray: 'bad',
  split: 'bad',
};
const FAULTS = ['stray', 'crashing', 'down'];
export const VM_FAILING = ['split', 'expired', 'unreachable', ...FAULTS];

/** The most urgent fact about a VM, in one word. */
export const stateOfVm = ({ fault, condition }) => fault ?? condition;
export const vmCounts = ({ counts, faults }) => ({ ...counts, ...faults });
const queryOf = (state) => (FAULTS.includes(state) ? { fault: state } : { condition: state, fault: state && 'none' });

export const useVmSummary = () => useAnswer('v1/vm-summary', { watch: 'vms/', ...BUSY });
export const vmLink = ({ id }) => html`<a class="name" href=${link('vm', { id })}>${id}</a>`;
export const vmBadge = (vm) =>
  badge(stateOfVm(vm) === 'unreachable' ? 'host_unreachable' : stateOfVm(vm), VM_TONES[stateOfVm(vm)]);
export const sizeOf = ({ size }) => size && `${many(size.cpus, 'CPU')}, ${bytes(size.memory_mb * 2 ** 20)}`;
export const hostsOf = (vm) => [...new Set([vm.host, ...vm.running_on])].filter(Boolean);

/** Says what is wrong with a failing VM. */
export const trouble = (vm) => ({
  split: `${names(vm.running_on)} report that they run it`,
  expired: `The lease of ${names(hostsOf(vm))} ran out`,
  unreachable: `Its host ${names(vm.unreachable_hosts)} is unreachable`,
  stray: `It may run out of control on ${names(Object.keys(vm.strays ?? {}))}`,
  crashing: `It has crashed ${vm.crashes?.count} times in a row${vm.crashes?.gave_up ? ', and stays stopped' : ''}`,
  down: `It should run, but ${causeOfDown(vm)}`,
})[stateOfVm(vm)];

function causeOfDown({ host, pinned_to: pinned, migration }) {
  if (host) return `is paused on ${host}`;
  const awaited = pinned ?? migration?.to;
  return awaited ? `${awaited} has not started it` : 'no worker has it';
}

/** Describes a former host that is silent. That is normal after a failover. */
export function unconfirmed(vm, host) {
  const since = vm.unconfirmed?.[host];
  return since !== undefined && `${host} has not confirmed the stop (silent${since ? ` since ${time(since)}` : ''})`;
}

const COLUMNS = {
  VM: vmLink,
  State: (vm) => [vmBadge(vm), vm.stale?.length > 0 && badge('stale', 'warn')],
  Host: (vm) => [
    hostsOf(vm).filter((host) => !unconfirmed(vm, host)).map((host, index) => html`
      ${index > 0 && ', '}<a href=${link('vms', { search: host })}>${host}</a>
      ${vm.condition !== 'unreachable' && vm.unreachable_hosts.includes(host) && [' ', badge('unreachable', 'warn')]}`),
    vm.migration && ` → ${vm.migration.to}`,
    Object.keys(vm.unconfirmed ?? {}).map((host) => html`<p class="muted sentence">${unconfirmed(vm, host)}</p>`),
  ],
  Lease: ({ lease }) => lease,
  Size: sizeOf,
  Restarts: ({ restarts }) => restarts,
};

const toneOf = (vm) => ['split', 'stray'].includes(stateOfVm(vm)) && 'bad';

export function Vms({ condition = '', search = '' }) {
  const summary = useVmSummary().data;
  const counts = summary && vmCounts(summary);
  const failing = summary && !condition && !search ? total(counts, VM_FAILING) : 0;
  // A tile for each fault would not fit into one row.
  const tones = Object.entries(VM_TONES).filter(([state]) => !FAULTS.includes(state) || counts?.[state]);
  const part = failing > summary?.failing.length ? `${summary.failing.length} of ` : '';
  return html`${summary && html`<${Tiles} counts=${counts} tones=${Object.fromEntries(tones)} current=${condition}
      linkTo=${(condition) => link('vms', { condition })} />`}
    ${failing > 0 && html`<${Card} title="Failing · ${part}${number(failing)}">
      <${Table} label="Failing VMs" columns=${COLUMNS} rows=${summary.failing} toneOf=${toneOf} />
    <//>`}
    <form onSubmit=${submitTo('vms')}>
      <input type="hidden" name="condition" value=${condition} />
      <label class="wide">VM or host<input name="search" defaultValue=${search} /></label>
      <button>Find</button>
    </form>
    <${Listing} label="VMs" path="v1/vms" query=${{ ...queryOf(condition), search }} watch="vms/" ...${BUSY}
      columns=${COLUMNS} toneOf=${toneOf}
      none=${condition || search ? 'No VM matches.' : 'No VMs. Create one with `folkmoot vm create`.'} />`;
}
