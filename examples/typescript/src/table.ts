/** The party's local data: a CSV file with numeric features and one label column. */

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import { HansaError } from "./errors.js";
import type { DataShape } from "./messages.js";

export interface Row {
  x: number[];
  /** The label, as an index into `classes`. */
  y: number;
}

export interface Table {
  features: string[];
  classes: string[];
  rows: Row[];
}

/** Read a CSV file with a header row and no quoted fields. */
export function readTable(path: string, target: string): Table {
  const [header = [], ...lines] = readFileSync(path, "utf8")
    .split(/\r?\n/)
    .filter((line) => line !== "")
    .map((line) => line.split(","));
  const column = header.indexOf(target);
  if (column < 0) throw new HansaError("DataError", `${path} has no column '${target}'`);
  const features = header.filter((_, place) => place !== column);
  const classes = [...new Set(lines.map((cells) => cells[column] ?? ""))].sort();
  const rows = lines.map((cells, line) => {
    const x = cells.filter((_, place) => place !== column).map((cell) => (cell.trim() === "" ? NaN : Number(cell)));
    if (cells.length !== header.length || !x.every(Number.isFinite)) {
      throw new HansaError("DataError", `${path}, row ${line + 1}: expected ${features.length} numbers and a label`);
    }
    return { x, y: classes.indexOf(cells[column] ?? "") };
  });
  return { features, classes, rows };
}

/** Return the data shape that the hub compares across parties. */
export function shapeOf({ features, classes }: Table): DataShape {
  const list = (names: string[]) => `[${names.map((name) => JSON.stringify(name)).join(", ")}]`;
  const json = `[${list(features)}, ${list(classes)}]`.replace(
    /[^ -~]/g,
    (letter) => `\\u${letter.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
  return {
    features: [BigInt(features.length)],
    tokens: false,
    targets: [],
    classes: BigInt(classes.length),
    names: createHash("sha256").update(json).digest("hex"),
    standardize: undefined,
    codes: undefined,
    folded: undefined,
    units: undefined,
  };
}
