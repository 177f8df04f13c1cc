/** A gateway, server and helper in one, on a loopback port. It signs and unmasks with `node:crypto`, apart from the SDK's code. */

import { createCipheriv, createHash, generateKeyPairSync, type KeyObject, sign } from "node:crypto";
import { once } from "node:events";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { buffer } from "node:stream/consumers";

import { Aes128Gcm, CipherSuite, DhkemX25519HkdfSha256, HkdfSha256 } from "@hpke/core";

import { INFERENCE_GRAPH, INTERFACE, TRAINING_GRAPH } from "./linear-model.js";

const SUMMANDS = 100;
const suite = new CipherSuite({ kem: new DhkemX25519HkdfSha256(), kdf: new HkdfSha256(), aead: new Aes128Gcm() });
const reportKeys = await suite.kem.generateKeyPair();
const reportKey = Buffer.from(await suite.kem.serializePublicKey(reportKeys.publicKey));
const signers = { server: generateKeyPairSync("ed25519"), helper: generateKeyPairSync("ed25519") };

export interface SeenRequest {
  kind: "check-in" | "model" | "blobs" | "reports" | "rounds" | "declines";
  path: string;
  headers: IncomingMessage["headers"];
  body: Buffer;
}

export interface SignedEnvelope {
  run: string;
  payload: string;
  signatures: Record<string, string>;
}

export interface TaskChanges {
  run?: string;
  privacy?: object;
  work?: object;
  [field: string]: unknown;
}

type Answer = (response: ServerResponse) => void;

export function answerJson(status: number, body: object, headers: Record<string, string> = {}): Answer {
  return (response) =>
    response.writeHead(status, { "Content-Type": "application/json", ...headers }).end(JSON.stringify(body));
}

export function answerError(status: number, code: string, headers?: Record<string, string>): Answer {
  return answerJson(status, { code, message: "as the test demands" }, headers);
}

export const hangUp: Answer = (response) => response.destroy();

export class MockGateway {
  readonly requests: SeenRequest[] = [];
  readonly blobs = new Map<string, Uint8Array>();
  /** Answers that replace the next regular ones of their kind. */
  readonly scripted: Record<SeenRequest["kind"], Answer[]> = {
    "check-in": [],
    model: [],
    blobs: [],
    reports: [],
    rounds: [],
    declines: [],
  };

  task: SignedEnvelope | null = null;
  model: SignedEnvelope | null = null;

  private readonly server = createServer((request, response) => void this.handle(request, response));

  static async start(): Promise<MockGateway> {
    const gateway = new MockGateway();
    await once(gateway.server.listen(0, "127.0.0.1"), "listening");
    return gateway;
  }

  /** The options with which a device reaches and trusts this gateway. */
  get options() {
    return {
      gateway: `http://127.0.0.1:${(this.server.address() as AddressInfo).port}`,
      population: "testers",
      federationKey: exportKey(signers.server.publicKey),
      helperKey: exportKey(signers.helper.publicKey),
    };
  }

  stop(): void {
    this.server.close();
    this.server.closeAllConnections();
  }

  seen(kind: SeenRequest["kind"]): SeenRequest[] {
    return this.requests.filter((request) => request.kind === kind);
  }

  /** Open a round in which devices take one step of SGD at the rate 0.1, and report their loss. */
  offerTask({ run = "run-1", privacy, work, ...fields }: TaskChanges = {}): SignedEnvelope {
    const task = {
      version: 1,
      population: "testers",
      round: 1,
      seconds: 60,
      privacy: {
        epsilon: 4,
        delta: 1e-6,
        min_separation: 3,
        max_participations: 2,
        min_reports: 100,
        has_independent_helper: true,
        ...privacy,
      },
      summands: SUMMANDS,
      report_key: reportKey.toString("base64"),
      work: {
        model: this.describeModel(0, [0, 0]),
        clip_norm: 1,
        statistics: [{ kind: "mean", name: "loss", low: 0, high: 10, source: "model" }],
        statistics_share: 0.36,
        ...work,
      },
      ...fields,
    };
    this.task = seal(run, "fleet/task/1", task, ["server", "helper"]);
    return this.task;
  }

  publishModel(round: number, parameters: number[], run = "run-1", fields: object = {}): SignedEnvelope {
    this.model = seal(run, "fleet/model/1", { ...this.describeModel(round, parameters), ...fields }, ["server"]);
    return this.model;
  }

  describeModel(round: number, parameters: number[], trainingGraph = TRAINING_GRAPH) {
    return {
      population: "testers",
      round,
      parameters: this.addBlob(new Uint8Array(Float32Array.from(parameters).buffer)),
      graphs: { training: this.addBlob(trainingGraph), inference: this.addBlob(INFERENCE_GRAPH), interface: INTERFACE },
      training: { optimizer: "sgd", learning_rates: [0.1] },
    };
  }

  /** Return the vector in an upload, rounded to four decimals. */
  async unmask({ path, body }: SeenRequest): Promise<number[]> {
    const [, , , digest, , id] = path.split("/");
    const info = Buffer.concat([Buffer.from("hansa device report v1\0"), Buffer.from(digest + id, "hex")]);
    const seed = await suite.open({ recipientKey: reportKeys, enc: body.subarray(0, 32), info }, body.subarray(32, 80));

    const masked = body.subarray(80);
    const mask = createCipheriv("aes-256-ctr", Buffer.from(seed), Buffer.alloc(16)).update(Buffer.alloc(masked.length));
    return Array.from({ length: masked.length / 4 }, (_, index) => {
      const code = (masked.readUInt32LE(4 * index) - mask.readUInt32LE(4 * index)) | 0;
      return Math.round((1e4 * code * SUMMANDS) / 2 ** 31) / 1e4 + 0; // adding 0 turns -0 into 0
    });
  }

  private addBlob(content: Uint8Array) {
    const sha256 = hash(content).toString("hex");
    this.blobs.set(sha256, content);
    return { sha256, size: content.length };
  }

  private async handle(request: IncomingMessage, response: ServerResponse): Promise<void> {
    response.setHeader("Access-Control-Allow-Origin", "*");
    if (request.method === "OPTIONS") {
      response
        .writeHead(204, {
          "Access-Control-Allow-Headers": "authorization, content-type",
          "Access-Control-Allow-Methods": "PUT",
        })
        .end();
      return;
    }

    const path = request.url ?? "";
    const kind = /check-in|model|blobs|reports|rounds|declines/.exec(path)?.[0] as SeenRequest["kind"];
    const seen = { kind, path, headers: request.headers, body: await buffer(request) };
    this.requests.push(seen);

    const answer = this.scripted[kind].shift() ?? this.chooseAnswer(seen);
    answer(response);
  }

  private chooseAnswer({ kind, path, headers }: SeenRequest): Answer {
    switch (kind) {
      case "check-in": {
        const content =
          this.task === null ? { status: "wait", reason: "no_round" } : { status: "task", task: this.task };
        return answerJson(200, { ...content, retry_after: 0.01 });
      }
      case "model":
        return this.model === null ? answerError(404, "no_model") : answerJson(200, this.model);
      case "rounds":
      case "declines":
        return (response) => response.writeHead(204).end();
      case "reports":
        return answerJson(200, { status: "accepted" });
      case "blobs": {
        const start = Number(/\d+/.exec(headers.range ?? "0")?.[0]);
        return (response) =>
          response.writeHead(start > 0 ? 206 : 200).end(this.blobs.get(path.slice(-64))?.subarray(start));
      }
    }
  }
}

function seal(run: string, label: string, document: object, parties: (keyof typeof signers)[]): SignedEnvelope {
  const payload = Buffer.from(JSON.stringify(document));

  const signatures: Record<string, string> = {};
  for (const party of parties) {
    const fields = [run, party, label].map((text) => Buffer.from(`\0\0\0${String.fromCharCode(text.length)}${text}`));
    const message = Buffer.concat([Buffer.from("hansa statement v1\0"), ...fields, hash(payload)]);
    signatures[party] = sign(null, message, signers[party].privateKey).toString("base64");
  }
  return { run, payload: payload.toString("base64"), signatures };
}

function exportKey(key: KeyObject): string {
  return key.export({ type: "spki", format: "der" }).subarray(-32).toString("hex");
}

function hash(content: Uint8Array): Buffer {
  return createHash("sha256").update(content).digest();
}
