/** The pauses of long computations. A mock clock makes each slice end at once, so that no test depends on speed. */

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";

import * as v from "valibot";

import { useCryptography } from "../src/cryptography.js";
import { Pacer, waitForMessage } from "../src/pacing.js";
import { localTrainingSchema } from "../src/protocol/documents.js";
import { Optimizer } from "../src/training/optimizer.js";
import { webCryptography } from "../src/web-cryptography.js";
import { digestReport, DIGESTS, makeLargeReport, PARAMETERS } from "./large-report.js";

useCryptography(webCryptography);

function setClock(context: TestContext, millisecondsPerReading: number): void {
  let now = 0;
  context.mock.method(performance, "now", () => (now += millisecondsPerReading));
}

/** Return a pacer that counts its pauses, and whose signal aborts during one of them. */
function countPauses(abortAt = Infinity) {
  const controller = new AbortController();
  const pauses = { count: 0 };

  const pacer = new Pacer(() => {
    pauses.count += 1;
    if (pauses.count === abortAt) {
      controller.abort();
    }
    return Promise.resolve();
  }, controller.signal);
  return { pacer, pauses };
}

test("a pause lets a timer run, but does not depend on one", async (context) => {
  setClock(context, 1000);
  const controller = new AbortController();
  const pacer = new Pacer(waitForMessage, controller.signal);

  setTimeout(controller.abort.bind(controller, undefined), 0);
  context.mock.timers.enable({ apis: ["setTimeout", "setInterval"] });

  await assert.rejects(
    pacer.forRanges(2 ** 32, () => undefined),
    { name: "AbortError" },
  );
});

test("work that fits into a slice does not wait", async (context) => {
  setClock(context, 0);
  const { pacer, pauses } = countPauses();

  await makeLargeReport("masked", pacer);

  assert.equal(pauses.count, 0);
});

for (const kind of ["masked", "proven"] as const) {
  test(`pauses leave the bytes of a ${kind} report unchanged, and it ends at the one that aborts`, async (context) => {
    setClock(context, 1000);
    const whole = countPauses();
    assert.equal(await digestReport(await makeLargeReport(kind, whole.pacer)), DIGESTS[kind]);
    assert.ok(whole.pauses.count > 50);

    for (const abortAt of [1, Math.floor(whole.pauses.count / 2), whole.pauses.count]) {
      const { pacer, pauses } = countPauses(abortAt);
      await assert.rejects(makeLargeReport(kind, pacer), { name: "AbortError" });
      assert.equal(pauses.count, abortAt);
    }
  });
}

for (const optimizer of ["sgd", "adam"]) {
  test(`a step of ${optimizer} pauses, and moves each parameter once`, async (context) => {
    setClock(context, 1000);
    const { pacer, pauses } = countPauses();
    const parameters = new Float32Array(PARAMETERS);
    const training = v.parse(localTrainingSchema, { optimizer, learning_rates: [0.5] });

    await new Optimizer(parameters, training, pacer).step(new Float32Array(PARAMETERS).fill(1), 0.5);

    assert.ok(pauses.count > 10);
    assert.ok(parameters.every((value) => Math.abs(value + 0.5) < 1e-6));
  });
}
