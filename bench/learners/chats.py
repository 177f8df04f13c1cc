"""learners/chats: LoRA on SmolLM2-135M and a ``text:`` source, against Opacus with DP and a plain ``peft`` loop without.

Each side runs in a process of its own, on one thread, in float32, with adapters of rank 8 on all linear layers. The chats
have 40 to 90 tokens, and all sides use the same ones. A private step takes 24 chats, which Opacus gets in microbatches of 8.
A round without DP has 3 steps of 8 chats. Both peers pad a batch to its longest chat, and ask the model for its loss or
logits, as their tutorials do. Hansa's side includes tokenizing, loading the adapters and computing the update, and with DP it
draws secure noise. Time is the CPU time of a second call, and memory is the process's peak resident size.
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
from bench.learners.hugging_face import BASE

_MICROBATCH: Final = 8


def _load_chats(folder: Path, count: int) -> Any:
    import hansa as hs

    with (folder / "chats.jsonl").open("w", encoding="utf-8") as file:
        for number in range(count):
            question = "My parcel is late. " * (1 + number % 7)
            answer = "Ask our shipping team. " * (1 + number % 3)
            print(json.dumps({"prompt": question, "response": answer}), file=file)

    return hs.data.load(f"text:{folder / 'chats.jsonl'}", tokenizer=BASE).train


def _prepare_hansa(data: Any, *, is_private: bool) -> Callable[[], object]:
    import hansa as hs
    from hansa.core.learner import LocalWork
    from hansa.core.rng import Key
    from hansa.privacy.dp_sgd import DPSGDConfig

    learner = hs.learners.Torch(
        model=hs.learners.LoRA(base=f"hf:{BASE}", target_modules=("all-linear",)),
        optimizer=hs.AdamW(0.001),
        batch_size=len(data) if is_private else _MICROBATCH,
        dp_sgd=DPSGDConfig(noise_multiplier=1.0) if is_private else None,
        device="cpu",
    )
    params = learner.init(Key.root(0), data)
    return lambda: learner.fit(params, data, LocalWork(), Key.of_secret(bytes(32)))


def _prepare_peer(data: Any, *, is_private: bool) -> Callable[[], object]:
    import peft
    import torch
    import transformers

    dataset = data.open()
    samples = [dataset[index] for index in range(len(dataset))]
    batches = [
        dataset.collate_fn(samples[first : first + _MICROBATCH]) for first in range(0, len(samples), _MICROBATCH)
    ]

    base = transformers.AutoModelForCausalLM.from_pretrained(BASE, dtype="float32")
    model: Any = peft.get_peft_model(base, peft.LoraConfig(r=8, target_modules="all-linear")).train()
    optimizer: Any = torch.optim.AdamW(
        [parameter for parameter in model.parameters() if parameter.requires_grad], 0.001
    )

    def train_plainly() -> None:
        for batch in batches:
            optimizer.zero_grad()
            model(**batch, use_cache=False).loss.backward()
            optimizer.step()

    if not is_private:
        return train_plainly

    from opacus import GradSampleModule
    from opacus.optimizers import DPOptimizer

    model = GradSampleModule(model)
    optimizer = DPOptimizer(optimizer, noise_multiplier=1.0, max_grad_norm=1.0, expected_batch_size=len(samples))

    def take_private_step() -> None:
        for batch in batches:
            optimizer.zero_grad()
            model(**batch, use_cache=False).loss.backward()
            optimizer.signal_skip_step(batch is not batches[-1])
            optimizer.step()

    return take_private_step


def _run_side(side: str, is_private: bool, count: int) -> None:
    import torch

    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        prepare = _prepare_hansa if side == "hansa" else _prepare_peer
        train = prepare(_load_chats(Path(folder), count), is_private=is_private)
        train()

        start = time.process_time()
        train()
        print(json.dumps([time.process_time() - start, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024]))


def _measure_side(side: str, case: str, count: int) -> tuple[float, float]:
    command = [sys.executable, "-m", "bench.learners.chats", side, case, str(count)]
    process = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    if process.returncode:
        raise Unavailable(f"{BASE} cannot be trained: {process.stderr.strip().splitlines()[-1:]}")

    seconds, memory = json.loads(process.stdout.splitlines()[-1])
    return seconds, memory


def measure(size: Size) -> Figures:
    """Measure Hansa and its peer, with DP and without."""
    figures = []
    for case, peer in (("private", "Opacus"), ("open", "plain peft loop")):
        seconds, memory = _measure_side("hansa", case, size.of(24, 2))
        peer_seconds, peer_memory = _measure_side("peer", case, size.of(24, 2))
        figures.append(Figure(f"learners/chats/{case}", seconds, "s", peer, peer_seconds))
        figures.append(Figure(f"learners/chats/{case}/memory", memory, "MiB", peer, peer_memory))
    return figures


if __name__ == "__main__":
    _run_side(sys.argv[1], sys.argv[2] == "private", int(sys.argv[3]))
