// The URL fragment holds a view's whole state: #/queues?search=mail&sort=dead.

export function current() {
  const [, view, query] = location.hash.match(/^#?\/?([^?]*)(.*)$/);
  return { view, query: Object.fromEntries(new URLSearchParams(query)) };
}

export function url(view, query = {}) {
  const text = String(new URLSearchParams(Object.entries(query).filter(([, value]) => value)));
  return `#/${view}${text && "?"}${text}`;
}

/** The current URL with some parameters changed. */
export function changed(changes) {
  const { view, query } = current();
  return url(view, { ...query, ...changes });
}

/** Change the URL without an entry in the history, and without an event. */
export const rewrite = (to) => history.replaceState(null, "", to);

export const reload = () => dispatchEvent(new Event("hashchange"));
