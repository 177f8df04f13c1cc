/**
 * The client's side of PINE, a proof that a secret-shared vector of integers has a bounded L2 norm.
 *
 * This is `Pine32HmacSha256Aes128` of draft-chen-cfrg-vdaf-pine-02 for two aggregators, with its default parameters.
 * `hansa.crypto.zk.pine` is the reference implementation, and explains the proof.
 */

import { type Bytes, concatenate } from "../bytes.js";
import { advanceCounter, cryptography } from "../cryptography.js";
import type { Pacer } from "../pacing.js";
import { add, listPowers, MODULUS, multiply, reduce, subtract, Transform } from "./field32.js";

const SEED_BYTES = 32;
export const HELPER_SHARE_BYTES = 4 * SEED_BYTES;
/** The helper's share, the leader's two blinds, and the seed of the proofs' blinds. */
export const RANDOM_BYTES = HELPER_SHARE_BYTES + 3 * SEED_BYTES;

/** The length of the domain separation tag, the draft's version, and the algorithm's ID. */
const DOMAIN = [7, 1, 0xff, 0xff, 0x10, 0x05];
const USAGE = {
  measurementShare: 1,
  proofShare: 2,
  jointRandomness: 3,
  proveRandomness: 4,
  jointSeed: 6,
  jointPart: 7,
  wraparoundRandomness: 8,
  wraparoundSeed: 9,
  wraparoundPart: 10,
};
const LEADER = 0;
const HELPER = 1;
const ALPHA = 8.7;
const CHECKS = 100;
const NORM_PROOFS = 1;
const PROOFS = 5;
/** The entry of a wraparound check's random vector that two bits stand for. */
const SIGNS = Int8Array.of(-1, 0, 0, 1);

export interface PineParameters {
  normBound: number;
  chunkLength: number;
  normChunkLength: number;
}

/** The helper's share is the beginning of the random bytes. */
export interface Shares {
  leaderShare: Bytes;
  publicShare: Bytes;
}

/** Split a vector into shares with a proof of its norm. `random` holds {@link RANDOM_BYTES} fresh random bytes. */
export async function shard(
  { normBound, chunkLength, normChunkLength }: PineParameters,
  vector: Int32Array,
  nonce: Bytes,
  random: Bytes,
  pacer: Pacer,
): Promise<Shares> {
  const [shareSeed, proofSeed, helperCheckBlind, helperBlind, leaderCheckBlind, leaderBlind, proveSeed] = Array.from(
    { length: RANDOM_BYTES / SEED_BYTES },
    (_, index) => random.slice(index * SEED_BYTES, (index + 1) * SEED_BYTES),
  );

  const normBits = countBits(normBound ** 2);
  const checkBound = 2 ** countBits(Math.ceil(ALPHA * normBound));
  const checkBits = countBits(checkBound);
  const checksStart = vector.length + 2 * normBits;
  const measurement = new Uint32Array(checksStart + CHECKS * (checkBits + 1));
  const helperShare = await expand(shareSeed, USAGE.measurementShare, [HELPER], measurement.length, pacer);

  /** Return both aggregators' parts of some joint randomness, which commit to the measurement's first elements. */
  async function commit(length: number, usage: number, blinds: [Bytes, Bytes]): Promise<Bytes> {
    const leaderShare = await subtractAll(measurement.subarray(0, length), helperShare, pacer);
    const shares = [leaderShare, helperShare.subarray(0, length)];

    const parts = [];
    for (const party of [LEADER, HELPER]) {
      const binder = concatenate([Uint8Array.of(party), nonce, encode(shares[party])]);
      parts.push(await deriveSeed(blinds[party], usage, binder, pacer));
    }
    return concatenate(parts);
  }

  let squaredNorm = 0;
  await pacer.forRanges(vector.length, (start, stop) => {
    for (let index = start; index < stop; index++) {
      measurement[index] = vector[index] < 0 ? vector[index] + MODULUS : vector[index];
      squaredNorm = add(squaredNorm, multiply(measurement[index], measurement[index]));
    }
  });
  measurement.set(toBits(squaredNorm, normBits), vector.length);
  measurement.set(toBits(subtract(normBound ** 2, squaredNorm), normBits), vector.length + normBits);
  const checkParts = await commit(checksStart, USAGE.wraparoundPart, [leaderCheckBlind, helperCheckBlind]);

  // Each check's result is followed by a bit that says that it is in range. The error is zero if that is true.
  const results = (await project(vector, checkParts, pacer)).map((projection) => reduce(projection + checkBound - 1));
  const errors = Uint32Array.from(results, (result) => result - (result % (2 * checkBound)));
  results.forEach((result, check) => {
    measurement.set([...toBits(result, checkBits), 1], checksStart + check * (checkBits + 1));
  });
  const proofParts = await commit(measurement.length, USAGE.jointPart, [leaderBlind, helperBlind]);

  const jointSeed = await deriveSeed(new Uint8Array(SEED_BYTES), USAGE.jointSeed, proofParts, pacer);
  const challenges = await expand(jointSeed, USAGE.jointRandomness, [PROOFS], 3 * PROOFS, pacer);
  const arity = 2 * chunkLength;
  const blinds = await expand(
    proveSeed,
    USAGE.proveRandomness,
    [NORM_PROOFS, PROOFS],
    normChunkLength + PROOFS * arity,
    pacer,
  );

  const bits = measurement.subarray(vector.length);
  const bitsMinusOne = bits.map((bit) => subtract(bit, 1));
  const proofs = [
    await prove(measurement.subarray(0, vector.length), blinds.subarray(0, normChunkLength), "squares", pacer),
  ];
  for (let proof = 0; proof < PROOFS; proof++) {
    const inputs = join([
      pairUp(bits, bitsMinusOne, challenges[3 * proof], arity),
      pairUp(errors, new Uint32Array(CHECKS).fill(1), challenges[3 * proof + 1], arity),
    ]);
    const start = normChunkLength + proof * arity;
    proofs.push(await prove(inputs, blinds.subarray(start, start + arity), "products", pacer));
  }

  const allProofs = join(proofs);
  const helperProofs = await expand(
    proofSeed,
    USAGE.proofShare,
    [NORM_PROOFS, PROOFS, HELPER],
    allProofs.length,
    pacer,
  );
  const elements = [
    await subtractAll(measurement, helperShare, pacer),
    await subtractAll(allProofs, helperProofs, pacer),
  ];
  return {
    leaderShare: concatenate([...elements.map(encode), leaderCheckBlind, leaderBlind]),
    publicShare: concatenate([checkParts, proofParts]),
  };
}

/**
 * Return the fully linear proof of a gadget that sums the squares of its wires, or the products of pairs of them. It has one
 * blind for each wire, and `inputs` holds the wires' values of one call after the other.
 */
async function prove(
  inputs: Uint32Array,
  blinds: Uint32Array,
  gadget: "squares" | "products",
  pacer: Pacer,
): Promise<Uint32Array> {
  const arity = blinds.length;
  const points = 2 ** countBits(Math.ceil(inputs.length / arity));
  const ofWires = new Transform(points);
  const ofProducts = new Transform(2 * points);

  function evaluateWire(wire: number): Uint32Array {
    const values = new Uint32Array(points);
    values[0] = blinds[wire];
    for (let call = 0; call * arity + wire < inputs.length; call++) {
      values[call + 1] = inputs[call * arity + wire];
    }
    return ofProducts.evaluate(ofWires.interpolate(values));
  }

  const outputs = new Uint32Array(2 * points);
  for (let wire = 0; wire < arity; wire += gadget === "squares" ? 1 : 2) {
    await pacer.pause();
    const left = evaluateWire(wire);
    const right = gadget === "squares" ? left : evaluateWire(wire + 1);
    for (let point = 0; point < outputs.length; point++) {
      outputs[point] = add(outputs[point], multiply(left[point], right[point]));
    }
  }
  return join([blinds, ofProducts.interpolate(outputs).subarray(0, -1)]);
}

/** Return the inputs of whole gadget calls that add up challenge^i left_i right_i. */
function pairUp(left: Uint32Array, right: Uint32Array, challenge: number, arity: number): Uint32Array {
  const inputs = new Uint32Array(Math.ceil((2 * left.length) / arity) * arity);
  listPowers(challenge, left.length).forEach((power, index) => {
    inputs[2 * index] = multiply(power, left[index]);
    inputs[2 * index + 1] = right[index];
  });
  return inputs;
}

/** Return the inner products of a vector with the random vectors of the wraparound checks. */
async function project(vector: Int32Array, parts: Bytes, pacer: Pacer): Promise<number[]> {
  const seed = await deriveSeed(new Uint8Array(SEED_BYTES), USAGE.wraparoundSeed, parts, pacer);
  const read = await openStream(seed, USAGE.wraparoundRandomness, [], pacer);
  const padded = new Int32Array(4 * Math.ceil(vector.length / 4));
  padded.set(vector);

  const projections = [];
  for (let check = 0; check < CHECKS; check++) {
    const randomBytes = await read(padded.length / 4);
    let projection = 0;
    await pacer.forRanges(randomBytes.length, (start, stop) => {
      projection += multiplyBySigns(padded.subarray(4 * start, 4 * stop), randomBytes.subarray(start, stop));
    });
    projections.push(projection);
  }
  return projections;
}

function multiplyBySigns(vector: Int32Array, randomBytes: Bytes): number {
  let sum = 0;
  for (let index = 0; index < vector.length; index += 4) {
    const byte = randomBytes[index >> 2];
    sum +=
      SIGNS[byte & 3] * vector[index] +
      SIGNS[(byte >> 2) & 3] * vector[index + 1] +
      SIGNS[(byte >> 4) & 3] * vector[index + 2] +
      SIGNS[byte >> 6] * vector[index + 3];
  }
  return sum;
}

/** Return a function that reads the next bytes of the draft's `XofHmacSha256Aes128`. */
async function openStream(
  seed: Bytes,
  usage: number,
  binder: Bytes | number[],
  pacer: Pacer,
): Promise<(length: number) => Promise<Bytes>> {
  const message = concatenate([Uint8Array.of(...DOMAIN, 0, usage), new Uint8Array(binder)]);
  const digest = await cryptography.hmacSha256(seed, message, pacer);
  let position = 0;

  return async (length) => {
    const counter = advanceCounter(digest.slice(16), Math.floor(position / 16));
    const skipped = position % 16;
    position += length;
    return (await cryptography.aesCtr(digest.slice(0, 16), counter, skipped + length, pacer)).slice(skipped);
  };
}

async function deriveSeed(seed: Bytes, usage: number, binder: Bytes, pacer: Pacer): Promise<Bytes> {
  const read = await openStream(seed, usage, binder, pacer);
  return read(SEED_BYTES);
}

/** Return pseudorandom field elements, by rejection sampling. */
async function expand(
  seed: Bytes,
  usage: number,
  binder: number[],
  length: number,
  pacer: Pacer,
): Promise<Uint32Array> {
  const read = await openStream(seed, usage, binder, pacer);
  const elements = new Uint32Array(length);

  let count = 0;
  while (count < length) {
    const words = new Uint32Array((await read(4 * (length - count))).buffer);
    await pacer.forRanges(words.length, (start, stop) => {
      for (let index = start; index < stop; index++) {
        if (words[index] < MODULUS) {
          elements[count++] = words[index];
        }
      }
    });
  }
  return elements;
}

async function subtractAll(left: Uint32Array, right: Uint32Array, pacer: Pacer): Promise<Uint32Array> {
  const differences = new Uint32Array(left.length);
  await pacer.forRanges(left.length, (start, stop) => {
    for (let index = start; index < stop; index++) {
      differences[index] = subtract(left[index], right[index]);
    }
  });
  return differences;
}

function countBits(value: number): number {
  return 32 - Math.clz32(value);
}

function toBits(value: number, count: number): number[] {
  return Array.from({ length: count }, (_, bit) => (value >>> bit) & 1);
}

function join(parts: Uint32Array[]): Uint32Array {
  return new Uint32Array(concatenate(parts.map(encode)).buffer);
}

function encode(elements: Uint32Array): Uint8Array {
  return new Uint8Array(elements.buffer, elements.byteOffset, elements.byteLength);
}
