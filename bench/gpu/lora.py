"""gpu/lora: a round of LoRA at three sites with a secure sum, against a plain ``peft`` loop on the same tokens.

The bases have the shapes of Llama 3.2 1B and Llama 3 8B, with random bfloat16 weights. The adapters have rank 16, on all
linear layers. Each site has 32 texts of 250 to 500 tokens, and trains with AdamW in batches of four. The secure sum is
measured emulated and in full, and the loop aggregates nothing. The checkpoints take 19 GB, and stay in the suites'
installation folder.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Final

import numpy as np
import torch
from torch.nn.utils.rnn import pad_sequence

import hansa as hs
from bench.figure import Figure
from bench.gpu.clock import RoundClock, find_device, time_simulation
from bench.gpu.runner import Runner, on_card
from bench.work import install_dir

ROUNDS: Final = 3
_SITES: Final = ("north", "south", "west")
_BATCH: Final = 4
_RANK: Final = 16
_RATE: Final = 0.0002
_WORDS: Final = 1000
_END_OF_TEXT: Final = _WORDS - 1
_IGNORED_LABEL: Final = -100
_PLAN: Final = """\
protocol = {{ name = "fedavg", rounds = {rounds}, evaluation = {{ every = 0, parties = 0 }} }}
aggregation = [{{ name = "clip", clip_norm = 20.0 }}, {{ name = "secure_sum" }}]

[learner]
name = "torch"
model = {{ name = "lora", base = "hf:{base}", rank = {rank}, target_modules = ["all-linear"] }}
optimizer = {{ name = "adamw", learning_rate = {rate} }}
batch_size = {batch}

[data]
source = "text:?tokenizer={base}"
test = 0.0
sites.north = {{ path = "north.jsonl" }}
sites.south = {{ path = "south.jsonl" }}
sites.west = {{ path = "west.jsonl" }}
"""


@dataclass(frozen=True)
class Llama:
    """A base model, and the texts on which it is tuned.

    Args:
        name: the last part of the case's name.
        width, mlp_width, layers, vocabulary: the model's dimensions.
        is_tied: whether the output layer shares the embedding's weights.
        texts, longest: the number of texts of a site, and the limit on their tokens.
    """

    name: str
    width: int
    mlp_width: int
    layers: int
    vocabulary: int = 128_256
    is_tied: bool = False
    texts: int = 32
    longest: int = 500

    @property
    def folder(self) -> Path:
        """The folder of the checkpoint, the texts and the plan."""
        return install_dir().resolve() / f"llama-{self.name}"

    def make_texts(self) -> dict[str, list[list[int]]]:
        """Return the tokens of each site's texts, without the one that ends a text."""
        random = np.random.default_rng(0)
        texts = {}
        for site in _SITES:
            lengths = random.integers(self.longest // 2, self.longest, size=self.texts)
            texts[site] = [random.integers(1, _END_OF_TEXT, size=length).tolist() for length in lengths]
        return texts

    def write(self) -> None:
        """Write the checkpoint and the texts, unless an earlier run has."""
        stamp = self.folder / ".made"
        if stamp.exists() and stamp.read_text(encoding="ascii") == repr(self):
            return

        self._write_model()
        _write_tokenizer(self.folder / "base")
        _write_texts(self.folder, self.make_texts())
        stamp.write_text(repr(self), encoding="ascii")

    def _write_model(self) -> None:
        import transformers

        config = transformers.LlamaConfig(
            hidden_size=self.width,
            intermediate_size=self.mlp_width,
            num_hidden_layers=self.layers,
            num_attention_heads=32,
            num_key_value_heads=8,
            vocab_size=self.vocabulary,
            tie_word_embeddings=self.is_tied,
        )
        with find_device():  # the host would take minutes to draw the weights
            model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
        model.save_pretrained(self.folder / "base")


LLAMAS: Final = {
    "1b": Llama("1b", width=2048, mlp_width=8192, layers=16, is_tied=True),
    "8b": Llama("8b", width=4096, mlp_width=14336, layers=32),
}
CASES: Final = {f"gpu/lora/{name}": llama for name, llama in LLAMAS.items()}


def _write_tokenizer(folder: Path) -> None:
    """Write a tokenizer that reads each number as the token of that number."""
    import tokenizers
    import transformers

    vocabulary = {str(token): token for token in range(_WORDS)}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, unk_token=str(0)))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token=str(_END_OF_TEXT)).save_pretrained(folder)


def _write_texts(folder: Path, texts: Mapping[str, list[list[int]]]) -> None:
    for site, rows in texts.items():
        lines = [json.dumps({"text": " ".join(map(str, tokens))}) for tokens in rows]
        (folder / f"{site}.jsonl").write_text("\n".join(lines), encoding="ascii")


def time_hansa(llama: Llama, rounds: int = ROUNDS, is_emulated: bool = True) -> list[float]:
    """Return the seconds of each round in Hansa, with a secure sum that is emulated or runs all three sites' cryptography."""
    llama.write()
    base = (llama.folder / "base").as_posix()
    plan = _PLAN.format(rounds=rounds, base=base, rank=_RANK, rate=_RATE, batch=_BATCH)

    plan_file = llama.folder / "plan.toml"
    plan_file.write_text(plan, encoding="utf-8")
    return time_simulation(hs.Plan.load(plan_file), emulate_secure_sums=is_emulated)


def time_peft(llama: Llama, rounds: int = ROUNDS) -> list[float]:
    """Return the seconds of each pass of a plain loop over all sites' texts."""
    import peft
    import transformers

    llama.write()
    sites = [[torch.tensor([*tokens, _END_OF_TEXT]) for tokens in rows] for rows in llama.make_texts().values()]
    random = np.random.default_rng(0)

    clock = RoundClock()
    device = find_device()
    base = transformers.AutoModelForCausalLM.from_pretrained(llama.folder / "base", dtype=torch.bfloat16).to(device)
    model = peft.get_peft_model(base, peft.LoraConfig(r=_RANK, target_modules="all-linear")).train()
    adapters = [parameter for parameter in model.parameters() if parameter.requires_grad]

    for _ in range(rounds):
        for texts in sites:
            optimizer = torch.optim.AdamW(adapters, _RATE)
            for rows in random.permutation(len(texts)).reshape(-1, _BATCH):
                batch = [texts[row] for row in rows]
                labels = pad_sequence(batch, batch_first=True, padding_value=_IGNORED_LABEL).to(device)

                # A causal model never attends to padding at the end, so it needs no mask.
                optimizer.zero_grad()
                model(input_ids=labels.clamp(min=0), labels=labels, use_cache=False).loss.backward()
                optimizer.step()
        clock.end_round()

    return clock.seconds


def compare(runner: Runner) -> Iterator[Figure]:
    """Measure the selected models."""
    for case, llama in CASES.items():
        if runner.size.quick:
            llama = Llama(f"{llama.name}-quick", 128, 128, 1, _WORDS, llama.is_tied, texts=_BATCH, longest=20)

        if runner.selects(case):
            with runner.isolate(case):
                yield from _compare_case(runner, case, llama)


def _compare_case(runner: Runner, case: str, llama: Llama) -> Iterator[Figure]:
    rounds = runner.count_rounds(ROUNDS)
    llama.write()  # here, so that it counts towards no contender's memory

    theirs = runner.run(case, "reference", partial(time_peft, llama, rounds))
    reference = on_card(f"peft {version('peft')} loop")

    for contender, name in (("hansa", case), ("secure", f"{case}/secure")):
        ours = runner.run(case, contender, partial(time_hansa, llama, rounds, is_emulated=contender == "hansa"))
        if ours is None or theirs is None:
            continue

        yield Figure(name, 1000 * ours.round_seconds, "ms/round", reference, 1000 * theirs.round_seconds)
        if contender == "hansa" and torch.cuda.is_available():
            yield Figure(f"{case}/memory", ours.peak_memory, "MiB", reference, theirs.peak_memory)
