"""The starter plan for the sites' chats: LoRA on a pretrained language model, with a secure sum and DP-SGD for each person."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from hansa.config.file_patterns import match_paths
from hansa.config.registry import PRETRAINED
from hansa.config.source_strings import Source
from hansa.config.toml import format_key, inline
from hansa.core.plurals import format_count
from hansa.data import load
from hansa.data.lazy.text_files import detect_format
from hansa.data.lazy.text_persons import guess_person_field
from hansa.data.lazy.text_source import open_records
from hansa.data.lazy.tokens import TextDataset
from hansa.data.option_values import parse_count
from hansa.data.readers.csv import CsvDialect
from hansa.errors import ConfigError
from hansa.learners.optimizers import SGD, AdamW
from hansa.learners.torch import adapter_settings
from hansa.learners.torch.adapter_settings import AdapterSettings
from hansa.learners.torch.model.lora import LoRA
from hansa.starter.chat_example import describe_example
from hansa.starter.chats import DRAFT_FOR_CHATS, ChatDraft
from hansa.starter.data_table import STAND_IN_SITES, name_sites, relate_path
from hansa.starter.guesses import Guess
from hansa.starter.names import name_after

_EPSILON: Final = 8.0
_TRAINING_SHARE: Final = 0.8
"""What the default test fraction of a simulation and of a node leaves to the training."""

_PLAN: Final = """\
# Try this plan on your machine: hansa simulate {plan_name}
name = "{name}"
purpose = "Fine-tune a language model on the sites' chats."

[protocol]
name = "fedavg"
rounds = {rounds}
deadline = 3600.0                 # the seconds that a site may take for a round
evaluation = {{ every = 0 }}        # only the last model is scored, which saves time

# The settings below follow from the base and from about {people}. If the real sites have far more or fewer, run
# hansa init on files of their size.
[learner]
name = "torch"
model = {model}
optimizer = {optimizer}
batch_size = {batch_size}
steps = {steps:<25} # in each round
{clipping}
# By default a secure sum hides each site's update, but not their mean.
{privacy}
[data]                            # the sites of a simulation; on a node, the owner binds the file
source = {source}
{sites}

[simulation]
baselines = true                  # also train a site alone{without_dp}, which takes longer
baseline_parties = 1
"""
_PRIVACY: Final = """
[privacy]
epsilon = {epsilon:<23} # the budget of the whole run
delta = {delta:g}
unit = "example"                  # protects {unit}
noise = "own"                     # "shared" needs less noise, but relies on the other sites to add their share
"""


class _Site(NamedTuple):
    """One file's examples, and the number of their persons."""

    dataset: TextDataset
    n_people: int


def draft_for_chats(
    data: Sequence[str], base: str, plan: Path, *, private: bool, on_step: Callable[[str], None]
) -> ChatDraft:
    """Return the plan that fine-tunes a base on the sites' files.

    Args:
        data: paths or patterns, each match of which is one site's file. The first may carry options of ``text:``.
        base: a model's name on the Hugging Face Hub, or its folder.
        plan: where the plan will be written.
        private: whether the sites train with DP-SGD.
        on_step: announces a step that may take long.

    Raises:
        ConfigError: there are no files, a record cannot be trained on, or the base is no language model.
    """
    source = Source.parse_argument(data[0])
    paths = _find_sites([source.location, *data[1:]])
    options = source.options_with_blanks

    guesses = []
    if "person" not in options:
        skiprows = parse_count("skiprows", options.get("skiprows", 0))
        dialect = CsvDialect(
            delimiter=options.get("delimiter", ""), encoding=options.get("encoding", ""), skiprows=skiprows
        )
        records = [open_records(str(path), options.get("format", ""), dialect) for path in paths]
        options["person"] = guess_person_field(records)
        guesses.append(_make_guess(options["person"]))
    options = {option: value for option, value in options.items() if value}

    base = base.removeprefix(PRETRAINED)
    on_step(f"Reading {base}, which is downloaded unless it is cached")
    unit = _measure_unit(base)
    sites = {name: _read_site(path, base, options) for name, path in zip(name_sites(paths), paths, strict=True)}

    # A single file stands for the data of all sites.
    parts = 1 if len(sites) > 1 else STAND_IN_SITES
    people = [_count_training(site.n_people, parts) for site in sites.values()] * parts
    examples = [_count_training(len(site.dataset), parts) for site in sites.values()] * parts

    delta = _choose_delta(max(people))
    if private:
        settings = adapter_settings.derive_private(unit, people, _EPSILON, delta)
    else:
        settings = adapter_settings.derive_open(unit, examples)

    summary = _describe_sites(sites, names_persons="person" in options)
    summary += describe_example(next(iter(sites.values())).dataset)
    if private:
        summary += _describe_shortage(people, delta)

    text = _write_plan(plan, base, paths, options, settings, delta=delta, n_people=sum(people))
    return ChatDraft(text, summary, guesses)


def _find_sites(patterns: Sequence[str]) -> list[Path]:
    """Return each site's file or folder. A single folder stands for the files in it."""
    matches = []
    for pattern in patterns:
        paths = sorted(map(Path, match_paths(pattern)))
        if not paths:
            raise ConfigError(f"nothing is at {pattern}; name each site's file, as in --data 'chats/*.jsonl'")
        matches += paths

    if len(matches) == 1 and matches[0].is_file():
        return matches
    if len(matches) == 1:
        matches = sorted(matches[0].iterdir())

    # A pattern also matches the folder's other files, such as a README or notes.
    visible = [path for path in matches if not path.name.startswith(".")]
    structured = [path for path in visible if path.is_dir() or detect_format(path) not in ("", "txt")]
    sites = structured or [path for path in visible if detect_format(path) and path.stem.lower() != "readme"]
    if not sites:
        raise ConfigError(f"{patterns[0]} has no jsonl, json, csv or txt file; name one for each site")
    return sites


def _make_guess(person: str) -> Guess:
    if person:
        return Guess(f"{person} identifies a person", "another field does", "person", "FIELD")
    return Guess("each record is of another person", "a field identifies people", "person", "FIELD")


def _measure_unit(base: str) -> float:
    model = LoRA(base=PRETRAINED + base)
    _, config = model.read_config()
    return adapter_settings.compute_unit(model.measure_weight_scale(), config.get_text_config().hidden_size)


def _read_site(path: Path, base: str, options: Mapping[str, str]) -> _Site:
    """Read a file as the run will, so that a record that cannot be trained on is refused now."""
    data: Any = load(str(Source("text", str(path))), **{**options, "tokenizer": base, "task": "causal_lm"})
    return _Site(data.train.open(), data.n_source_persons)


def _count_training(size: int, parts: int) -> int:
    return max(1, round(_TRAINING_SHARE * size / parts))


def _choose_delta(people: int) -> float:
    """Return a power of ten that is at most 1e-5, and well below one over a site's number of people."""
    return min(1e-5, float(f"1e-{len(str(people)) + 1}"))


def _describe_sites(sites: Mapping[str, _Site], *, names_persons: bool) -> list[str]:
    lines = []
    for name, (dataset, n_people) in sites.items():
        lengths = [len(dataset[index]["input_ids"]) for index in range(len(dataset))]
        owners = f" of {format_count(n_people, 'person', 'people')}" if names_persons else ""
        sizes = f"typically {median(lengths):,.0f} tokens, at most {max(lengths):,}"
        lines.append(f"{name}: {format_count(len(dataset), 'example')}{owners}; {sizes}")
    return lines


def _describe_shortage(people: Sequence[int], delta: float) -> list[str]:
    """Return the warning that the noise will drown what the sites' people teach; nothing if it need not."""
    needed = adapter_settings.estimate_people_needed(_EPSILON, delta, len(people), shares_noise=False)
    if sum(people) >= needed:
        return []

    warning = (
        f"The sites would train on about {sum(people):,} people, and with differential privacy even a simple task takes"
        f" about {needed:,}. The simulation shows what the model learns."
    )
    return [warning]


def _write_plan(
    plan: Path,
    base: str,
    paths: Sequence[Path],
    options: Mapping[str, str],
    settings: AdapterSettings,
    *,
    delta: float,
    n_people: int,
) -> str:
    """Return the plan's text, with paths that start at its folder."""
    name = name_after(paths[0].absolute().parent.name if len(paths) > 1 else paths[0].stem, "chats")
    if os.path.isdir(base) and not os.path.isabs(base):
        base = "./" + relate_path(base, plan.parent)

    query = urlencode({**options, "tokenizer": base, "task": "causal_lm"}, safe="/:@")
    locations = [relate_path(str(path), plan.parent) for path in paths]
    if len(paths) == 1:
        source = Source("text", locations[0], query)
        sites = f'parties = {STAND_IN_SITES}\npartition = "iid"'
    else:
        source = Source("text", "", query)
        entries = zip(name_sites(paths), locations, strict=True)
        sites = "\n".join(f"sites.{format_key(site)} = {inline({'path': path})}" for site, path in entries)

    rank = adapter_settings.RANK
    model = {"name": "lora", "base": PRETRAINED + base, "rank": rank, "alpha": rank, "freeze_a": True}

    is_private = settings.clip_norm is not None
    protected = f"all records with the same {options['person']}" if "person" in options else "one record"
    privacy = _PRIVACY.format(epsilon=_EPSILON, delta=delta, unit=protected)
    return _PLAN.format(
        plan_name=plan.name,
        name=name,
        rounds=adapter_settings.ROUNDS,
        people=format_count(n_people, "person", "people"),
        model=inline({**model, "target_modules": ["all-linear"]}),
        optimizer=inline(_describe_optimizer(settings.optimizer)),
        batch_size=settings.batch_size,
        steps=settings.steps,
        clipping=f"dp_sgd = {inline({'max_grad_norm': settings.clip_norm})}\n" if is_private else "",
        privacy=privacy if is_private else "",
        source=inline(str(source)),
        sites=sites,
        without_dp=", and all without DP" if is_private else "",
    )


def _describe_optimizer(optimizer: SGD | AdamW) -> dict[str, Any]:
    """Return an optimizer's table, without the settings that it leaves at their defaults."""
    schedule = {"name": "linear", "total": adapter_settings.ROUNDS, "floor": adapter_settings.FINAL_RATE}
    name = "sgd" if isinstance(optimizer, SGD) else "adamw"
    return {"name": name, "learning_rate": optimizer.learning_rate, "schedule": schedule}


DRAFT_FOR_CHATS.provide(draft_for_chats)
