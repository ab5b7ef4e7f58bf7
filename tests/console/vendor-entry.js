// The input of `npm run vendor`: everything that the console imports from its three libraries.
import { h } from 'preact';
import htm from 'htm';

export { render } from 'preact';
export { useEffect, useErrorBoundary, useId, useLayoutEffect, useMemo, useRef, useState } from 'preact/hooks';
export { batch, computed, effect, signal } from '@preact/signals';
export const html = htm.bind(h);
