// Lists the collections, and finds documents in one of them.

import { useAnswer } from '../api.js';
import { scopes } from '../live.js';
import { link, submitTo, submitted } from '../route.js';
import { Listing } from '../parts/listing.js';
import { number, pairs } from '../parts/text.js';
import { badge, code, documentLink, empty, html } from '../parts/view.js';

const COLLECTIONS_MAX = 100;

/** The `collection` and the `prefix` that list a scope of a token. Null if the scope is a single document. */
function listOf(scope) {
  const [collection, id = '*'] = scope.split(/\/(.*)/s);
  return id.endsWith('*') ? { collection, prefix: id.slice(0, -1) } : null;
}

export function Documents(parameters) {
  // A limited token lands on its own documents.
  const own = parameters.collection ? null : scopes.value?.map(listOf).find(Boolean);
  const { collection = '', prefix = '', where = '' } = { ...parameters, ...own };
  // This request visits every document, so the page sends it rarely.
  const cluster = useAnswer(!scopes.value && 'v1/cluster', { everyMs: 30_000 }).data;
  const counts = Object.entries(cluster?.collections ?? {});
  const columns = {
    Id: ({ id, siblings }) => html`${documentLink(`${collection}/${id}`, id)}${' '}
      ${Object.keys(siblings).length > 0 && badge('conflict', 'warn')}`,
    Fields: ({ fields }) => code(pairs(fields)),
  };
  // Do not run the filter of a link. A foreign page could time the filter, and so guess the values of fields.
  const isFromLink = where && !submitted.value.has(link('documents', { collection, prefix, where }));
  const choice = scopes.value ? 'Choose one of your documents.' : 'Choose a collection.';
  const start = cluster?.lacks_data ? 'This node does not have the data of its cluster yet.' : choice;
  const hint = !collection ? start : isFromLink && 'Press Find to run this filter.';
  return html`<div class="tabs">
      ${scopes.value?.map((scope) => scopeTab(scope, { collection, prefix }))}
      ${counts.slice(0, COLLECTIONS_MAX).map(([name, count]) => html`
        <a href=${link('documents', { collection: name })} aria-current=${name === collection}>
          ${name} <span class="muted">${number(count)}</span>
        </a>`)}
    </div>
    <form onSubmit=${submitTo('documents')}>
      <label>Collection<input name="collection" defaultValue=${collection} required /></label>
      <label>Id begins with<input name="prefix" defaultValue=${prefix} /></label>
      <label class="wide">Filter<input name="where" defaultValue=${where} placeholder='host == "ash"' /></label>
      <button>Find</button>
    </form>
    ${hint
      ? empty(hint)
      : html`<${Listing} label="Documents" path="v1/docs/${encodeURIComponent(collection)}" query=${{ prefix, where }}
          watch="${collection}/${prefix}" columns=${columns} none="No document matches." />`}`;
}

function scopeTab(scope, shown) {
  const list = listOf(scope);
  const isShown = list?.collection === shown.collection && shown.prefix.startsWith(list.prefix);
  const address = list ? link('documents', list) : link('document', { name: scope });
  return html`<a href=${address} aria-current=${isShown}>${scope}</a>`;
}
