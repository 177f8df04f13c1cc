/** Devices of the built package, each test with its own mock gateway and folder. */

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { TestContext } from "node:test";

import { Device, type DeviceEvent, type DeviceOptions, type Outcome } from "@hansa/device";

import { EXAMPLES } from "./linear-model.js";
import { MockGateway } from "./mock-gateway.js";

/** Work without a model, which needs no worker and so is quick. */
export const ANALYTICS = {
  model: null,
  clip_norm: null,
  statistics: [{ kind: "histogram", name: "age", edges: [18] }],
  statistics_share: 1,
};

export async function makeFolder(context: TestContext): Promise<string> {
  const folder = await mkdtemp(join(tmpdir(), "hansa-sdk-"));
  context.after(() => rm(folder, { recursive: true, force: true }));
  return folder;
}

export async function setUp(context: TestContext) {
  const gateway = await MockGateway.start();
  context.after(() => {
    gateway.stop();
  });

  const storage = await makeFolder(context);
  const events: DeviceEvent[] = [];
  const defaults: DeviceOptions = {
    ...gateway.options,
    storage,
    token: () => "a-token",
    examples: () => EXAMPLES,
    measurements: () => ({ age: 30 }),
    retry: { attempts: 4, firstSeconds: 0.001 },
    onEvent: (event) => events.push(event),
  };

  /** Each call is like a restart of the same installation. */
  function makeDevice(options: Partial<DeviceOptions> = {}): Device {
    const device = new Device({ ...defaults, ...options });
    context.after(() => device.close());
    return device;
  }

  return { gateway, storage, events, makeDevice };
}

/** Return an outcome's type with its detail, such as "refused resting". */
export function summarize(outcome: Outcome): string {
  switch (outcome.type) {
    case "waiting":
    case "skipped":
      return `${outcome.type} ${outcome.reason}`;
    case "refused":
    case "rejected":
      return `${outcome.type} ${outcome.code}`;
    case "reported":
      return `reported ${outcome.status}`;
    case "failed":
      return `failed ${outcome.error.code}`;
  }
}
