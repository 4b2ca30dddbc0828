// One VM: what is wrong with it, the hosts that run it, its configuration, and its latest changes.

import { BUSY, useAnswer } from '../api.js';
import { firing } from '../live.js';
import { link } from '../route.js';
import { bytes, names, pairs } from '../parts/text.js';
import { badge, Card, code, html, prose, shown, Table } from '../parts/view.js';
import { ChangeList } from './changes.js';
import { hostLink } from './timeline.js';
import { hostsOf, sizeOf, stateOfVm, trouble, unconfirmed, VM_TONES, vmBadge } from './vms.js';

const ADVICE = {
  split: 'Two copies can damage the disks. End the VM’s process on each host without the lease. Then report that ' +
    'with `folkmoot vm stop`, with the worker and the token of that host.',
  expired: 'The host has not reported a stop. Check that the VM no longer runs there. Then start it with ' +
    '`folkmoot vm run`.',
  unreachable: 'The VM may still run. If its host cannot renew the lease, another worker can take the VM. Run ' +
    '`folkmoot doctor` on the host.',
  stray: 'No other worker gets it meanwhile. End the VM on that host, and report that with `folkmoot vm stop`.',
  crashing: 'Read the output of its supervisor, and remove the cause. Then run `folkmoot vm start`.',
  down: 'Start a supervisor, or read the output of one that runs. To leave the VM off, run `folkmoot vm stop`.',
};

/** An alert has the exact commands. But it needs some seconds to fire, and a limited token sees none. */
function adviceFor(vm) {
  const alert = vm.fault && firing(`vm_${vm.fault}`).find(({ subject }) => subject === vm.id);
  return alert?.advice ?? ADVICE[stateOfVm(vm)];
}

export function Vm({ id = '' }) {
  const name = `vms/${id}`;
  return shown(useAnswer(`v1/vms/${encodeURIComponent(id)}`, { watch: name, ...BUSY }), (vm) => html`
    ${trouble(vm) && html`<div class="verdict ${VM_TONES[stateOfVm(vm)]}">
      <h2>${trouble(vm)}</h2><p>${prose(adviceFor(vm))}</p>
    </div>`}
    ${Object.keys(vm.unconfirmed ?? {}).map((host) => html`<p class="note">
      This VM has moved to ${vm.host}, and ${unconfirmed(vm, host)}. Start that host again, or make sure that it is off
      and report the stop with ${code('folkmoot vm stop')}.
    </p>`)}
    ${vm.stale?.length > 0 && html`<p class="note">This node cannot reach a quorum, so the host may have changed.</p>`}
    <div class="siblings">
      <${Card} title=${[id, ' ', vmBadge(vm)]} more=${[link('document', { name }), 'Document']}>${facts(vm)}<//>
      <${Card} title="Hosts">
        <${Table} label="Hosts" columns=${hostColumns(vm)} rows=${hostsOf(vm)} none="No host runs this VM." />
      <//>
    </div>
    <h2>Changes in the last 7 days</h2>
    <${ChangeList} documents="=${name}" from="-168h" />`);
}

function facts(vm) {
  const all = {
    Power: [vm.power, vm.keep_stopped && prose('. No worker starts it until `folkmoot vm start`')],
    Migration: vm.migration && `${vm.migration.from} → ${vm.migration.to}`,
    Failover: vm.failover !== 'auto' && (vm.failover === 'manual' ? 'manual' : 'manual, until its host confirms auto'),
    'Starts only on': vm.pinned_to,
    Size: sizeOf(vm),
    Disks: Object.entries(vm.disks).map(([disk, mb]) => `${disk} ${bytes(mb * 2 ** 20)}`).join(', '),
    Network: pairs(vm.network) && code(pairs(vm.network)),
    Snapshots: names(vm.snapshots),
    Restarts: `${vm.restarts}`,
    Crashes: vm.crashes && `${vm.crashes.count} in a row. On ${vm.crashes.worker}, it ${vm.crashes.cause}`,
    'Out of control on': names(Object.keys(vm.strays ?? {})),
  };
  return html`<dl>${Object.entries(all).map(([term, value]) => value && html`<dt>${term}</dt><dd>${value}</dd>`)}</dl>`;
}

const hostColumns = (vm) => ({
  Host: (host) => html`${hostLink(host)}${' '}
    ${vm.unreachable_hosts.includes(host) && badge('unreachable', 'warn')}`,
  Reports: (host) => (unconfirmed(vm, host) ? 'nothing' : vm.running_on.includes(host) ? 'running' : 'not running'),
  Lease: (host) => (host === vm.host ? badge(vm.lease) : badge('no_lease', unconfirmed(vm, host) ? 'idle' : 'bad')),
  Supervised: (host) => (vm.supervised_on.includes(host) ? 'yes' : 'no'),
  Token: (host) => vm.running_under[host],
});
