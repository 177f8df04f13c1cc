/** The app's examples, and their conversion to the tensors that a model's graphs take. */

import { HansaError, UnfitValues } from "./errors.js";
import type { ExampleTensor, GraphInterface } from "./protocol/documents.js";

type NumericArray = ArrayLike<number> | ArrayLike<bigint>;
type Nested = number | bigint | NumericArray | readonly Nested[];

/** One entry per example, as nested arrays of the model's shape; or one flat typed array with all examples in row-major order. */
export type Rows = readonly Nested[] | NumericArray;

/** Inputs and their targets. A classifier's target is the index of a class. */
export interface Examples {
  x: Rows;
  y: Rows;
}

/** The examples to train on. Loss and accuracy are measured on `test` if it has any, and on these otherwise. */
export interface DeviceExamples extends Examples {
  test?: Examples;
}

export type TensorData = Float32Array | Float64Array | BigInt64Array;

/** Examples whose shapes and types have been checked. */
export interface PackedExamples {
  count: number;
  x: TensorData;
  y: TensorData;
}

export function countElements(tensor: ExampleTensor): number {
  return tensor.shape.reduce((product, length) => product * length, 1);
}

export function allocate(tensor: ExampleTensor, count: number): TensorData {
  const length = count * countElements(tensor);
  return new { float32: Float32Array, float64: Float64Array, int64: BigInt64Array }[tensor.dtype](length);
}

export function packExamples(examples: Examples, graph: GraphInterface): PackedExamples {
  const x = packRows(examples.x, graph.x, "x");
  const y = packRows(examples.y, graph.y, "y");

  const count = x.length / countElements(graph.x);
  const targetCount = y.length / countElements(graph.y);
  if (count !== targetCount) {
    throw new HansaError("bad_examples", `x has ${count} examples and y has ${targetCount}; give one target per input`);
  }

  const classCount = graph.classes.length;
  const hasClassIndices = classCount > 0 && graph.y.shape.length === 0 && y instanceof BigInt64Array;
  if (hasClassIndices && y.some((index) => index < 0 || index >= classCount)) {
    throw new UnfitValues(`y must hold indices of the model's classes, from 0 to ${classCount - 1}`);
  }
  return { count, x, y };
}

/** Return inputs with placeholder targets, which the inference graph needs even for a prediction. */
export function packInputs(rows: Rows, graph: GraphInterface): PackedExamples {
  const x = packRows(rows, graph.x, "x");
  const count = x.length / countElements(graph.x);
  return { count, x, y: allocate(graph.y, count) };
}

function packRows(rows: Rows, tensor: ExampleTensor, name: string): TensorData {
  function reject(problem: string): never {
    const expected = `each example's ${name} must be ${tensor.dtype} of shape [${tensor.shape.join(", ")}]`;
    throw new HansaError("bad_examples", `${name} ${problem}; for this model, ${expected}`);
  }

  if (!isArray(rows)) {
    reject("is not an array");
  }

  const isFlat = ArrayBuffer.isView(rows);
  const count = isFlat ? rows.length / countElements(tensor) : rows.length;
  if (!Number.isInteger(count)) {
    reject(`has ${rows.length} elements, which is not a whole number of examples`);
  }

  const packed = allocate(tensor, count);
  let offset = 0;

  function append(value: unknown, shape: readonly number[], depth: number): void {
    if (depth < shape.length) {
      if (!isArray(value) || value.length !== shape[depth]) {
        reject(
          `has ${isArray(value) ? `an array of length ${value.length}` : "a single value"} in place of an array of length ${shape[depth]}`,
        );
      }
      for (let index = 0; index < value.length; index++) {
        append(value[index], shape, depth + 1);
      }
    } else if (typeof value !== "number" && typeof value !== "bigint") {
      reject(`has ${isArray(value) ? "an array" : `a value of type ${typeof value}`} in place of a number`);
    } else if (!(packed instanceof BigInt64Array)) {
      packed[offset++] = Number(value);
    } else if (Number.isInteger(Number(value))) {
      packed[offset++] = BigInt(value);
    } else {
      throw new UnfitValues(`${name} has a number that is not an integer, and this model takes int64`);
    }
  }

  append(rows, isFlat ? [rows.length] : [count, ...tensor.shape], 0);
  return packed;
}

function isArray(value: unknown): value is ArrayLike<unknown> {
  return Array.isArray(value) || (ArrayBuffer.isView(value) && "length" in value);
}
