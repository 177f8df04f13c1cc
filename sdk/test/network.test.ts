import assert from "node:assert/strict";
import { test } from "node:test";

import { computeBackoff } from "../src/backoff.js";
import { answerError, answerJson, hangUp } from "./mock-gateway.js";
import { ANALYTICS, setUp, summarize } from "./setup.js";

test("each retry sends the identical report", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask({ work: ANALYTICS });
  gateway.scripted.reports.push(
    hangUp,
    answerError(404, "unknown_task"),
    answerError(503, "busy"),
    answerJson(200, { status: "duplicate" }),
  );

  assert.equal(summarize(await makeDevice().participate()), "reported duplicate");

  const uploads = gateway.seen("reports").map(({ path, body }) => path + body.toString("hex"));
  assert.equal(uploads.length, 4);
  assert.equal(new Set(uploads).size, 1);
});

test("retries end, and the next check-in sends the report again", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask({ work: ANALYTICS });
  gateway.scripted.reports.push(hangUp, hangUp, hangUp, hangUp);
  const device = makeDevice();

  assert.equal(summarize(await device.participate()), "failed unreachable");
  assert.equal(summarize(await device.participate()), "reported accepted");
  assert.equal(summarize(await device.participate()), "refused resting");
});

test("failed check-ins back off, and honour Retry-After", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.scripted["check-in"].push(hangUp, hangUp, hangUp, answerError(429, "rate_limited", { "Retry-After": "500" }));
  const device = makeDevice({ retry: { firstSeconds: 2 } });

  for (const least of [1, 2, 4, 508]) {
    const { retryAfter } = await device.participate();
    assert.ok(retryAfter >= least && retryAfter <= 2 * least, `${retryAfter} against ${least}`);
  }
  assert.equal((await device.participate()).retryAfter, 0.01);
});

test("the backoff has jitter and a ceiling", () => {
  const waits = Array.from({ length: 10 }, () => computeBackoff(5000, 1, 60));

  assert.ok(new Set(waits).size > 1);
  assert.ok(waits.every((seconds) => seconds >= 30 && seconds <= 60));
});

test("run outlasts a failing token callback, a bad token and a captive portal", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask({ work: ANALYTICS });
  gateway.scripted["check-in"].push(answerError(401, "invalid_token"), (response) => response.end("<html>"));

  const stop = new AbortController();
  const outcomes: string[] = [];
  const device = makeDevice({
    token: () => (outcomes.length === 0 ? Promise.reject(new Error("the backend is down")) : "a-token"),
    onEvent(event) {
      if ("retryAfter" in event) {
        outcomes.push(summarize(event));
      }
      if (event.type === "reported") {
        stop.abort();
      }
    },
  });
  await device.run({ signal: stop.signal });

  assert.deepEqual(outcomes, [
    "failed token_unavailable",
    "failed gateway_error",
    "failed unreachable",
    "reported accepted",
  ]);
});

test("an interrupted download resumes", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.publishModel(1, [3, 4]);
  gateway.scripted.blobs.push((response) => {
    response.writeHead(200, { "Content-Length": 8 }).write(new Uint8Array(Float32Array.of(3).buffer));
    setTimeout(() => response.destroy(), 200);
  });

  const model = await makeDevice().getModel();

  assert.deepEqual(model?.parameters, Float32Array.of(3, 4));
  assert.equal(gateway.seen("blobs")[1].headers.range, "bytes=4-");
});

test("a blob with other content or another size is not used", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask();

  for (const size of [8, 4, 1_000_000]) {
    gateway.scripted.blobs.push((response) => response.end(Buffer.alloc(size, 1)));
    assert.equal(summarize(await makeDevice().participate()), "failed bad_blob");
  }
  assert.deepEqual(gateway.seen("reports"), []);
});
