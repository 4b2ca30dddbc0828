// Tables with pages. The browser holds one page at a time, so the size of a collection does not matter.

import { useAnswer } from '../api.js';
import { useRemembered } from '../place.js';
import { withQuery } from '../route.js';
import { html, prose, shown, Table } from './view.js';

const ROWS_MAX = 50;

/** A list of the API. A new `path` or `query` begins at the first page. See `follow` for `watch` and the times. */
export function Listing(props) {
  return html`<${Pages} key=${withQuery(props.path, props.query ?? {})} ...${props} />`;
}

function Pages({ path, query, cursor = 'after', watch, everyMs, pauseMs, note, none, rowsOf, ...table }) {
  const [cursors, setCursors] = useRemembered(withQuery(path, query ?? {}), []);
  const url = withQuery(path, { ...query, limit: ROWS_MAX, [cursor]: cursors.at(-1) });
  const answer = useAnswer(url, { watch, everyMs, pauseMs });
  const next = answer.data?.next;
  const noneOf = (page) =>
    next != null ? 'Nothing on this page. More may follow.' : typeof none === 'function' ? none(page) : none;
  return html`<div class="card">
    ${shown(answer, (page) => html`
      ${page.stale && html`<p class="note">This node cannot reach a quorum, so this list may be out of date.</p>`}
      ${page.warning && html`<p class="note">${prose(page.warning)}</p>`}
      ${note?.(page)}
      <${Table} ...${table} rows=${rowsOf?.(page) ?? page.items} none=${noneOf(page)} />`)}
    <${Pager} page=${cursors.length} hasNext=${next != null}
      turn=${(step) => setCursors(step > 0 ? [...cursors, next] : cursors.slice(0, -1))} />
  </div>`;
}

/** A list that the browser already has. */
export function PagedTable({ rows, rowsMax = ROWS_MAX, ...table }) {
  const [wanted, setPage] = useRemembered(table.label, 0);
  const last = Math.max(0, Math.ceil(rows.length / rowsMax) - 1);
  const page = Math.min(wanted, last);
  return html`<${Table} ...${table} rows=${rows.slice(page * rowsMax, (page + 1) * rowsMax)} />
    <${Pager} page=${page} hasNext=${page < last} turn=${(step) => setPage(page + step)} />`;
}

function Pager({ page, hasNext, turn }) {
  return (page > 0 || hasNext) && html`<div class="pager">
    <button disabled=${page === 0} onClick=${() => turn(-1)}>Previous</button>
    <span>Page ${page + 1}</span>
    <button disabled=${!hasNext} onClick=${() => turn(1)}>Next</button>
  </div>`;
}
