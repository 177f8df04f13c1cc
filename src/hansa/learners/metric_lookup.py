"""What a metric's name tells: whether larger is better, how to print it, and how prominent it is.

Early stopping, searches and reports know a metric only by a name such as ``party_f1_worst_decile``. Its *stem* is the
metric's own name, here ``f1``, without the prefixes and suffixes that a run adds. Its *traits* are what it declares, such
as its direction and format. Each trait comes from the first of these that has it:

1. the declarations of the learner's custom metrics, which the caller passes;
2. the registered metric of that name;
3. for the direction, the format and being primary, a guess from the name.

Import these functions from :mod:`hansa.learners.metrics`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias

from hansa.config import registry
from hansa.core.metric_names import list_stem_candidates
from hansa.learners.metric_definition import Metric
from hansa.learners.metric_direction import guess_direction
from hansa.learners.metric_traits import Better, Format, MetricTraits

Declarations: TypeAlias = Mapping[str, Metric | MetricTraits | Better]
"""What a learner's own metrics declare, by name: the metrics themselves, their stored traits, or only their directions."""

_LEARNERS_OWN: Final = {
    "loss": MetricTraits(better="smaller", is_mean=True, rank=5),
    "cross_entropy": MetricTraits(better="smaller", is_mean=True),
    "token_accuracy": MetricTraits(better="larger", format="percent", is_mean=True, rank=2),
}
"""The metrics that learners compute themselves. The loss ranks late, because it is unbounded if a model lacks a class."""
_UNDECLARED: Final = MetricTraits()


def get_traits(name: str, declared: Declarations | None = None) -> MetricTraits:
    """Return what the metric of exactly this name declares. The learner's own precedes a registered one.

    >>> get_traits("r2").label, get_traits("width").label
    ('R²', None)
    """
    registered = _get_registered_traits(name)
    if not declared or name not in declared:
        return registered

    declaration = declared[name]
    if isinstance(declaration, Metric):
        declaration = declaration.traits
    elif not isinstance(declaration, MetricTraits):
        declaration = MetricTraits(better=declaration)
    return declaration.with_defaults(registered)


def _get_registered_traits(name: str) -> MetricTraits:
    """Return the traits of a learner's own metric, or of the built-in or plugin metric with exactly this spelling."""
    if name in _LEARNERS_OWN:
        return _LEARNERS_OWN[name]
    if name != registry.normalize_name(name) or not registry.may_find("metrics", name):
        return _UNDECLARED

    metric = registry.find("metrics", name)
    return metric.traits if isinstance(metric, Metric) else _UNDECLARED


def _find_stem(name: str, declared: Declarations | None) -> str:
    """Return a metric's own name, without the prefixes and suffixes with which a run reports it."""
    candidates = list_stem_candidates(name)
    if declared:
        # A custom metric's own name may look like a prefix or suffix, as in "test_score", and must then stay whole.
        for candidate in candidates:
            if candidate in declared:
                return candidate
    return candidates[-1]


def find_format(name: str, declared: Declarations | None = None) -> Format:
    """Return a reported metric's format. One that declares none is shown like the built-in metric in its name.

    >>> find_format("party_recall_mean"), find_format("word_accuracy"), find_format("width")
    ('percent', 'percent', 'number')
    """
    stem = _find_stem(name, declared)
    declared_format = get_traits(stem, declared).format
    if declared_format is not None:
        return declared_format

    for built_in in registry.BUILT_IN["metrics"]:
        if built_in in stem:
            built_in_format = get_traits(built_in).format
            if built_in_format is not None:
                return built_in_format
    return "number"


def _is_primary(name: str, declared: Declarations | None) -> bool:
    """Return whether a reported metric is primary. One such as ``val_roc_auc`` follows the built-in that ends its name."""
    stem = _find_stem(name, declared)
    is_primary = get_traits(stem, declared).is_primary
    if is_primary is not None:
        return is_primary

    matching_built_ins = [built_in for built_in in registry.BUILT_IN["metrics"] if name.endswith(built_in)]
    return any(get_traits(built_in).is_primary for built_in in matching_built_ins)


def direction(name: str, known: Declarations | None = None) -> Better | None:
    """Return the direction in which the named metric improves: as declared, or guessed from an unambiguous name, or None.

    >>> direction("test_perplexity"), direction("party_f1_worst_decile"), direction("neg_log_loss"), direction("width")
    ('smaller', 'larger', 'larger', None)

    Args:
        name: a metric name, optionally with a run's prefixes and suffixes (``test_*``, ``party_*_mean``, ...).
        known: the learner's custom metrics, which declare their direction, or those directions.
    """
    stem = _find_stem(name, known)
    return get_traits(stem, known).better or guess_direction(stem)


def describe_guess(name: str, declared: Declarations | None) -> str:
    """Return the clause with which a run states that it guessed a metric's direction; empty if it did not.

    >>> describe_guess("test_perplexity", {}), describe_guess("test_accuracy", {})
    ('a smaller test_perplexity is taken to be better, which is a guess from its name', '')
    """
    stem = _find_stem(name, declared)
    guess = guess_direction(stem)
    if guess is None or get_traits(stem, declared).better is not None:
        return ""
    return f"a {guess} {name} is taken to be better, which is a guess from its name"


def get_sort_key(name: str, declared: Declarations | None) -> tuple[bool, bool]:
    """Return the key that sorts higher-is-better metrics first, and a primary metric before the others of its kind."""
    is_error = direction(name, declared) == "smaller"
    is_secondary = not _is_primary(name, declared)
    return is_error, is_secondary  # False sorts first


def select_ranked(names: Iterable[str], declared: Declarations | None = None) -> list[str]:
    """Return the metrics that declare a rank, in that order.

    >>> select_ranked(["loss", "f1", "accuracy"])
    ['accuracy', 'loss']
    """
    ranks: dict[str, int] = {}
    for name in names:
        rank = get_traits(name, declared).rank
        if rank is not None:
            ranks[name] = rank
    return sorted(ranks, key=lambda name: ranks[name])


def rank_metrics(names: Iterable[str], directions: Declarations) -> list[str]:
    """Return the metrics that measure quality: those where higher is better first, and the loss last.

    >>> rank_metrics(["loss", "mae", "width", "accuracy", "roc_auc"], {})
    ['roc_auc', 'accuracy', 'mae', 'loss']
    """
    quality_metrics = [name for name in names if direction(name, directions)]
    return sorted(quality_metrics, key=lambda name: (get_sort_key(name, directions), name == "loss"))
