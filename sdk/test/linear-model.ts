/** The two graphs of a linear regression with two parameters, whose training can be followed by hand. */

import protobuf from "../node_modules/onnxruntime-web/lib/onnxjs/ort-schema/protobuf/onnx.js";

const ROWS = 4;

export const INTERFACE = { rows: ROWS, x: { dtype: "float32", shape: [2] }, y: { dtype: "float32", shape: [] } };

/** Each step is an output, its operator and its inputs. The loss is the mean squared error. */
const STEPS = [
  ["output", "MatMul", "x", "parameters"],
  ["error", "Sub", "output", "y"],
  ["count", "ReduceSum", "weight"],
  ["share", "Div", "weight", "count"],
  ["weighted", "Mul", "error", "share"],
  ["loss", "MatMul", "weighted", "error"],
  ["slope", "Add", "weighted", "weighted"],
  ["gradient", "MatMul", "slope", "x"],
];

const SHAPES: Record<string, number[]> = {
  parameters: [2],
  x: [ROWS, 2],
  y: [ROWS],
  weight: [ROWS],
  output: [ROWS],
  loss: [],
  gradient: [2],
};

function describe(name: string) {
  const dim = SHAPES[name].map((dimValue) => ({ dimValue }));
  return { name, type: { tensorType: { elemType: 1, shape: { dim } } } };
}

function encodeGraph(outputs: string[]): Uint8Array {
  const graph = {
    name: "linear",
    node: STEPS.map(([output, opType, ...input]) => ({ output: [output], opType, input })),
    input: ["parameters", "x", "y", "weight"].map(describe),
    output: outputs.map(describe),
  };
  return protobuf.onnx.ModelProto.encode({ irVersion: 8, opsetImport: [{ version: 17 }], graph }).finish();
}

export const TRAINING_GRAPH = encodeGraph(["loss", "gradient"]);
export const INFERENCE_GRAPH = encodeGraph(["output", "loss"]);

/** From the parameters (0, 0), the loss on these is 2.5 and the gradient (-1, -2). */
export const EXAMPLES = {
  x: [
    [1, 0],
    [0, 1],
  ],
  y: [1, 2],
};
