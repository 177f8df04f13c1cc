/** A check that the phone's runtime computes correctly. The servers cannot tell a wrong gradient from a right one. */

import { fromBase64 } from "../bytes.js";
import { describeError, HansaError } from "../errors.js";
import { openSession } from "./runtime.js";

/** Hansa's training graph of a softmax regression with two features, two classes and batches of two. */
const GRAPH =
  "CAkSBWhhbnNhOpgJCh8KCnBhcmFtZXRlcnMKAnYxCgJ2MhICdjMiBVNsaWNlChUKAnYzCgJ2NBICdjUiB1Jlc2hhcGUKHwoKcGFyYW1ldGVycwoC" +
  "djIKAnY2EgJ2NyIFU2xpY2UKFQoCdjcKAnY4EgJ2OSIHUmVzaGFwZQoVCgF4CgJ2NBIDdjEwIgdSZXNoYXBlCicKA3YxMAoCdjUKAnY5EgN2MTEi" +
  "BEdlbW0qDQoGdHJhbnNCGAGgAQIKKQoGd2VpZ2h0EgN2MTIiCVJlZHVjZVN1bSoPCghrZWVwZGltcxgAoAECChcKBndlaWdodAoDdjEyEgN2MTMi" +
  "A0RpdgoWCgF5CgN2MTQSA3YxNSIHUmVzaGFwZQoVCgN2MTUKA3YxNhIDdjE3IgRMZXNzChsKA3YxNwoDdjE4CgN2MTUSA3YxOSIFV2hlcmUKGAoD" +
  "djEzCgN2MTQSA3YyMCIHUmVzaGFwZQojCgN2MTESA3YyMSIKTG9nU29mdG1heCoLCgRheGlzGAGgAQIKLAoDdjIxCgN2MTkSA3YyMiIOR2F0aGVy" +
  "RWxlbWVudHMqCwoEYXhpcxgBoAECChQKA3YyMgoDdjIwEgN2MjMiA011bAomCgN2MjMSA3YyNCIJUmVkdWNlU3VtKg8KCGtlZXBkaW1zGACgAQIK" +
  "DwoDdjI0EgN2MjUiA05lZwoWCgN2MTkKA3YyNhIDdjI3IgVFcXVhbAobCgN2MjcSA3YyOCIEQ2FzdCoJCgJ0bxgBoAECCg8KA3YyMRIDdjI5IgNF" +
  "eHAKFAoDdjI5CgN2MjgSA3YzMCIDU3ViChQKA3YzMAoDdjIwEgN2MzEiA011bAokCgN2MzEKA3YxMBIDdjMyIgRHZW1tKg0KBnRyYW5zQRgBoAEC" +
  "ChgKA3YzMgoDdjMzEgN2MzQiB1Jlc2hhcGUKKgoDdjMxCgJ2MRIDdjM1IglSZWR1Y2VTdW0qDwoIa2VlcGRpbXMYAKABAgokCgN2MzQKA3YzNRID" +
  "djQxIgZDb25jYXQqCwoEYXhpcxgAoAECChUKA3YyNRIEbG9zcyIISWRlbnRpdHkKGQoDdjQxEghncmFkaWVudCIISWRlbnRpdHkSBWdyYXBoKhII" +
  "ARAHQgJ2MUoIAAAAAAAAAAAqEggBEAdCAnYySggEAAAAAAAAACoaCAIQB0ICdjRKEAIAAAAAAAAAAgAAAAAAAAAqEggBEAdCAnY2SggGAAAAAAAA" +
  "ACoSCAEQB0ICdjhKCAIAAAAAAAAAKhsIAhAHQgN2MTRKEAIAAAAAAAAAAQAAAAAAAAAqERAHQgN2MTZKCAAAAAAAAAAAKhEQB0IDdjE4SggCAAAA" +
  "AAAAACobCAIQB0IDdjI2ShAAAAAAAAAAAAEAAAAAAAAAKhMIARAHQgN2MzNKCP//////////WhgKCnBhcmFtZXRlcnMSCgoICAESBAoCCAZaEwoB" +
  "eBIOCgwIARIICgIIAgoCCAJaDwoBeRIKCggIBxIECgIIAloUCgZ3ZWlnaHQSCgoICAESBAoCCAJiDgoEbG9zcxIGCgQIARIAYhYKCGdyYWRpZW50" +
  "EgoKCAgBEgQKAggGQgQKABAS";

const FEEDS = {
  parameters: { data: Float32Array.of(0.5, -0.25, -1, 0.75, 0.125, -0.5), shape: [6] },
  x: { data: Float32Array.of(1, 2, -0.5, 1.5), shape: [2, 2] },
  y: { data: BigInt64Array.of(1n, 0n), shape: [2] },
  weight: { data: Float32Array.of(1, 1), shape: [2] },
};

/** The gradient of the mean cross-entropy, by PyTorch's autograd. */
const EXPECTED = [0.4744756, -0.0954033, -0.4744756, 0.0954033, -0.1521371, 0.1521371];
const TOLERANCE = 1e-5;

/** Compute one known gradient, without the network or the user's data. Reject with "computation_failed" if that goes wrong. */
export async function selfTest(): Promise<void> {
  const remedy = "keep this phone out of the training";

  let gradient: Float32Array;
  try {
    const { session, run } = await openSession(fromBase64(GRAPH));
    ({ gradient } = await run(FEEDS).finally(() => session.release()));
  } catch (cause) {
    throw new HansaError("computation_failed", `ONNX Runtime failed (${describeError(cause)}); ${remedy}`, { cause });
  }

  if (!EXPECTED.every((value, index) => Math.abs(gradient[index] - value) <= TOLERANCE)) {
    const finding = `ONNX Runtime computed the gradient [${gradient.join(", ")}] in place of [${EXPECTED.join(", ")}]`;
    throw new HansaError("computation_failed", `${finding}; ${remedy}`);
  }
}
