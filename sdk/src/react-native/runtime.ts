/** The jobs on a phone. They run on the JavaScript thread, and ONNX Runtime computes each batch on a thread of its own. */

import type * as Ort from "onnxruntime-common";
import { InferenceSession, Tensor } from "onnxruntime-react-native";

import type { Bytes } from "../bytes.js";
import type { WorkerHost } from "../training/engine.js";
import type { RunGraph } from "../training/computations.js";
import { JobRunner, runSession } from "../training/job-runner.js";
import type { JobMessage } from "../training/jobs.js";
import { waitForNativeCall } from "./event-loop.js";

export const nativeRuntime: WorkerHost = {
  runtimeUrl: "",
  wasmUrl: "",
  remedy: "check that the app's native build includes onnxruntime-react-native, which Expo Go lacks",

  start(onReply) {
    const sessions: Ort.InferenceSession[] = [];
    const runner = new JobRunner(
      onReply,
      async ({ content }) => {
        const { session, run } = await openSession(content);
        sessions.push(session);
        return run;
      },
      waitForNativeCall,
    );

    return {
      post: (message) => void runner.handle(copyParameters(message)),
      terminate() {
        for (const session of sessions.splice(0)) {
          session.release().catch(() => undefined);
        }
      },
    };
  },
};

export async function openSession(graph: Bytes): Promise<{ session: Ort.InferenceSession; run: RunGraph }> {
  const session = await InferenceSession.create(toWholeBuffer(graph));

  const run: RunGraph = (feeds) => {
    const copies = Object.entries(feeds).map(
      ([name, feed]) => [name, { ...feed, data: toWholeBuffer(feed.data) }] as const,
    );
    return runSession({ Tensor }, session, Object.fromEntries(copies));
  };
  return { session, run };
}

/** The native binding reads an array's buffer from its start, so it would misread a view of a part. */
function toWholeBuffer<View extends ArrayBufferView & { slice(): unknown }>(view: View): View {
  return view.byteLength === view.buffer.byteLength ? view : (view.slice() as View);
}

/** Training changes its parameters in place, because a worker receives a copy of each message. */
function copyParameters(message: JobMessage): JobMessage {
  return message.kind === "train"
    ? { ...message, input: { ...message.input, parameters: message.input.parameters.slice() } }
    : message;
}
