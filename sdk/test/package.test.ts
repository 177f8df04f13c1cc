import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { cp, mkdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { gzipSync } from "node:zlib";

import { SDK_NAME } from "../src/gateway.js";
import { makeFolder, setUp } from "./setup.js";

const execute = promisify(execFile);

test("the SDK with its worker is under 50 kB gzipped, and holds all but the runtime", async () => {
  let size = 0;
  for (const name of ["index.js", "worker.js"]) {
    const script = await readFile(`dist/browser/${name}`, "utf8");
    assert.doesNotMatch(script, /\b(from|import)\s*\(?["']/);
    size += gzipSync(script).length;
  }

  assert.ok(size < 50_000, `${size} bytes`);
});

test("the SDK states the version of its package, which is Hansa's", async () => {
  const { version } = JSON.parse(await readFile("package.json", "utf8")) as { version: string };

  assert.equal(SDK_NAME, `typescript/${version}`);
  assert.ok((await readFile("../pyproject.toml", "utf8")).includes(`\nversion = "${version}"\n`));
});

test("the lock file names no registry", async () => {
  assert.doesNotMatch(await readFile("package-lock.json", "utf8"), /"resolved"/);
});

test("the packed package trains in another project, whose process then ends by itself", async (context) => {
  const { gateway, storage } = await setUp(context);
  gateway.offerTask();

  // npm pack would rebuild dist/ while other tests use it, so it packs a copy that has no scripts.
  const source = await makeFolder(context);
  const manifest = JSON.parse(await readFile("package.json", "utf8")) as object;
  await writeFile(join(source, "package.json"), JSON.stringify({ ...manifest, scripts: {} }));
  await cp("dist", join(source, "dist"), { recursive: true });
  const packed = await execute("npm", ["pack", "--silent", "--offline", "--no-update-notifier"], { cwd: source });

  const project = await makeFolder(context);
  const installed = join(project, "node_modules/@hansa/device");
  await mkdir(installed, { recursive: true });
  await execute("tar", ["-xf", join(source, packed.stdout.trim()), "--strip-components=1", "-C", installed]);

  const program = `
    import { Device } from "@hansa/device";
    const options = ${JSON.stringify({ ...gateway.options, storage })};
    const device = new Device({ ...options, token: () => "a-token", examples: () => ({ x: [[1, 2]], y: [3] }) });
    console.log((await device.participate()).status);
  `;
  const { stdout } = await execute(process.execPath, ["--input-type=module", "--eval", program], {
    cwd: project,
    timeout: 120_000,
  });

  assert.equal(stdout, "accepted\n");
});
