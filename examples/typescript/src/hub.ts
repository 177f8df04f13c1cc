/** Connections to the hub: mutual TLS 1.3, and gRPC whose messages are frames; specs/wire-protocol.md, "Transport". */

import { createSecureContext } from "node:tls";
import { ChannelCredentials, Client, type ClientDuplexStream, type StatusObject, status } from "@grpc/grpc-js";
import { HansaError } from "./errors.js";
import { decode, encode } from "./frame.js";
import type { Credentials } from "./identity.js";

const HUB = "hub.hansa.invalid";
const LARGEST = 4_194_304;
const asIs = (packet: Buffer) => packet;

function connect(address: string, { authority, certificate, key }: Credentials): Client {
  const context = createSecureContext({ ca: authority, cert: certificate, key, minVersion: "TLSv1.3" });
  return new Client(address, ChannelCredentials.createFromSecureContext(context), {
    "grpc.ssl_target_name_override": HUB,
    "grpc.default_authority": HUB,
    "grpc.max_receive_message_length": LARGEST,
    "grpc.keepalive_time_ms": 30_000,
    "grpc.keepalive_timeout_ms": 15_000,
    "grpc.keepalive_permit_without_calls": 1,
  });
}

/** Send an enrolment request, authenticated by the invitation, and return the certificate. */
export function enrol(address: string, own: Credentials, request: Uint8Array): Promise<string> {
  const client = connect(address, own);
  const packet = encode("hansa.api.enrol/1", { request });
  return new Promise<string>((resolve, reject) => {
    client.makeUnaryRequest("/hansa.Hub/Call", asIs, asIs, packet, (error, answer) => {
      if (error || !answer) return reject(errorOf(error));
      const { tag, fields } = decode(answer, ["hansa.api.certified/1", "hansa.api.problem/2"]);
      if (tag === "hansa.api.problem/2") return reject(new HansaError(fields.kind, fields.what));
      return resolve(Buffer.from(fields.certificate).toString());
    });
  }).finally(() => client.close());
}

/** Open the long-lived stream, which ends with its connection. */
export function openLink(address: string, own: Credentials): ClientDuplexStream<Buffer, Buffer> {
  const client = connect(address, own);
  const stream = client.makeBidiStreamRequest("/hansa.Hub/Link", asIs, asIs);
  return stream.on("status", () => client.close());
}

/** Convert a call's final gRPC status into the error that the hub reported. */
export function errorOf(end: Pick<StatusObject, "code" | "details"> | null): HansaError {
  if (end?.code === status.ABORTED) return HansaError.parse(end.details);
  return new HansaError("LinkError", end?.details || "the hub ended the call");
}
