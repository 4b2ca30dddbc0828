// The address of a page is `#/page?parameters`. So each view has a link, and the node needs no routes for pages.

import { signal } from './vendor/signals.js';

export const route = signal(parse());
addEventListener('hashchange', () => (route.value = parse()));

/** The addresses that the user has submitted with a form. A foreign page may have chosen any other address. */
export const submitted = signal(new Set());

export const link = (page, parameters = {}) => withQuery(`#/${page}`, parameters);

/** A submit handler that opens a page, with the fields of the form as its parameters. */
export const submitTo = (page) => (event) => {
  event.preventDefault();
  const address = link(page, Object.fromEntries(new FormData(event.target)));
  submitted.value = new Set(submitted.value).add(address);
  location.hash = address;
};

/** Adds the parameters that have a value to a path. */
export function withQuery(path, parameters) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value || value === 0));
  return query.size ? `${path}?${query}` : path;
}

function parse() {
  const [page, query] = location.hash.slice(2).split(/\?(.*)/s);
  return { page: page || 'overview', parameters: Object.fromEntries(new URLSearchParams(query)) };
}
