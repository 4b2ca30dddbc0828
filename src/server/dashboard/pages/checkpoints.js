// The backups of the cluster.

import { Listing } from '../parts/listing.js';
import { bytes, number, time } from '../parts/text.js';
import { badge, html } from '../parts/view.js';

const COLUMNS = {
  Time: ({ at }) => time(at),
  Id: ({ id }) => id,
  State: (checkpoint) => {
    if (checkpoint.unreadable) return [badge('unreadable'), ' ', checkpoint.unreadable];
    if (checkpoint.needs_key) return badge('needs_key', 'warn');
    return badge(checkpoint.quorum && !checkpoint.missing.length ? 'complete' : 'incomplete');
  },
  Kind: ({ parent, manual, encrypted }) =>
    `${parent ? 'incremental' : 'full'}${manual ? ', manual' : ''}${encrypted ? ', encrypted' : ''}`,
  Documents: ({ documents }) => number(documents),
  Size: (checkpoint) => bytes(checkpoint.bytes),
};

export function Checkpoints() {
  return html`<${Listing} label="Checkpoints" path="v1/checkpoints" everyMs=${30_000} columns=${COLUMNS}
    none=${'No checkpoints. Create one with `folkmoot checkpoint create`.'} />`;
}
