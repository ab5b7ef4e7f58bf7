// The API reference, which is rendered from the node's own `openapi.json`.
import { html, render, useLayoutEffect, useState } from './vendor/preact.js';
import { capital } from './format.js';
import { Description } from './openapi.js';
import { Command, Failure, Filter, matches } from './widgets.js';

/** @typedef {import('./openapi.js').Json} Json */
/** @typedef {import('./openapi.js').Field} Field */
/** @typedef {import('./widgets.js').Children} Children */

/** The groups and paths that most readers look for. The description is in alphabetical order. */
const FIRST_TAGS = ['Keys', 'Transactions', 'Cluster', 'Nodes', 'Shards', 'Migrations', 'Plans', 'History'];
const FIRST_PATH = '/v1/kv';

const base = new URL('.', location.href).href.replace(/\/$/, '');

/**
 * Renders the Markdown that descriptions use: code, bold text, lists, headings and paragraphs.
 * @param {string} [text]
 */
function markdown(text = '') {
  const inline = (/** @type {string} */ line) =>
    line.split(/(`[^`]+`|\*\*[^*]+\*\*)/).map((piece, at) => {
      if (at % 2 === 0) return piece;
      return piece[0] === '`'
        ? html`<code>${piece.slice(1, -1)}</code>`
        : html`<b class="strong">${piece.slice(2, -2)}</b>`;
    });
  return text.split(/^```\w*\n?/m).map((part, at) => {
    if (at % 2) return html`<${Command} text=${part.trim()} />`;
    return part.split(/\n\s*\n/).map((untrimmed) => {
      const block = untrimmed.trim();
      if (block.startsWith('#')) return html`<p class="strong">${inline(block.replace(/^#+ */, ''))}</p>`;
      if (!block.startsWith('- ')) return block && html`<p>${inline(block)}</p>`;
      return html`<ul class="bullets">${block
        .split(/^- /m)
        .slice(1)
        .map((item) => html`<li>${inline(item)}</li>`)}</ul>`;
    });
  });
}

/**
 * Renders its content when it is first opened, because schemas are large and can be recursive.
 * @param {{ summary: Children, content: () => Children }} props
 */
function Folded({ summary, content }) {
  const [opened, setOpened] = useState(false);
  return html`<details onToggle=${() => setOpened(true)}><summary>${summary}</summary>${opened && content()}</details>`;
}

/**
 * @param {Description} api
 * @param {Field[]} fields
 * @returns {Children}
 */
function fieldList(api, fields) {
  const rows = fields.map(({ name, type, required, description, schema }) => {
    const nested = api.fields(schema);
    return html`<div>
      <dt><code class="strong">${name}</code> <span class="muted small">${type}${required && ', required'}</span></dt>
      <dd>
        ${markdown(description)}
        ${nested.length > 0 && html`<${Folded} summary="Fields" content=${() => fieldList(api, nested)} />`}
      </dd>
    </div>`;
  });
  return fields.length > 0 && html`<dl class="field-list">${rows}</dl>`;
}

/**
 * The media types of a request or response, and the fields of each.
 * @param {Description} api
 * @param {Json} message
 */
const contents = (api, message) =>
  Object.entries(message.content ?? {}).map(
    ([type, { schema }]) => html`<p class="muted small">${type}</p>${fieldList(api, api.fields(schema))}`,
  );

/**
 * @param {Description} api
 * @param {Json} parameter
 * @returns {Field}
 */
const parameterField = (api, { name, schema, required, description, in: place }) => ({
  name,
  type: `${api.typeName(schema)}${place && place !== 'query' ? ` ${place}` : ''}`,
  required,
  description,
  schema,
});

/** @param {string} method */
const methodLabel = (method) =>
  html`<span class="method ${['GET', 'HEAD'].includes(method) ? 'read' : method === 'DELETE' ? 'bad' : 'write'}">
    ${method}</span>`;

/** @param {{ api: Description, operation: import('./openapi.js').Operation, token: boolean }} props */
function OperationView({ api, operation, token }) {
  const { id, method, path, summary, description } = operation;
  const parameters = operation.parameters.filter(({ name }) => !api.shared.some((shared) => shared.name === name));
  const body = operation.requestBody && api.resolve(operation.requestBody);
  /** @param {[string, Json]} entry */
  function response([code, part]) {
    const message = api.resolve(part);
    const headers = Object.entries(message.headers ?? {}).map(([name, header]) =>
      parameterField(api, { ...api.resolve(header), name, in: 'header' }),
    );
    const fields = () => [fieldList(api, headers), contents(api, message)];
    return html`<div>
      <dt><code class="strong ${code < '400' ? 'good' : ''}">${code}</code></dt>
      <dd>
        ${markdown(message.description)}
        ${(message.content || headers.length > 0) && html`<${Folded} summary="Fields" content=${fields} />`}
      </dd>
    </div>`;
  }
  const responses = Object.entries(operation.responses ?? {});
  const errors = responses.filter(([code]) => code >= '400');
  return html`<article id=${id}>
    <h3><a href="#${id}">${methodLabel(method)} ${path}</a></h3>
    <div class="strong">${markdown(summary)}</div>
    ${markdown(description)}
    <${Command} text=${api.curl(operation, base, token)} label="curl line for ${method} ${path}" />
    ${
      parameters.length > 0 &&
      html`<h4>Parameters</h4>${fieldList(
        api,
        parameters.map((one) => parameterField(api, one)),
      )}`
    }
    ${body && html`<h4>Request body</h4>${markdown(body.description)}${contents(api, body)}`}
    <h4>Responses</h4>
    <dl class="field-list">${responses.filter(([code]) => code < '400').map(response)}</dl>
    ${
      errors.length > 0 &&
      html`<${Folded} summary="Errors: ${errors.map(([code]) => code).join(', ')}"
      content=${() => html`<dl class="field-list">${errors.map(response)}</dl>`} />`
    }
  </article>`;
}

/** @param {{ api: Description }} props */
function Reference({ api }) {
  const [filter, setFilter] = useState('');
  const [token, setToken] = useState(location.protocol === 'https:');
  // The target of the fragment did not exist when the page loaded.
  useLayoutEffect(() => document.getElementById(location.hash.slice(1))?.scrollIntoView(), []);
  /** @type {{ info?: Json, tags?: Json[] }} */
  const { info = {}, tags = [] } = api.document;
  const found = api.operations.filter(({ method, path, summary }) => matches(filter, [`${method} ${path}`, summary]));
  found.sort((a, b) => Number(b.path.startsWith(FIRST_PATH)) - Number(a.path.startsWith(FIRST_PATH)));
  const groups = [...new Set([...FIRST_TAGS, ...tags.map(({ name }) => name), ...found.map(({ tag }) => tag)])]
    .map((name) => ({ name, operations: found.filter(({ tag }) => tag === name) }))
    .filter(({ operations }) => operations.length);
  const shared = api.shared.map((parameter) => parameterField(api, parameter));
  const introduction = html`${markdown(info.description)}
    ${shared.length > 0 && html`<p>Every operation accepts:</p>${fieldList(api, shared)}`}`;
  return html`<main class="reference">
    <nav aria-label="Operations">
      <${Filter} label="Filter operations" value=${filter} set=${setFilter} />
      ${groups.map(
        ({ name, operations }) =>
          html`<p class="strong">${capital(name)}</p>
            <ul>${operations.map(
              ({ id, method, path }) => html`<li><a href="#${id}">${methodLabel(method)} ${path}</a></li>`,
            )}</ul>`,
      )}
    </nav>
    <div class="text">
      <h1>REST API <span class="muted small">${info.version}</span></h1>
      ${!filter && introduction}
      <label class="inline">
        <input type="checkbox" checked=${token} onChange=${() => setToken(!token)} />
        <span>Send the token in <code>$NOMAD_TOKEN</code> with each curl line</span>
      </label>
      ${!groups.length && html`<p class="muted">No operation matches the filter.</p>`}
      ${groups.map(
        ({ name, operations }) =>
          html`<h2>${capital(name)}</h2>
            ${markdown(tags.find((tag) => tag.name === name)?.description)}
            <div class="panel">
              ${operations.map(
                (one) => html`<${OperationView} key=${one.id} api=${api} operation=${one} token=${token} />`,
              )}
            </div>`,
      )}
    </div>
  </main>`;
}

async function page() {
  try {
    const response = await fetch('openapi.json');
    if (!response.ok) throw new Error(`cannot load openapi.json: HTTP status ${response.status}`);
    return html`<${Reference} api=${new Description(await response.json())} />`;
  } catch (error) {
    return html`<main><h1>REST API</h1><${Failure} error=${error} /></main>`;
  }
}

render(await page(), /** @type {HTMLElement} */ (document.getElementById('app')));
