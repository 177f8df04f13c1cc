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
 * The seed is sealed with HPKE in base mode (RFC 9180). `hansa.device.report` is the reference implementation.
 */

import { type Bytes, concatenate, fromText, randomBytes } from "../bytes.js";
import { cryptography } from "../cryptography.js";
import { computeNorm, isFiniteVector, scaleInPlace, type Vector } from "../vectors.js";
import type { Work } from "./documents.js";
import type { VerifiedTask } from "./signatures.js";
import { encodeStatistic, isModelMetric, listValues, type Measurements } from "./statistics.js";

const INFO_PREFIX = "hansa device report v1\0";

export interface Report {
  id: Bytes;
  /** The sealed seed, followed by the masked vector as little-endian uint32. */
  body: Bytes;
}

/** The random values of one report. They must never be used twice. */
export interface ReportSecrets {
  id: Bytes;
  maskSeed: Bytes;
  roundingSeed: Bytes;
}

/** Return the number of elements of the model update; 0 if the device does not train. */
export function getUpdateSize(work: Work): number {
  return work.model === null || work.clip_norm === null ? 0 : work.model.parameters.size / 4;
}

/**
 * Return a device's vector v. An update that is missing or not finite counts as zero, because a missing report would tell the
 * server that the device's data made the training fail.
 */
export function assembleVector(
  work: Work,
  update: Vector | null,
  measurements: Measurements,
  modelMetrics: Measurements,
): Float64Array {
  const statistics = work.statistics.flatMap((statistic) => {
    const source = isModelMetric(statistic) ? modelMetrics : measurements;
    return encodeStatistic(statistic, listValues(source, statistic.name));
  });

  const updateSize = getUpdateSize(work);
  const vector = new Float64Array(updateSize + statistics.length);

  if (work.clip_norm !== null && update !== null && isFiniteVector(update)) {
    const updatePart = vector.subarray(0, updateSize);
    updatePart.set(update);
    clipInPlace(updatePart, work.clip_norm);
    scaleInPlace(updatePart, Math.sqrt(1 - work.statistics_share) / work.clip_norm);
  }

  const statisticsPart = vector.subarray(updateSize);
  statisticsPart.set(statistics);
  scaleInPlace(statisticsPart, Math.sqrt(work.statistics_share / Math.max(work.statistics.length, 1)));
  return vector;
}

/** Return the integers x of a vector. Their L2 norm is at most the scale, whatever the vector holds. */
export async function encodeVector(
  vector: Float64Array,
  summands: number,
  roundingSeed: Bytes,
): Promise<Int32Array<ArrayBuffer>> {
  const scale = Math.floor((2 ** 31 - 1) / summands);
  const margin = Math.max(1 - (Math.sqrt(vector.length) + 1) / scale, 0);

  const bounded = isFiniteVector(vector) ? vector.slice() : new Float64Array(vector.length);
  clipInPlace(bounded, 1);

  const words = await expandSeed(roundingSeed, vector.length);
  const codes = new Int32Array(vector.length);
  for (let index = 0; index < codes.length; index++) {
    codes[index] = Math.floor(bounded[index] * margin * scale + words[index] * 2 ** -32);
  }
  return codes;
}

/** Encode, mask and seal a vector from {@link assembleVector}. */
export async function makeReport(
  { task, digest }: VerifiedTask,
  vector: Float64Array,
  secrets = drawSecrets(),
): Promise<Report> {
  const codes = await encodeVector(vector, task.summands, secrets.roundingSeed);
  const masked = await expandSeed(secrets.maskSeed, vector.length);
  for (let index = 0; index < masked.length; index++) {
    masked[index] += codes[index]; // a Uint32Array wraps modulo 2^32
  }

  const info = concatenate([fromText(INFO_PREFIX), digest, secrets.id]);
  const sealed = await cryptography.seal(task.report_key, info, secrets.maskSeed);
  return { id: secrets.id, body: concatenate([sealed, new Uint8Array(masked.buffer)]) };
}

/** Return the first `size` words of the AES-256-CTR keystream of a seed. */
export async function expandSeed(seed: Bytes, size: number): Promise<Uint32Array<ArrayBuffer>> {
  const keystream = await cryptography.aesCtr(seed, new Uint8Array(16), 4 * size);
  return new Uint32Array(keystream.buffer);
}

function drawSecrets(): ReportSecrets {
  return { id: randomBytes(16), maskSeed: randomBytes(32), roundingSeed: randomBytes(32) };
}

function clipInPlace(vector: Float64Array, bound: number): void {
  const norm = computeNorm(vector);
  if (norm > bound) {
    scaleInPlace(vector, bound / norm);
  }
}
