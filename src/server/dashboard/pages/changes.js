// The latest changes of documents, the newest first.

import { ZONE } from '../api.js';
import { titleOf } from '../live.js';
import { submitTo } from '../route.js';
import { fieldChanges } from '../parts/diff.js';
import { Listing } from '../parts/listing.js';
import { time, writers } from '../parts/text.js';
import { badge, coverageNote, documentLink, html } from '../parts/view.js';

/** Reading the past is expensive, and some document changes almost all the time. */
export const CHANGES_PAUSE_MS = 2_000;

export function Changes({ from = '-24h', documents = '' }) {
  return html`<form onSubmit=${submitTo('changes')}>
      <label class="wide">Documents<input name="documents" defaultValue=${documents} placeholder="vms/" /></label>
      <label>Since<input name="from" defaultValue=${from} placeholder="2h, 14:03" required /></label>
      <button>Show</button>
    </form>
    <${ChangeList} ...${{ from, documents }} />
    <p class="muted">System documents, workers and services appear only if you name their collection.</p>`;
}

export function ChangeList({ from, documents }) {
  const columns = {
    Time: ({ at }) => time(at),
    Author: writers,
    ...(!documents.startsWith('=') && { Document: ({ document }) => documentLink(document, titleOf(document)) }),
    Change: ({ change }) => badge(change),
    Fields: ({ fields }) => fieldChanges(fields, 3),
  };
  return html`<p class="muted">
      Each row shows what changed for readers. After concurrent writes, that can undo edits that its author never saw.
    </p>
    <${Listing} label="Changes" path="v1/changes" query=${{ from, documents, zone: ZONE }} columns=${columns}
    watch=${documents.replace(/^=|\*$/g, '')} pauseMs=${CHANGES_PAUSE_MS}
    note=${(page) => coverageNote(page.coverage)} none="No document has changed." />`;
}
