// The VMs, and the hosts that run them.

import { TIMED_REFRESH_MS } from '../api.js';
import { Listing } from '../parts/listing.js';
import { bytes, many } from '../parts/text.js';
import { badge, documentLink, html } from '../parts/view.js';

const COLUMNS = {
  VM: ({ id }) => documentLink(`vms/${id}`, id),
  Power: (vm) => [badge(vm.power), vm.split && badge('split'), vm.stale?.length > 0 && badge('stale', 'warn')],
  Host: ({ host, migration }) => (migration ? `${migration.from} → ${migration.to}` : host),
  Lease: ({ lease }) => badge(lease),
  Size: ({ size }) => size && `${many(size.cpus, 'CPU')}, ${bytes(size.memory_mb * 2 ** 20)}`,
  Restarts: ({ restarts }) => restarts,
};

export function Vms() {
  return html`<${Listing} label="VMs" path="v1/vms" watch="vms/" everyMs=${TIMED_REFRESH_MS}
    columns=${COLUMNS} none=${'No VMs. Create one with `folkmoot vm create`.'} />`;
}
