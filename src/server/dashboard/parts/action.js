// Each write has two steps. The node returns a preview, and then the user confirms it.

import { useEffect, useRef, useState } from '../vendor/hooks.js';
import { editing, mayWrite } from '../live.js';
import { failure, html } from './view.js';

/**
 * `send(isPreview)` makes the request. `show` displays a preview, and `effect` returns the changes that it announces.
 * `onDone` gets the answer of the write.
 */
export function Action({ label, confirm, send, show, effect, onDone }) {
  const [{ preview, error, busy, isRenewed }, setState] = useState({});
  const dialog = useRef();
  useEffect(() => void (preview ? dialog.current?.showModal() : dialog.current?.close()), [preview]);
  async function run(isPreview) {
    setState({ preview, busy: true });
    try {
      // Another client may write while the dialog is open. The user must see that write before replacing it.
      const fresh = await send(true);
      // The user can cancel during the request above.
      if (!isPreview && !dialog.current?.open) return setState({});
      if (isPreview || JSON.stringify(effect(fresh)) !== JSON.stringify(effect(preview))) {
        return setState({ preview: fresh, isRenewed: !isPreview });
      }
      const answer = await send(false);
      setState({});
      onDone(answer);
    } catch (error) {
      setState({ error });
    }
  }
  if (!editing.value) return null;
  return html`<div class="action">
    <button onClick=${() => busy || run(true)}>${label}</button>
    ${failure(error)}
    <dialog ref=${dialog} aria-label="Preview" onClose=${() => setState((old) => ({ ...old, preview: null }))}>
      ${preview && html`<h2>Preview</h2>
        <p class="muted">Nothing is written yet.</p>
        ${isRenewed && html`<p class="note" role="alert">The data has changed. Check this new preview.</p>`}
        ${show(preview)}
        <div class="buttons">
          <button onClick=${() => dialog.current.close()}>Cancel</button>
          <button class="primary" disabled=${busy} onClick=${() => run(false)}>${confirm}</button>
        </div>`}
    </dialog>
  </div>`;
}

/** Pages are read-only until the user chooses Edit, here or at the top. */
export const editHint = (goal) => mayWrite.value && !editing.value && html`<p>
  <button onClick=${() => (editing.value = true)}>Edit to ${goal}</button>
</p>`;
