/** A report of the size of examples/keyboards. Unlike the golden vectors, it spans many of a pacer's ranges. */

import { fromHex, toHex } from "../src/bytes.js";
import { sha256 } from "../src/cryptography.js";
import type { Pacer } from "../src/pacing.js";
import type { Task } from "../src/protocol/documents.js";
import { makeReport } from "../src/protocol/report.js";

export const PARAMETERS = 185_976;
/** The proof has the largest norm bound that PINE allows, and the chunks that a hub chooses for this size. */
const TASKS = {
  masked: { summands: 2 ** 16, proof: null },
  proven: { summands: 1_140_458, proof: { chunk_length: 57, norm_chunk_length: 730 } },
};

/** The digests of the bodies after the sealed seed, which is random. The Python implementation gives the same. */
export const DIGESTS = {
  masked: "9f274f46a3ea87fd3104ede6529ae3a03ff444b1912f02e5779516380f2a72f3",
  proven: "c5d5875387b94248b7d6c47036d0a03b8462637f1ae59ff4ee9d86166ae5bafa",
};

const VECTOR = Float64Array.from({ length: PARAMETERS }, (_, index) => (((index * 7919) % 2001) - 1000) / 2 ** 18);

export async function makeLargeReport(kind: keyof typeof DIGESTS, pacer: Pacer) {
  const task = { ...TASKS[kind], report_key: fromHex("09".repeat(32)) };
  const secrets = {
    id: new Uint8Array(16).fill(1),
    maskSeed: new Uint8Array(32).fill(2),
    roundingSeed: new Uint8Array(32).fill(3),
    proofRandom: new Uint8Array(96).fill(4),
  };
  return makeReport({ run: "run", digest: new Uint8Array(32), task: task as Task }, VECTOR, pacer, secrets);
}

export async function digestReport({ body }: { body: Uint8Array }): Promise<string> {
  return toHex(await sha256(body.slice(80)));
}
