// Notices about finished actions. A reversible action offers Undo with a countdown, instead of asking beforehand.
import { html, signal, useEffect, useRef, useState } from './vendor/preact.js';
import { announce } from './announce.js';
import { loginExpired, send, TRANSFER_MS, warningsOf } from './api.js';
import { fromBase64 } from './bytes.js';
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

/** A notice that offers an undo does not count, because dropping it could lose the only copy of a value. */
const NOTICES_MAX = 3;
const PLAIN_MS = 6000;
const UNDO_MS = 30_000;
const TICK_MS = 1000;

const notices = signal(/** @type {Notice[]} */ ([]));
let lastId = 0;

/** @param {Outcome & { error?: Error }} outcome */
export function notify(outcome) {
  const lifeMs = outcome.lifeMs ?? (outcome.error ? Infinity : outcome.undo || outcome.warnings ? UNDO_MS : PLAIN_MS);
  // A failure that repeats itself leaves one notice.
  const isRepeated = (/** @type {Notice} */ old) => old.lifeMs === Infinity && !old.error && old.text === outcome.text;
  const all = [...notices.value.filter((old) => !isRepeated(old)), { ...outcome, lifeMs, id: ++lastId }];
  const surplus = all.filter(({ undo }) => !undo).slice(0, -NOTICES_MAX);
  notices.value = all.filter((notice) => !surplus.includes(notice));
  const sentences = [outcome.text, outcome.warnings, outcome.undo && 'You can undo this.'];
  if (!outcome.error) announce(sentences.filter(Boolean).join(' '));
}

/** @type {{ button?: Element | null, isRepeat?: boolean }} */
let lastClick = {};
addEventListener(
  'click',
  ({ target, detail }) =>
    (lastClick = { button: /** @type {Element} */ (target).closest('button'), isRepeat: detail > 1 }),
  { capture: true },
);
const busyButtons = new Set();

/**
 * Runs the action of the button that was just pressed, unless it is still running. The second click of a double click
 * is ignored too, because another button may have moved under the pointer.
 * @param {() => Promise<unknown>} action
 */
export async function once(action) {
  const { button, isRepeat } = lastClick;
  if (isRepeat || busyButtons.has(button)) return;
  busyButtons.add(button);
  await action().finally(() => busyButtons.delete(button));
  revision.value++;
}

/**
 * Runs an action without a dialog, and reports its outcome.
 * @param {() => Promise<Outcome>} action
 */
export const perform = (action) => once(() => action().then(notify, (error) => notify({ text: '', error })));

/**
 * The undo that sends the request which the server has returned for a change, if it has returned one.
 * @param {{ method: string, path: string, if_match?: string, json?: object, body_b64?: string } | null} request
 * @param {string} text The notice after the undo.
 * @returns {Outcome['undo']}
 */
export function undoBy(request, text) {
  if (!request) return undefined;
  return async () => {
    const response = await send(request.method, request.path.replace('/v1/', ''), {
      headers: request.if_match ? { 'If-Match': request.if_match } : {},
      json: request.json ?? undefined,
      body: fromBase64(request.body_b64 ?? ''),
      timeoutMs: TRANSFER_MS,
    });
    const pending = response.status === 202 && 'The undo is accepted, but not committed yet.';
    return { text: pending || text, warnings: warningsOf(response) };
  };
}

export const clearNotices = () => (notices.value = []);

/** @param {{ notice: Notice }} props */
function NoticeView({ notice }) {
  const { text, warnings, undo, error, lifeMs } = notice;
  const [leftMs, setLeft] = useState(lifeMs);
  const [failure, setFailure] = useState(/** @type {Error | null} */ (null));
  const element = useRef(/** @type {HTMLElement | null} */ (null));
  // Once the user has asked for the undo, the notice stays until that has succeeded.
  const isWanted = useRef(false);
  const dismiss = () => (notices.value = notices.value.filter((other) => other !== notice));
  useEffect(() => {
    let left = lifeMs;
    element.current?.scrollIntoView({ block: 'nearest' });
    const timer = setInterval(() => {
      // The countdown waits for a user who is about to act on the notice (WCAG 2.2.1), or who must log in first.
      if (element.current?.matches(':hover, :focus-within') || isWanted.current || loginExpired.peek()) return;
      setLeft((left -= TICK_MS));
      if (left <= 0) dismiss();
    }, TICK_MS);
    return () => clearInterval(timer);
  }, []);
  async function revert() {
    isWanted.current = true;
    setFailure(null);
    await undo?.().then((outcome) => (dismiss(), notify(outcome)), setFailure);
  }
  const warning = warnings && html`<br />${symbol('warn')}${prose(warnings)}`;
  return html`<div class="notice" ref=${element}>
    ${error ? html`<${Failure} error=${error} />` : html`<p>${prose(text)}${warning}</p>`}
    ${
      undo &&
      html`<button type="button" class="primary" data-undo onClick=${() => once(revert)}>
      Undo ${leftMs < Infinity && !failure && countdown(leftMs)}</button>`
    }
    <button type="button" class="quiet" onClick=${dismiss}>Dismiss</button>
    ${failure && html`<${Failure} error=${failure} />`}
  </div>`;
}

/** @param {number} ms */
export const countdown = (ms) => html`<span class="countdown">${duration(ms)}</span>`;

export const Notices = () =>
  html`<section class="notices" aria-label="Notices">
    ${notices.value.map((notice) => html`<${NoticeView} key=${notice.id} notice=${notice} />`)}
  </section>`;
