// A reverse proxy that serves a node under a path prefix, as the manual's nginx configuration does.
import { once } from 'node:events';
import { createServer, request } from 'node:http';

const PREFIX = '/db/';

export class Proxy {
  /** While this returns true for a request, the node executes it, but the browser gets a 502. */
  losesResponse = /** @type {(request: import('node:http').IncomingMessage) => boolean} */ (() => false);
  url = '';

  /** @param {string} target */
  constructor(target) {
    this.server = createServer((incoming, outgoing) => {
      if (!incoming.url?.startsWith(PREFIX)) return void outgoing.writeHead(404).end();
      const { method, headers } = incoming;
      const forwarded = request(target + incoming.url.slice(PREFIX.length), { method, headers }, (response) => {
        if (this.losesResponse(incoming)) return void response.resume().on('end', () => outgoing.writeHead(502).end());
        response.pipe(outgoing.writeHead(response.statusCode ?? 502, response.headers));
      });
      incoming.pipe(forwarded.on('error', () => outgoing.destroy()));
    });
  }

  async start() {
    await once(this.server.listen(0, '127.0.0.1'), 'listening');
    const { port } = /** @type {import('node:net').AddressInfo} */ (this.server.address());
    this.url = `http://127.0.0.1:${port}${PREFIX}`;
    return this;
  }

  stop() {
    this.server.close();
    this.server.closeAllConnections();
  }
}
