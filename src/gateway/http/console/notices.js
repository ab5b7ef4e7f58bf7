// Notices about finished actions. A reversible action offers Undo with a countdown, instead of asking beforehand.
import { html, signal, useEffect, useRef, useState } from './vendor/preact.js';
import { announce } from './announce.js';
import { duration } from './format.js';
import { revision } from './resource.js';
import { Failure, prose, symbol } from './widgets.js';

/**
 * @typedef {object} Outcome
 * @property {string} text
 * @property {string} [warnings]
 * @property {() => Promise<Outcome>} [undo]
 * @property {number} [lifeMs]
 */
/** @typedef {Outcome & { id: number, lifeMs: number, error?: Error }} Notice */

const NOTICES_MAX = 3;
const PLAIN_MS = 6000;
const UNDO_MS = 30_000;
const TICK_MS = 1000;

const notices = signal(/** @type {Notice[]} */ ([]));
let lastId = 0;

/** @param {Outcome & { error?: Error }} outcome */
export function notify(outcome) {
  const lifeMs = outcome.lifeMs ?? (outcome.error ? Infinity : outcome.undo || outcome.warnings ? UNDO_MS : PLAIN_MS);
  notices.value = [...notices.value, { ...outcome, lifeMs, id: ++lastId }].slice(-NOTICES_MAX);
  const sentences = [outcome.text, outcome.warnings, outcome.undo && 'You can undo this.'];
  if (!outcome.error) announce(sentences.filter(Boolean).join(' '));
}

/**
 * Runs an action without a dialog, and reports its outcome.
 * @param {() => Promise<Outcome>} action
 */
export async function perform(action) {
  notify(await action().catch((error) => ({ text: '', error })));
  revision.value++;
}

export const clearNotices = () => (notices.value = []);

/** @param {{ notice: Notice }} props */
function NoticeView({ notice }) {
  const { text, warnings, undo, error, lifeMs } = notice;
  const [leftMs, setLeft] = useState(lifeMs);
  const element = useRef(/** @type {HTMLElement | null} */ (null));
  const dismiss = () => (notices.value = notices.value.filter((other) => other !== notice));
  useEffect(() => {
    let left = lifeMs;
    const timer = setInterval(() => {
      // The countdown waits for a user who is about to act on the notice (WCAG 2.2.1).
      if (element.current?.matches(':hover, :focus-within')) return;
      setLeft((left -= TICK_MS));
      if (left <= 0) dismiss();
    }, TICK_MS);
    return () => clearInterval(timer);
  }, []);
  const revert = () => {
    dismiss();
    if (undo) perform(undo);
  };
  const warning = warnings && html`<br />${symbol('warn')}${prose(warnings)}`;
  return html`<div class="notice" ref=${element}>
    ${error ? html`<${Failure} error=${error} />` : html`<p>${prose(text)}${warning}</p>`}
    ${
      undo &&
      html`<button type="button" class="primary" data-undo onClick=${revert}>
      Undo ${countdown(leftMs)}</button>`
    }
    <button type="button" class="quiet" onClick=${dismiss}>Dismiss</button>
  </div>`;
}

/** @param {number} ms */
export const countdown = (ms) => html`<span class="countdown">${duration(ms)}</span>`;

export const Notices = () =>
  html`<section class="notices" aria-label="Notices">
    ${notices.value.map((notice) => html`<${NoticeView} key=${notice.id} notice=${notice} />`)}
  </section>`;
