// One gRPC channel to a gateway, and its options.

import { isIP } from "node:net";
import { checkServerIdentity } from "node:tls";
import { deflateRawSync } from "node:zlib";

import * as grpc from "@grpc/grpc-js";

import { type Context, hostOf, isLoopback, usesTls } from "./context.js";

/** grpc-js compresses either all requests of a channel or none. */
export type Encoding = "identity" | "gzip";

export const MESSAGE_MAX_BYTES = 80 * 1024 * 1024;
const COMPRESSED_MIN_BYTES = 64 * 1024;
const SAMPLE_BYTES = 4096;

export class Channel {
  readonly client: grpc.Client;
  readonly createdAt = performance.now();

  constructor(address: string, context: Context, encoding: Encoding) {
    this.client = open(address, context, encoding);
  }

  get ready(): boolean {
    return this.client.getChannel().getConnectivityState(false) === grpc.connectivityState.READY;
  }
}

/** Tests a sample first, because compressing images or encrypted values would only cost time. */
export function isWorthCompressing(request: Buffer): boolean {
  if (request.length < COMPRESSED_MIN_BYTES) return false;
  const middle = request.length >>> 1;
  return deflateRawSync(request.subarray(middle, middle + SAMPLE_BYTES), { level: 1 }).length < 0.9 * SAMPLE_BYTES;
}

function open(address: string, context: Context, encoding: Encoding): grpc.Client {
  const host = hostOf(address) ?? address;
  const options: grpc.ChannelOptions = {
    "grpc.max_receive_message_length": MESSAGE_MAX_BYTES,
    "grpc.max_send_message_length": MESSAGE_MAX_BYTES,
    "grpc-node.flow_control_window": 1024 * 1024,
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.max_reconnect_backoff_ms": 1000,
    // A node can restart with another IP address. The default is 30 s.
    "grpc.dns_min_time_between_resolutions_ms": 1000,
    "grpc.enable_retries": 0,
    "grpc.service_config_disable_resolution": 1,
    "grpc.use_local_subchannel_pool": 1,
    "grpc.default_authority": address,
    "grpc.default_compression_algorithm": grpc.compressionAlgorithms[encoding],
    // A proxy from the environment would carry a plaintext token off the machine.
    "grpc.enable_http_proxy": isLoopback(host) ? 0 : 1,
  };
  if (!usesTls(context)) return new grpc.Client(`dns:${address}`, grpc.credentials.createInsecure(), options);
  // grpc-js sends the host as the TLS server name, where Node.js deprecates IP addresses. The certificate is still
  // verified against the real host.
  if (isIP(host) !== 0) options["grpc.ssl_target_name_override"] = "gateway.invalid";
  const ca = context.gatewayCa === undefined ? null : Buffer.from(context.gatewayCa);
  const credentials = grpc.credentials.createSsl(ca, null, null, {
    checkServerIdentity: (_name, certificate) => checkServerIdentity(host, certificate),
  });
  return new grpc.Client(`dns:${address}`, credentials, options);
}
