import assert from "node:assert/strict";
import { test } from "node:test";

import type { LedgerStore } from "@hansa/device";

import { ANALYTICS, makeFolder, setUp, summarize } from "./setup.js";

test("any key of a list may sign, but only for its own party", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  const { federationKey, helperKey } = gateway.options;
  const nextKey = "ab".repeat(32);
  gateway.offerTask({ work: ANALYTICS });

  const mistaken = makeDevice({ helperKey: [nextKey, federationKey] });
  assert.equal(summarize(await mistaken.participate()), "refused bad_signature");

  const prepared = makeDevice({ federationKey: [nextKey, federationKey], helperKey: [helperKey, nextKey] });
  assert.equal(summarize(await prepared.participate()), "reported accepted");

  for (const keys of [[], [helperKey, "abc"]]) {
    assert.throws(() => makeDevice({ helperKey: keys }), { code: "bad_options" });
  }
});

test("an app's own ledger adds to the device's records, and outlasts its storage", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  const records: unknown[] = [];
  const ledger: LedgerStore = {
    readRecords: () => Promise.resolve(records),
    appendRecord: (decide) => Promise.resolve(void records.push(decide(records))),
  };

  gateway.offerTask({ work: ANALYTICS });
  await makeDevice().participate();
  assert.equal(summarize(await makeDevice({ ledger }).participate()), "refused resting");

  gateway.offerTask({ work: ANALYTICS, run: "run-2" });
  assert.equal(summarize(await makeDevice({ ledger }).participate()), "reported accepted");
  const cleared = makeDevice({ ledger, storage: await makeFolder(context) });
  assert.equal(summarize(await cleared.participate()), "refused resting");
});

test("nothing is uploaded if the app's ledger fails", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  const ledger = { readRecords: () => Promise.resolve([]), appendRecord: () => Promise.reject(new Error("offline")) };
  gateway.offerTask({ work: ANALYTICS });

  await assert.rejects(makeDevice({ ledger }).participate(), { code: "storage_unavailable" });
  assert.equal(gateway.seen("reports").length, 0);
});

test("a platform without Ed25519 is named as the cause", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask({ work: ANALYTICS });
  context.mock.method(crypto.subtle, "importKey", () => Promise.reject(new DOMException("", "NotSupportedError")));

  await assert.rejects(makeDevice().run(), { code: "unsupported_browser" });
});
