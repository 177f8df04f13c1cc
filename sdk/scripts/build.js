/** Build dist/: the SDK and its worker for browsers and for Node.js, the SDK for phones, ONNX Runtime's two files, and the licences of all. */

import { copyFile, readdir, readFile, rm, writeFile } from "node:fs/promises";

import { build } from "esbuild";

const RUNTIME = "node_modules/onnxruntime-web";

async function bundle(platform, target) {
  const { metafile } = await build({
    entryPoints: [`src/${platform}/index.ts`, `src/${platform}/worker.ts`],
    outdir: `dist/${platform}`,
    platform,
    format: "esm",
    target,
    bundle: true,
    minify: platform === "browser",
    sourcemap: platform === "browser",
    metafile: true,
  });
  return Object.keys(metafile.inputs);
}

async function bundleForPhones() {
  const { peerDependencies } = JSON.parse(await readFile("package.json", "utf8"));
  await build({
    entryPoints: ["src/react-native/index.ts"],
    inject: ["src/react-native/globals.ts"],
    external: Object.keys(peerDependencies),
    outdir: "dist/react-native",
    format: "esm",
    target: "es2020",
    bundle: true,
  });
}

/** Return the name, version and licence of a bundled package. */
async function describeLicence(folder) {
  const { name, version, license } = JSON.parse(await readFile(`${folder}/package.json`, "utf8"));
  const file = (await readdir(folder)).find((entry) => /^licen[sc]e/i.test(entry));

  // ONNX Runtime's package has no licence file. Its notice is the comment with which its script begins.
  const text = file
    ? await readFile(`${folder}/${file}`, "utf8")
    : (await readFile("dist/browser/onnxruntime.js", "utf8")).split("*/")[0] + "*/";
  return `${name} ${version} (${license})\n\n${text}\n`;
}

await rm("dist", { recursive: true, force: true });
const inputs = [...(await bundle("browser", "es2022")), ...(await bundle("node", "node26"))];
await bundleForPhones();

// The script gets the ending .js, because many web servers send .mjs with a type that browsers refuse to run.
await copyFile(`${RUNTIME}/dist/ort.wasm.bundle.min.mjs`, "dist/browser/onnxruntime.js");
await copyFile(`${RUNTIME}/dist/ort-wasm-simd-threaded.wasm`, "dist/browser/onnxruntime.wasm");

const packages = new Set(inputs.flatMap((path) => path.match(/^.*node_modules\/(@[^/]+\/)?[^/]+/)?.[0] ?? []));
const licences = await Promise.all([...packages, RUNTIME].map(describeLicence));
await writeFile("dist/browser/LICENSES.txt", licences.join("\n"));
