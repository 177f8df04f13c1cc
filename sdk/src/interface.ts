/** What an app declares about its examples, so that it gets only the models that fit them. */

import * as v from "valibot";

import { fromText, toHex } from "./bytes.js";
import { sha256 } from "./cryptography.js";
import { HansaError, Refusal } from "./errors.js";
import type { GraphInterface } from "./protocol/documents.js";

/** A model must agree with every part that is given. One that has no names of features or classes fits any. */
export interface AppInterface {
  /** The shape of one example's input. */
  xShape?: readonly number[];
  /** The shape of one example's target. A class index has the shape `[]`. */
  yShape?: readonly number[];
  /** The names of the input's columns, in the app's order. */
  features?: readonly string[];
  /** The names of the classes, in the app's order. */
  classes?: readonly string[];
  /** Whether the model scales its inputs. An app that scales them itself declares false. */
  appliesScaling?: boolean;
}

const shape = v.optional(v.array(v.pipe(v.number(), v.integer())));
const names = v.optional(v.array(v.string()));
const interfaceSchema = v.strictObject({
  xShape: shape,
  yShape: shape,
  features: names,
  classes: names,
  appliesScaling: v.optional(v.boolean()),
});

export function readInterface(declared: AppInterface = {}): AppInterface {
  if (!v.safeParse(interfaceSchema, declared).success) {
    throw new HansaError(
      "bad_options",
      "interface takes the shapes xShape and yShape, the names features and classes, and appliesScaling",
    );
  }
  return declared;
}

/** Return the given parts as a request states them. Names are hashed, because a vocabulary is long. */
export async function summarizeInterface(declared: AppInterface): Promise<Record<string, string>> {
  const summary: Record<string, string> = {};
  if (declared.xShape !== undefined) {
    summary.x_shape = declared.xShape.join(",");
  }
  if (declared.yShape !== undefined) {
    summary.y_shape = declared.yShape.join(",");
  }

  for (const key of ["features", "classes"] as const) {
    if (declared[key]?.length) {
      summary[key] = toHex(await sha256(fromText(declared[key].join("\0"))));
    }
  }

  if (declared.appliesScaling !== undefined) {
    summary.applies_scaling = String(declared.appliesScaling);
  }
  return summary;
}

/** Throw a {@link Refusal} unless a model fits the app. */
export async function checkFit(
  { x, y, features, classes, applies_scaling: appliesScaling = false }: GraphInterface,
  declared: AppInterface = {},
): Promise<void> {
  const offered = await summarizeInterface({ xShape: x.shape, yShape: y.shape, features, classes, appliesScaling });
  const wanted = await summarizeInterface(declared);

  const differences = Object.keys(wanted).filter((key) => key in offered && offered[key] !== wanted[key]);
  if (differences.length > 0) {
    throw new Refusal("unfit", `the model differs from the app's interface in ${differences.join(" and ")}`);
  }
}
