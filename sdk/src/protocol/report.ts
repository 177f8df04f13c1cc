/**
 * A device's report: its clipped, quantized and masked vector, with the mask's seed encrypted to the helper.
 *
 * With s the task's fixed-point scale, d the vector's length, q the share of the k statistics and C the clipping norm:
 *
 *     v = [ sqrt(1 - q) clip(update, C) / C ,  sqrt(q / k) statistic_1, ..., sqrt(q / k) statistic_k ]    so |v| <= 1
 *     x = floor(v s (1 - (sqrt(d) + 1) / s) + u)      with u uniform in [0, 1), so |x| <= s
 *     y = x + AES-256-CTR(seed)                       modulo 2^32
 *
 * The helper's noise is calibrated to s, so the guarantee rests on this file, and not on anything that a device downloads.
 * If the task asks for a proof of |x| <= s, the shares of `pine.ts` take the place of y.
 * The seed is sealed with HPKE in base mode (RFC 9180). `hansa.device.report` is the reference implementation.
 */

import { type Bytes, concatenate, fromText } from "../bytes.js";
import { cryptography, randomBytes } from "../cryptography.js";
import type { Pacer } from "../pacing.js";
import { computeNorm, isFiniteVector, scaleInPlace, type Vector } from "../vectors.js";
import { getUpdateSize, type Task, type Work } from "./documents.js";
import { HELPER_SHARE_BYTES, RANDOM_BYTES, shard, type Shares } from "./pine.js";
import type { VerifiedTask } from "./signatures.js";
import { encodeStatistic, isModelMetric, listValues, type Measurements } from "./statistics.js";

const INFO_PREFIX = "hansa device report v1\0";

export interface Report {
  id: Bytes;
  /** The sealed seed, followed by the masked vector as little-endian uint32, with any proof. */
  body: Bytes;
}

/** The random values of one report. They must never be used twice. */
export interface ReportSecrets {
  id: Bytes;
  maskSeed: Bytes;
  roundingSeed: Bytes;
  /** The random bytes of a proof that the helper must not know. */
  proofRandom: Bytes;
}

/**
 * Return a device's vector v. An update that is missing or not finite counts as zero, because a missing report would tell the
 * server that the device's data made the training fail.
 */
export async function assembleVector(
  work: Work,
  update: Vector | null,
  measurements: Measurements,
  modelMetrics: Measurements,
  pacer: Pacer,
): Promise<Float64Array> {
  const statistics = work.statistics.flatMap((statistic) => {
    const source = isModelMetric(statistic) ? modelMetrics : measurements;
    return encodeStatistic(statistic, listValues(source, statistic.name));
  });

  const updateSize = getUpdateSize(work);
  const vector = new Float64Array(updateSize + statistics.length);

  if (work.clip_norm !== null && update !== null && (await isFiniteVector(update, pacer))) {
    const updatePart = vector.subarray(0, updateSize);
    updatePart.set(update);
    await clipInPlace(updatePart, work.clip_norm, pacer);
    await scaleInPlace(updatePart, Math.sqrt(1 - work.statistics_share) / work.clip_norm, pacer);
  }

  const statisticsPart = vector.subarray(updateSize);
  statisticsPart.set(statistics);
  await scaleInPlace(statisticsPart, Math.sqrt(work.statistics_share / Math.max(work.statistics.length, 1)), pacer);
  return vector;
}

/** Return the integers x of a vector. Their L2 norm is at most the scale, whatever the vector holds. */
export async function encodeVector(
  vector: Float64Array,
  summands: number,
  roundingSeed: Bytes,
  pacer: Pacer,
  hasProof = false,
): Promise<Int32Array<ArrayBuffer>> {
  const scale = getScale(summands);
  const margin = getRoundingMargin(scale, vector.length, hasProof);

  const bounded = (await isFiniteVector(vector, pacer)) ? vector.slice() : new Float64Array(vector.length);
  await clipInPlace(bounded, 1, pacer);

  const words = await expandSeed(roundingSeed, vector.length, pacer);
  const codes = new Int32Array(vector.length);
  await pacer.forRanges(codes.length, (start, stop) => {
    for (let index = start; index < stop; index++) {
      codes[index] = Math.floor(bounded[index] * margin * scale + words[index] * 2 ** -32);
    }
  });

  // The sensitivity must hold for every draw, also for the rare one that the margin of a proof does not cover.
  if (hasProof && (await computeNorm(codes, pacer)) > scale) {
    await pacer.forRanges(codes.length, (start, stop) => {
      for (let index = start; index < stop; index++) {
        codes[index] = Math.trunc(bounded[index] * margin * scale);
      }
    });
  }
  return codes;
}

/** Return the factor that leaves room for the rounding. Proofs need a coarse scale, so theirs does not cover the worst case. */
function getRoundingMargin(scale: number, size: number, hasProof: boolean): number {
  if (!hasProof) {
    return Math.max(1 - (Math.sqrt(size) + 1) / scale, 0);
  }

  const growth = size / 4 + 8 * scale + 4 * Math.sqrt(size);
  return Math.sqrt(Math.max(scale ** 2 - growth, 0)) / scale;
}

/** Encode, mask and seal a vector from {@link assembleVector}. */
export async function makeReport(
  { task, digest }: VerifiedTask,
  vector: Float64Array,
  pacer: Pacer,
  secrets = drawSecrets(),
): Promise<Report> {
  const codes = await encodeVector(vector, task.summands, secrets.roundingSeed, pacer, task.proof !== null);
  const { leaderShare, publicShare } = await splitIntoShares(task, codes, secrets, pacer);

  // The seal covers the public share, because a gateway that could change it could test guesses of the vector.
  const info = concatenate([fromText(INFO_PREFIX), digest, secrets.id, publicShare]);
  await pacer.pause();
  const sealed = await cryptography.seal(task.report_key, info, secrets.maskSeed);
  return { id: secrets.id, body: concatenate([sealed, leaderShare, publicShare]) };
}

/** Return the gateway's share of the integers. The helper's share derives from the mask's seed. */
async function splitIntoShares(task: Task, codes: Int32Array, secrets: ReportSecrets, pacer: Pacer): Promise<Shares> {
  if (task.proof !== null) {
    const helperShare = await expandSeed(secrets.maskSeed, HELPER_SHARE_BYTES / 4, pacer);
    const parameters = {
      normBound: getScale(task.summands),
      chunkLength: task.proof.chunk_length,
      normChunkLength: task.proof.norm_chunk_length,
    };
    const random = concatenate([new Uint8Array(helperShare.buffer), secrets.proofRandom]);
    return shard(parameters, codes, secrets.id, random, pacer);
  }

  const masked = await expandSeed(secrets.maskSeed, codes.length, pacer);
  await pacer.forRanges(masked.length, (start, stop) => {
    for (let index = start; index < stop; index++) {
      masked[index] += codes[index]; // a Uint32Array wraps modulo 2^32
    }
  });
  return { leaderShare: new Uint8Array(masked.buffer), publicShare: new Uint8Array(0) };
}

function getScale(summands: number): number {
  return Math.floor((2 ** 31 - 1) / summands);
}

/** Return the first `size` words of the AES-256-CTR keystream of a seed. */
export async function expandSeed(seed: Bytes, size: number, pacer: Pacer): Promise<Uint32Array<ArrayBuffer>> {
  const keystream = await cryptography.aesCtr(seed, new Uint8Array(16), 4 * size, pacer);
  return new Uint32Array(keystream.buffer);
}

function drawSecrets(): ReportSecrets {
  const proofRandom = randomBytes(RANDOM_BYTES - HELPER_SHARE_BYTES);
  return { id: randomBytes(16), maskSeed: randomBytes(32), roundingSeed: randomBytes(32), proofRandom };
}

async function clipInPlace(vector: Float64Array, bound: number, pacer: Pacer): Promise<void> {
  const norm = await computeNorm(vector, pacer);
  if (norm > bound) {
    await scaleInPlace(vector, bound / norm, pacer);
  }
}
