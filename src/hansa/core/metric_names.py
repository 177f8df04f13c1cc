"""The only code that takes the name of a run's metric apart.

A round's report, a run folder and ``Run.metrics`` hold a flat dictionary, whose names are public. A name has up to four
parts, as in ``party_unseen_accuracy_worst_decile``: the split, ``unseen``, the stem and the statistic.
:func:`parse_metric_name` returns them as fields, and :func:`read_figures` turns a whole dictionary into records.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final, Literal, TypeAlias, final, get_args

Split: TypeAlias = Literal["train", "test", "party", "device", "received", "validation", "attack", ""]
"""Where a metric was measured. It is empty for a figure of the run itself, such as ``epsilon``."""
Statistic: TypeAlias = Literal["mean", "median", "worst_decile", "standard_error", ""]
"""What an entry says about a metric. It is empty for the metric's own value."""

SPREAD_STATISTICS: Final[tuple[Statistic, ...]] = ("mean", "median", "worst_decile")
"""The statistics of a metric's spread over the parties."""
MODELS: Final = ("common", "tuned", "prior", "local", "neighbours", "own", "other")
"""The words with which personalization baselines and cross-site evaluation name the model that a metric measures."""


@final
@dataclass(frozen=True)
class MetricName:
    """The parts of a metric's name, which ``str`` joins again.

    >>> str(MetricName("party", "f1", "median", is_unseen=True))
    'party_unseen_f1_median'

    Args:
        split: where the metric was measured.
        stem: its name in the evaluation of the learner or the site.
        statistic: what the entry says about it.
        is_unseen: whether it covers the parties that did not train.
    """

    split: Split
    stem: str
    statistic: Statistic = ""
    is_unseen: bool = False

    def __str__(self) -> str:
        return f"{self.split}_{self.without_split}" if self.split else self.without_split

    @property
    def without_split(self) -> str:
        """The name without its split."""
        group = "unseen_" if self.is_unseen else ""
        ending = f"_{self.statistic}" if self.statistic else ""
        return f"{group}{self.stem}{ending}"

    @property
    def is_spread(self) -> bool:
        """Whether the entry describes how a metric varies among the parties."""
        return self.statistic in SPREAD_STATISTICS

    def with_statistic(self, statistic: Statistic) -> MetricName:
        """Return the name of another entry for the same metric."""
        return replace(self, statistic=statistic)


@lru_cache(maxsize=4096)
def parse_metric_name(name: str) -> MetricName:
    """Return the parts of a name.

    Only the parties' metrics have a spread, so any other keeps an ending such as ``_mean`` in its stem.

    >>> parse_metric_name("party_f1_mean").stem, parse_metric_name("test_iou_mean").stem
    ('f1', 'iou_mean')
    """
    splits: tuple[Split, ...] = get_args(Split)
    split: Split = next((split for split in splits if split and name.startswith(f"{split}_")), "")
    stem = name.removeprefix(f"{split}_") if split else name

    is_unseen = split == "party" and stem.startswith("unseen_")
    if is_unseen:
        stem = stem.removeprefix("unseen_")

    statistics: tuple[Statistic, ...] = ("standard_error", *(SPREAD_STATISTICS if split == "party" else ()))
    for statistic in statistics:
        if stem.endswith(f"_{statistic}"):
            return MetricName(split, stem.removesuffix(f"_{statistic}"), statistic, is_unseen)
    return MetricName(split, stem, "", is_unseen)


def get_split(name: str) -> Split:
    """Return where a metric was measured."""
    return parse_metric_name(name).split


def has_split(names: Iterable[str], *splits: Split) -> bool:
    """Return whether any of some metrics was measured on one of the ``splits``."""
    return any(get_split(name) in splits for name in names)


def strip_split(name: str, *splits: Split) -> str:
    """Return a name without its split, if that is one of ``splits``; by default ``test``, ``party`` or ``train``.

    >>> strip_split("test_accuracy"), strip_split("contributors"), strip_split("train_loss", "test")
    ('accuracy', 'contributors', 'train_loss')
    """
    parsed = parse_metric_name(name)
    return parsed.without_split if parsed.split in (splits or ("test", "party", "train")) else name


def select_split(metrics: Mapping[str, float], split: Split) -> dict[str, float]:
    """Return the metrics of one split, under their names without it."""
    return {strip_split(name, split): value for name, value in metrics.items() if get_split(name) == split}


def split_model(stem: str) -> tuple[str, str]:
    """Return the baseline model that a stem names, which is empty for the run's own, and the rest of the stem.

    >>> split_model("tuned_accuracy"), split_model("roc_auc")
    (('tuned', 'accuracy'), ('', 'roc_auc'))
    """
    model, separator, rest = stem.partition("_")
    return (model, rest) if separator and model in MODELS else ("", stem)


def list_stem_candidates(name: str) -> list[str]:
    """Return a name, and what is left after each of its possible parts is removed. The last one has none of them.

    A custom metric's own name may look like such a part, so only its declaration can tell which candidate is meant.
    """
    candidates = [name]
    for word in ("test", "party", "train", "validation", "received", "unseen"):
        candidates.append(candidates[-1].removeprefix(f"{word}_"))
    for statistic in reversed(SPREAD_STATISTICS):
        candidates.append(candidates[-1].removesuffix(f"_{statistic}"))
    for model in MODELS:
        candidates.append(candidates[-1].removeprefix(f"{model}_"))
    return candidates


@final
@dataclass(frozen=True)
class Spread:
    """How a metric varies among the parties. Each statistic is NaN unless all nodes allow output per site.

    Args:
        mean, median: the mean and the median of the parties' values.
        worst_decile: the mean over the worst decile of the parties; NaN too if the metric's direction is unknown.
        sites: the number of parties in the metric's group; 0 if it is unknown.
    """

    mean: float
    median: float
    worst_decile: float
    sites: int


@final
@dataclass(frozen=True)
class Figure:
    """One metric of a run, with everything that the other entries of the dictionary say about it.

    Args:
        name: its name, which has no statistic.
        value: its value, which is the pooled one for a metric of the parties.
        spread: how it varies among the parties; None unless they reported it one by one.
        standard_error: that of an estimate; otherwise None.
    """

    name: MetricName
    value: float
    spread: Spread | None = None
    standard_error: float | None = None


def read_figures(metrics: Mapping[str, float]) -> dict[str, Figure]:
    """Return a record for each metric of a flat dictionary, by its public name and in the same order.

    An entry is a statistic only if its metric is there too, since a metric's own name may end in ``_mean``.

    >>> figures = read_figures({"party_f1": 0.7, "party_f1_median": 0.6, "party_iou_mean": 0.5})
    >>> figures["party_f1"].spread.median, figures["party_iou_mean"].name.stem
    (0.6, 'iou_mean')
    """
    figures = {}
    for key, value in metrics.items():
        name = parse_metric_name(key)
        if name.statistic:
            is_own_metric = name.is_spread and f"{key}_median" in metrics
            if str(name.with_statistic("")) in metrics and not is_own_metric:
                continue
            name = replace(name, stem=f"{name.stem}_{name.statistic}", statistic="")

        standard_error = metrics.get(str(name.with_statistic("standard_error")))
        figures[key] = Figure(name, value, _read_spread(name, metrics), standard_error)
    return figures


def _read_spread(name: MetricName, metrics: Mapping[str, float]) -> Spread | None:
    keys = [str(name.with_statistic(statistic)) for statistic in SPREAD_STATISTICS]
    if name.split != "party" or not any(key in metrics for key in keys):
        return None

    mean, median, worst_decile = (metrics.get(key, math.nan) for key in keys)
    n_sites = metrics.get(str(replace(name, stem="count")), 0.0)
    return Spread(mean, median, worst_decile, int(n_sites) if math.isfinite(n_sites) else 0)
