/** The client of a gateway's HTTP API. */

import type { GenericSchema } from "valibot";

import { computeBackoff, type RetrySettings, sleep } from "./backoff.js";
import { type Bytes, concatenate, toHex } from "./bytes.js";
import { sha256 } from "./cryptography.js";
import { describeError, GatewayError, HansaError } from "./errors.js";
import { type AppInterface, summarizeInterface } from "./interface.js";
import {
  type BlobReference,
  type CheckIn,
  checkInSchema,
  errorSchema,
  parseDocument,
  PROTOCOL,
  type Receipt,
  receiptSchema,
} from "./protocol/documents.js";
import type { Report } from "./protocol/report.js";

export const SDK_NAME = "typescript/0.9.0";

const MAX_DOCUMENT_BYTES = 4_000_000;
const MAX_BACKOFF_SECONDS = 60;

// A request may take this long, plus the time for its bytes on a very slow connection.
const TIMEOUT_SECONDS = 30;
const SLOW_BYTES_PER_SECOND = 10_000;

/** One of several gateways may not yet have what another has announced. */
const LAGGING_REASONS = ["unknown_task", "unknown_blob"];

interface Request {
  method: "GET" | "POST" | "PUT";
  path: string;
  headers?: Record<string, string>;
  body?: string | Bytes;
  /** The largest answer that is read. */
  maxBytes?: number;
  /** The start of the answer, from an earlier attempt. What arrives is appended, even if the connection then breaks. */
  received?: Uint8Array[];
}

export class Gateway {
  private readonly populationPath: string;

  constructor(
    private readonly url: string,
    population: string,
    private readonly getToken: () => string | Promise<string>,
    private readonly retry: RetrySettings,
    private readonly declared: AppInterface = {},
  ) {
    this.populationPath = `populations/${encodeURIComponent(population)}`;
  }

  /** Ask for a task. A failed check-in is not repeated here, because the caller's schedule decides when to return. */
  async checkIn(eligibleFrom: Record<string, number>, signal: AbortSignal): Promise<CheckIn> {
    const request: Request = {
      method: "POST",
      path: `${this.populationPath}/check-in`,
      headers: { ...(await this.authorize()), "Content-Type": "application/json" },
      body: JSON.stringify({
        sdk: SDK_NAME,
        protocol: PROTOCOL,
        interface: await summarizeInterface(this.declared),
        eligible_from: eligibleFrom,
      }),
    };
    return parseAnswer(checkInSchema, await this.send(request, signal));
  }

  /** Return the JSON of the envelope of the newest release that fits the app, or null if there is none. */
  async fetchModel(signal: AbortSignal): Promise<Bytes | null> {
    const parts = Object.entries({ protocol: PROTOCOL, ...(await summarizeInterface(this.declared)) });
    const query = parts.map(([key, value]) => `${key}=${value}`).join("&");
    try {
      return await this.send(
        { method: "GET", path: `${this.populationPath}/model?${query}`, headers: await this.authorize() },
        signal,
      );
    } catch (error) {
      if (error instanceof GatewayError && error.reason === "no_model") {
        return null;
      }
      throw error;
    }
  }

  /** Download and verify a blob. An interrupted download resumes where it stopped. */
  async download(blob: BlobReference, signal: AbortSignal): Promise<Bytes> {
    const received: Uint8Array[] = [];
    const request: Request = { method: "GET", path: `blobs/${blob.sha256}`, maxBytes: blob.size, received };

    const content = await this.repeat(signal, async () => {
      const start = countBytes(received);
      if (start === blob.size) {
        return concatenate(received);
      }
      return this.send({ ...request, headers: start > 0 ? { Range: `bytes=${start}-` } : {} }, signal);
    });

    if (!(await matchesBlob(content, blob))) {
      throw new HansaError(
        "bad_blob",
        `the download of ${blob.sha256} lacks the signed size or digest; check the gateway and any cache before it`,
      );
    }
    return content;
  }

  /** Upload a report. Every attempt sends the same bytes, so the report counts at most once. */
  async upload(taskDigest: Bytes, report: Pick<Report, "id" | "body">, signal: AbortSignal): Promise<Receipt> {
    const path = `tasks/${toHex(taskDigest)}/reports/${toHex(report.id)}`;

    const answer = await this.repeat(signal, async () => {
      // A token may expire during training or backoff, so each attempt asks for one.
      const headers = { ...(await this.authorize()), "Content-Type": "application/octet-stream" };
      return this.send({ method: "PUT", path, headers, body: report.body }, signal);
    });
    return parseAnswer(receiptSchema, answer).status;
  }

  /** Return whether the gateway says that a task's round is over. One that does not answer says no such thing. */
  async hasRoundClosed(taskDigest: Bytes, signal: AbortSignal): Promise<boolean> {
    try {
      await this.send({ method: "GET", path: `rounds/${toHex(taskDigest)}` }, signal);
      return false;
    } catch (error) {
      signal.throwIfAborted();
      return error instanceof GatewayError && error.reason === "late";
    }
  }

  /** Tell the gateway why the device drops a task. That is only counted, so a failure is ignored. */
  async decline(code: string, signal: AbortSignal): Promise<void> {
    try {
      const path = `${this.populationPath}/declines/${code}`;
      await this.send({ method: "POST", path, headers: await this.authorize() }, signal);
    } catch {
      signal.throwIfAborted();
    }
  }

  private async authorize(): Promise<Record<string, string>> {
    try {
      return { Authorization: `Bearer ${await this.getToken()}` };
    } catch (cause) {
      throw new HansaError("token_unavailable", `the app's token callback failed: ${describeError(cause)}`, { cause });
    }
  }

  private async repeat(signal: AbortSignal, attempt: () => Promise<Bytes>): Promise<Bytes> {
    for (let failures = 1; ; failures++) {
      try {
        return await attempt();
      } catch (error) {
        if (!isTransient(error) || failures >= this.retry.attempts) {
          throw error;
        }

        const retryAfter = error instanceof GatewayError ? error.retryAfter : 0;
        await sleep(computeBackoff(failures, this.retry.firstSeconds, MAX_BACKOFF_SECONDS, retryAfter), signal);
      }
    }
  }

  private async send(request: Request, signal: AbortSignal): Promise<Bytes> {
    const { method, path, headers, body, maxBytes = MAX_DOCUMENT_BYTES, received = [] } = request;
    const expectedBytes = (body?.length ?? 0) + (request.maxBytes ?? 0);
    const timeout = AbortSignal.timeout(1000 * Math.ceil(TIMEOUT_SECONDS + expectedBytes / SLOW_BYTES_PER_SECOND));

    try {
      const response = await fetch(`${this.url}/v1/${path}`, {
        method,
        headers,
        body,
        credentials: "omit",
        signal: AbortSignal.any([signal, timeout]),
      });
      if (!response.ok) {
        throw await readError(response);
      }

      if (response.status !== 206) {
        received.length = 0; // the answer starts from the beginning, even if a range was requested
      }
      return await readBody(response, maxBytes, received);
    } catch (cause) {
      signal.throwIfAborted();
      if (cause instanceof GatewayError) {
        throw cause;
      }

      const remedy = "check the network, and that the gateway allows this origin";
      throw new HansaError(
        "unreachable",
        `the gateway at ${this.url} did not answer (${describeError(cause)}); ${remedy}`,
        { cause },
      );
    }
  }
}

export async function matchesBlob(content: Bytes, blob: BlobReference): Promise<boolean> {
  return content.length === blob.size && toHex(await sha256(content)) === blob.sha256;
}

/** Return whether the same request may succeed later. */
export function isTransient(error: unknown): boolean {
  if (error instanceof GatewayError) {
    return error.status >= 500 || [408, 429].includes(error.status) || LAGGING_REASONS.includes(error.reason);
  }
  return error instanceof HansaError && ["unreachable", "token_unavailable"].includes(error.code);
}

/** Parse a successful answer. One that is malformed usually comes from a captive portal or a proxy, and refuses no run. */
function parseAnswer<Output>(schema: GenericSchema<unknown, Output>, body: Bytes): Output {
  try {
    return parseDocument(schema, body, "the answer");
  } catch (cause) {
    throw new HansaError("unreachable", `${describeError(cause)}; check that the URL is a gateway's`, { cause });
  }
}

/** Read a body, but stop once it exceeds `maxBytes`. The caller's check of the digest or of the JSON then rejects it. */
async function readBody(response: Response, maxBytes: number, received: Uint8Array[]): Promise<Bytes> {
  const reader = response.body?.getReader();
  let length = countBytes(received);

  while (reader !== undefined) {
    const { done, value } = await reader.read();
    if (done) {
      break;
    }

    received.push(value);
    length += value.length;
    if (length > maxBytes) {
      await reader.cancel();
      break;
    }
  }
  return concatenate(received);
}

async function readError(response: Response): Promise<GatewayError> {
  const body = await readBody(response, MAX_DOCUMENT_BYTES, []);
  const retryAfter = parseRetryAfter(response.headers.get("Retry-After") ?? "");

  try {
    const { code, message } = parseDocument(errorSchema, body, "the error");
    return new GatewayError(response.status, code, message, retryAfter);
  } catch {
    return new GatewayError(
      response.status,
      "unknown",
      "the answer is not a gateway's; check the URL and the load balancer",
      retryAfter,
    );
  }
}

/** Return the seconds of a `Retry-After` header, which holds either seconds or a date. */
function parseRetryAfter(header: string): number {
  const isDate = Number.isNaN(Number(header));
  const seconds = isDate ? (Date.parse(header) - Date.now()) / 1000 : Number(header);
  return seconds > 0 ? seconds : 0;
}

function countBytes(chunks: readonly Uint8Array[]): number {
  return chunks.reduce((total, chunk) => total + chunk.length, 0);
}
