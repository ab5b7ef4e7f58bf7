// Reads an OpenAPI 3.1 description: its operations, the fields of its schemas, and a curl line for each operation.
import { quote } from './bytes.js';

/** @typedef {Record<string, any>} Json A part of the description. */
/** @typedef {Json & { id: string, method: string, path: string, tag: string, parameters: Json[] }} Operation */
/** @typedef {{ name: string, type: string, required: boolean, description: string, schema: Json }} Field */

const METHODS = ['get', 'head', 'post', 'put', 'patch', 'delete'];
/** Schemas can refer to themselves. */
const DEPTH_MAX = 6;
/** The ID in an example's path, by the collection that precedes it. */
const IDS = { nodes: 'n1', shards: 's1', migrations: 'm1', plans: 'p1', config: 'retention_ms' };

export class Description {
  /** @param {Json} document */
  constructor(document) {
    this.document = document;
    /** @type {Operation[]} */
    this.operations = Object.entries(document.paths ?? {}).flatMap(([path, item]) =>
      METHODS.filter((method) => item[method]).map((method) => ({
        ...item[method],
        id: `${method}${path}`.replace(/\W+/g, '-').replace(/-$/, ''),
        method: method.toUpperCase(),
        path,
        tag: item[method].tags?.[0] ?? 'Other',
        parameters: [...(item.parameters ?? []), ...(item[method].parameters ?? [])].map((one) => this.resolve(one)),
      })),
    );
    /** The parameters that every operation accepts. */
    this.shared = (this.operations[0]?.parameters ?? []).filter(({ name }) =>
      this.operations.every(({ parameters }) => parameters.some((parameter) => parameter.name === name)),
    );
  }

  /**
   * Follows references, and unwraps a choice between one schema and null.
   * @param {Json} [part]
   * @returns {Json}
   */
  resolve(part = {}) {
    const { $ref, ...rest } = part;
    if ($ref) {
      const names = /** @type {string} */ ($ref).split('/').slice(1);
      const target = names.reduce((parent, name) => parent?.[name], this.document);
      return { title: names.at(-1), ...this.resolve(target), ...rest };
    }
    const choices = (part.oneOf ?? part.anyOf)?.filter((/** @type {Json} */ one) => one.type !== 'null');
    return choices?.length === 1 ? { ...part, oneOf: undefined, anyOf: undefined, ...this.resolve(choices[0]) } : part;
  }

  /**
   * @param {Json} [part]
   * @returns {string}
   */
  typeName(part, depth = 0) {
    const schema = this.resolve(part);
    const types = [schema.type ?? []].flat().filter((type) => type !== 'null');
    const choices = schema.oneOf ?? schema.anyOf;
    if (schema.enum) return schema.enum.filter((/** @type {unknown} */ value) => value !== null).join(' | ');
    if (depth >= DEPTH_MAX) return 'any';
    if (types[0] === 'array') return `array of ${this.typeName(schema.items, depth + 1)}`;
    if (types.length || !choices) return types.join(' | ') || (schema.allOf ? 'object' : 'any');
    return [...new Set(choices.map((/** @type {Json} */ one) => this.typeName(one, depth + 1)))].join(' | ');
  }

  /**
   * The fields of an object, or of the objects in an array.
   * @param {Json} [part]
   * @returns {Field[]}
   */
  fields(part, depth = 0) {
    const schema = this.resolve(part);
    if (depth >= DEPTH_MAX) return [];
    if (schema.items) return this.fields(schema.items, depth + 1);
    /** @type {(parts?: Json[]) => Field[]} */
    const nested = (parts = []) => parts.flatMap((one) => this.fields(one, depth + 1));
    const own = Object.entries(schema.properties ?? {}).map(([name, field]) => ({
      name,
      type: this.typeName(field),
      required: schema.required?.includes(name) ?? false,
      description: this.resolve(field).description ?? '',
      schema: field,
    }));
    const alternatives = nested(schema.oneOf ?? schema.anyOf).map((field) => ({ ...field, required: false }));
    const all = [...own, ...nested(schema.allOf), ...alternatives];
    return all.filter((field, at) => all.findIndex(({ name }) => name === field.name) === at);
  }

  /**
   * The example of a parameter, a body or a schema, if the description has one.
   * @param {Json} part
   * @returns {unknown}
   */
  example(part) {
    const { example, examples, schema } = this.resolve(part);
    const first = Array.isArray(examples) ? examples[0] : Object.values(examples ?? {})[0]?.value;
    return example ?? first ?? (schema && this.example(schema));
  }

  /**
   * The example of a schema, or else the smallest value that it allows, with names in capitals as placeholders.
   * @param {Json} part
   * @param {string} name
   * @returns {unknown}
   */
  sample(part, name, depth = 0) {
    const schema = this.resolve(part);
    const given = this.example(schema) ?? schema.enum?.[0] ?? schema.default;
    const type = this.typeName(schema);
    if (given != null) return given;
    if (type === 'integer' || type === 'number') return Math.max(1, schema.minimum ?? 1);
    if (type === 'boolean') return true;
    if (type.startsWith('array')) return [];
    if (type !== 'object' || depth >= DEPTH_MAX) return name.toUpperCase();
    // A pasted line should not change a cluster by accident, so it asks for a dry run where that is possible.
    const wanted = this.fields(schema).filter(
      (field) => field.required || field.name === 'dry_run' || this.example(field.schema) != null,
    );
    const single = wanted.filter((field) => !field.name.endsWith('_b64'));
    return Object.fromEntries(single.map((field) => [field.name, this.sample(field.schema, field.name, depth + 1)]));
  }

  /**
   * @param {Operation} operation
   * @param {string} base The URL of the gateway, without a trailing slash.
   * @param {boolean} token Whether to send the token in `$NOMAD_TOKEN`.
   */
  curl({ method, path, parameters, requestBody, responses }, base, token) {
    /** @param {Json} parameter */
    const value = (parameter) =>
      String(this.example(parameter) ?? this.sample(parameter.schema, parameter.name)) || parameter.name.toUpperCase();
    const filled = path.replace(/\{(\w+)\}/g, (_, name, at) => {
      const collection = /** @type {keyof typeof IDS} */ (path.slice(0, at).split('/').at(-2));
      const example = this.example(parameters.find((parameter) => parameter.name === name) ?? {});
      return String(example ?? IDS[collection] ?? name.toUpperCase());
    });
    // `key` and `channel` are optional only because other parameters, such as `key_b64`, can replace them.
    const needed = (/** @type {Json} */ { name, required }) =>
      required || name === 'dry_run' || name === 'channel' || (name === 'key' && path.endsWith('/kv'));
    const query = parameters
      .filter(
        (one) =>
          one.in === 'query' && (needed(one) || (['key', 'prefix', 'shard'].includes(one.name) && this.example(one))),
      )
      .map((one) => `${one.name}=${encodeURIComponent(value(one)).replaceAll('%2F', '/')}`);
    const words = ['curl'];
    if (responses?.[200]?.content?.['text/event-stream']) words.push('-N');
    if (method !== 'GET') words.push(method === 'HEAD' ? '-I' : `-X ${method}`);
    words.push(quote(base + filled + (query.length ? `?${query.join('&')}` : '')));
    if (token) words.push('-H "Authorization: Bearer $NOMAD_TOKEN"');
    const [type, body] = Object.entries(this.resolve(requestBody).content ?? {})[0] ?? [];
    if (type === 'application/json') {
      const json = JSON.stringify(this.example(body) ?? this.sample(body.schema, 'value'));
      words.push(`-H 'Content-Type: application/json' -d ${quote(json)}`);
    } else if (type) {
      const example = this.example(body) ?? 'VALUE';
      words.push(`--data-binary ${quote(typeof example === 'string' ? example : JSON.stringify(example))}`);
    }
    return words.join(' ');
  }
}
