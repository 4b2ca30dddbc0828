// The address of a page is `#/page?parameters`. So each view has a link, and the node needs no routes for pages.

import { signal } from './vendor/signals.js';

export const route = signal(parse());
/** True while the address is that of the link which opened the dashboard. A foreign page may have chosen it. */
export const isFromLink = signal(performance.getEntriesByType('navigation')[0]?.type !== 'reload');
addEventListener('hashchange', follow);

export const link = (page, parameters = {}) => withQuery(`#/${page}`, parameters);

/** A submit handler that opens a page, with the fields of the form as its parameters. */
export const submitTo = (page) => (event) => {
  event.preventDefault();
  location.hash = link(page, Object.fromEntries(new FormData(event.target)));
  // If the address stays the same, there is no `hashchange`.
  follow();
};

/** Adds the parameters that have a value to a path. */
export function withQuery(path, parameters) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value || value === 0));
  return query.size ? `${path}?${query}` : path;
}

function follow() {
  route.value = parse();
  isFromLink.value = false;
}

function parse() {
  const [page, query] = location.hash.slice(2).split('?');
  return { page: page || 'overview', parameters: Object.fromEntries(new URLSearchParams(query)) };
}
