"""learners/hugging_face: a party's round against the plain ``Trainer`` program, for SmolLM2-135M with LoRA.

Each side runs in a process of its own, on one thread, in float32. After one step to warm up, it trains for 8 steps of 4
sequences of 64 tokens. Hansa's round includes loading the adapters, restoring and saving the optimizer, and computing the
update, but not the network. Time is CPU time; memory is the process's peak resident size. The model is downloaded.
"""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from bench.figure import Figure, Figures, Size, Unavailable

BASE: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
BATCH = 4
LENGTH = 64


def make_model() -> Any:
    """Return the base with LoRA adapters of rank 8."""
    import peft
    import transformers

    base = transformers.AutoModelForCausalLM.from_pretrained(BASE, dtype="float32")
    return peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", r=8))


def make_trainer(model: Any, folder: str, steps: int) -> Any:
    """Return a trainer for ``steps`` steps on synthetic tokens."""
    import transformers

    rows = [{key: list(range(row, row + LENGTH)) for key in ("input_ids", "labels")} for row in range(64)]
    arguments = transformers.TrainingArguments(
        folder, max_steps=steps, per_device_train_batch_size=BATCH, save_strategy="no", disable_tqdm=True, use_cpu=True
    )
    return transformers.Trainer(model, arguments, train_dataset=rows)


def _prepare_plain(folder: str, steps: int) -> Callable[[], object]:
    trainer = make_trainer(make_model(), folder, 1)
    trainer.train()
    trainer.args.max_steps = steps
    train: Callable[[], object] = trainer.train
    return train


def _prepare_round(folder: str, steps: int) -> Callable[[], object]:
    from hansa.core.examples import LocalData
    from hansa.core.learner import LocalWork
    from hansa.core.rng import Key
    from hansa.core.site import Site
    from hansa.learners import HuggingFace

    learner = HuggingFace(model=make_model, trainer=make_trainer)
    key = Key.root(0)
    data = LocalData(None, options={"folder": folder, "steps": steps}).at(Site("north", Path(folder), rounds=2))
    params = learner.init(key, LocalData.empty())
    learner.fit(params, data, LocalWork(round=1, steps=1), key)

    return lambda: learner.fit(params, data, LocalWork(round=2), key)


def _run_side(side: str, steps: int) -> None:
    import torch

    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        train = (_prepare_plain if side == "plain" else _prepare_round)(folder, steps)
        start = time.process_time()
        train()
        print(json.dumps([time.process_time() - start, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024]))


def measure(size: Size) -> Figures:
    """Measure both sides."""
    results = []
    for side in ("hansa", "plain"):
        command = [sys.executable, "-m", "bench.learners.hugging_face", side, str(size.of(8, 1))]
        process = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
        if process.returncode:
            raise Unavailable(f"{BASE} cannot be trained: {process.stderr.strip().splitlines()[-1:]}")
        results.append(json.loads(process.stdout.splitlines()[-1]))

    (seconds, memory), (plain_seconds, plain_memory) = results
    return [
        Figure("learners/hugging_face", seconds, "s", "plain Trainer", plain_seconds),
        Figure("learners/hugging_face/memory", memory, "MiB", "plain Trainer", plain_memory),
    ]


if __name__ == "__main__":
    _run_side(sys.argv[1], int(sys.argv[2]))
