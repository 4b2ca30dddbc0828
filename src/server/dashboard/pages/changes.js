// The documents that differ from an earlier time.

import { titleOf } from '../live.js';
import { submitTo } from '../route.js';
import { fieldChanges } from '../parts/diff.js';
import { Listing } from '../parts/listing.js';
import { badge, coverageNote, documentLink, html } from '../parts/view.js';

/** A comparison with the past is expensive, and some document changes almost all the time. */
export const DIFF_PAUSE_MS = 2_000;

const COLUMNS = {
  Document: (diff) => documentLink(diff.document, titleOf(diff.document)),
  Change: (diff) => badge(diff.change),
  Fields: (diff) => fieldChanges(diff.fields, 3),
};

export function Changes({ from = '-15m', documents = '' }) {
  return html`<form onSubmit=${submitTo('changes')}>
      <label class="wide">Documents<input name="documents" defaultValue=${documents} placeholder="vms/" /></label>
      <label>Since<input name="from" defaultValue=${from} placeholder="-2h" required /></label>
      <button>Show</button>
    </form>
    <${Listing} label="Changes" path="v1/diff" query=${{ from, documents }} columns=${COLUMNS}
      watch=${documents.replace(/^=|\*$/g, '')} pauseMs=${DIFF_PAUSE_MS}
      note=${(page) => coverageNote(page.from)} none="No document has changed." />`;
}
