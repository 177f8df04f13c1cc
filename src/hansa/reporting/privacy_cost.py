"""What a rehearsal has found that privacy costs in accuracy, as its summary and its report state it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal

import msgspec

from hansa.artifacts.assessment_text import describe_rows, format_interval
from hansa.artifacts.metric_text import get_label
from hansa.artifacts.saved_run import SavedRun
from hansa.core.assessment import Assessment

_STATUS_KEY: Final = "privacy_cost"
_MIN_USEFUL_FRACTION: Final = 0.5
"""How much of its lead over a constant prediction a model must keep under DP to count as useful."""
_NOT_COVERED: Final = (
    "These exact figures are the rehearsal's own: epsilon does not cover them, and nodes do not send them"
)
_NOISE_LABELS: Final = {"": "with DP", "own": "with each site's own noise", "shared": "with shared noise"}
_PLAIN_LABELS: Final = {
    "": "for this plan without DP",
    "trees": "without --private (boosted trees)",
    "linear": "without --private",
}
_CHOOSE_SHARED: Final = (
    'To choose shared noise, set noise = "shared" under [privacy]; it also trusts the other sites to add their shares'
)


class PrivacyCost(msgspec.Struct, frozen=True, kw_only=True):
    """The exact results of a private model and of its alternatives, on the same held-out rows.

    A script is not repeated without DP, so it has only ``scores``.

    Args:
        private, plain: the results with and without DP; None if nothing was compared.
        interval: the 95% confidence interval of the private headline minus the plain one, for these two models.
        has_codebook: whether the plan's author has given a codebook.
        shares_encoding: whether the job without DP had to use the private run's features, to get the same rows.
        obstacle: why nothing was compared or, if there are results, why ``other_noise`` is missing, as a clause.
        scores: the metrics of a script's private model, averaged over the sites by their test examples.
        scored_sites, scored_examples: how many sites and test examples those metrics cover.
        starter_model, noise: those of :class:`~hansa.plan.without_dp.Alternatives`; empty if they were not recorded.
        other_noise: the results with shared noise if the plan has each site's own, or the reverse.
    """

    private: Assessment | None = None
    plain: Assessment | None = None
    interval: tuple[float, float] | None = None
    has_codebook: bool = False
    shares_encoding: bool = False
    obstacle: str = ""
    scores: dict[str, float] = {}
    scored_sites: int = 0
    scored_examples: int = 0
    starter_model: Literal["", "trees", "linear"] = ""
    noise: Literal["", "own", "shared"] = ""
    other_noise: Assessment | None = None

    @staticmethod
    def from_site_scores(sites: Iterable[tuple[Mapping[str, float], int]]) -> PrivacyCost | None:
        """Return the record of each site's metrics and number of test examples; None if no site has evaluated.

        >>> PrivacyCost.from_site_scores([({"accuracy": 0.5}, 100), ({"accuracy": 1.0}, 300), ({}, 0)]).describe()[0]
        'Score of the private model: accuracy 0.8750, on 400 test examples at 2 sites'
        """
        scored = [(metrics, examples) for metrics, examples in sites if metrics and examples]
        if not scored:
            return None

        scores = {}
        for name in dict.fromkeys(name for metrics, _ in scored for name in metrics):
            values = [(metrics[name], examples) for metrics, examples in scored if name in metrics]
            total_examples = sum(examples for _, examples in values)
            scores[name] = sum(value * examples for value, examples in values) / total_examples

        all_examples = sum(examples for _, examples in scored)
        return PrivacyCost(scores=scores, scored_sites=len(scored), scored_examples=all_examples)

    def to_status(self) -> dict[str, Any]:
        """Return the entry of a run's ``status.json``."""
        return {_STATUS_KEY: msgspec.to_builtins(self)}

    def describe(self) -> list[str]:
        """Return the figures and the verdict, as sentences without a final period."""
        if self.scores:
            return [self._describe_scores(), _NOT_COVERED]

        private = self.private
        plain = self.plain
        if private is None or plain is None:
            return [f"The cost of privacy is unknown: {self.obstacle}"]

        headline = private.headline
        if headline not in private.metrics or headline not in plain.metrics:
            return ["The sites are too small to score the private model on their held-out rows", self._list_remedies()]

        gain = private.metrics[headline] - plain.metrics[headline]
        difference = f"This plan differs from the first figure by {gain:+.4f}"
        if self.interval is not None:
            difference += f" (95% CI {format_interval(self.interval)})"
        difference += ", for this draw of the noise"
        if self.shares_encoding:
            difference += "; both models use the private run's encoding of the columns"

        lines = [self._state_figures(private, plain), difference]
        verdict = _judge(private, plain, is_plain_richer=self.starter_model == "trees")
        if verdict:
            lines += [verdict, self._list_remedies()]

        if self.obstacle:
            lines.append(f"There is no score {_NOISE_LABELS[self._other_kind]}: {self.obstacle}")
        if self.noise == "own" and (self.other_noise is not None or self.obstacle):
            lines.append(_CHOOSE_SHARED)
        return [*lines, _NOT_COVERED]

    @property
    def _other_kind(self) -> str:
        return "own" if self.noise == "shared" else "shared"

    def _state_figures(self, private: Assessment, plain: Assessment) -> str:
        """Return the sentence with the scores without DP, with each site's own noise and with shared noise, in that order."""
        headline = private.headline
        figures = [f"{private.metrics[headline]:.4f} {_NOISE_LABELS[self.noise]}"]
        if self.other_noise is not None and headline in self.other_noise.metrics:
            figures[0] += " (this plan)"
            other_figure = f"{self.other_noise.metrics[headline]:.4f} {_NOISE_LABELS[self._other_kind]}"
            figures.insert(0 if self.noise == "shared" else 1, other_figure)

        figures.insert(0, f"{plain.metrics[headline]:.4f} {_PLAIN_LABELS[self.starter_model]}")
        listed = f"{', '.join(figures[:-1])} and {figures[-1]}"
        return f"Cost of privacy: {get_label(headline)} {listed}, on the same {describe_rows(private)}"

    def _describe_scores(self) -> str:
        figures = ", ".join(f"{name} {value:.4f}" for name, value in self.scores.items())
        sites = "1 site" if self.scored_sites == 1 else f"{self.scored_sites} sites"
        return f"Score of the private model: {figures}, on {self.scored_examples:,} test examples at {sites}"

    def _list_remedies(self) -> str:
        codebook = (
            "a complete codebook with tight ranges" if self.has_codebook else "a codebook of public ranges and levels"
        )
        return f"What helps: more people at each site, a larger epsilon, fewer columns, or {codebook}"


def _judge(private: Assessment, plain: Assessment, *, is_plain_richer: bool) -> str:
    """Return why the private model is not useful; empty if it is. Beside a richer model, the noise may not be the cause."""
    too_small = "The sites are too small for a useful private model"
    if not private.beats_constant and not plain.beats_constant:
        return f"{too_small}, or the columns predict too little: neither model clearly beats a constant"

    if is_plain_richer:
        too_small = "The sites are too small, or a linear model is too simple, for a useful private model"
    if not private.beats_constant:
        return f"{too_small}: it does not clearly beat a constant prediction"

    headline = private.headline
    private_lead = private.metrics[headline] - private.constant[headline]
    plain_lead = plain.metrics[headline] - private.constant[headline]
    if private_lead < _MIN_USEFUL_FRACTION * plain_lead:
        return f"{too_small}: it keeps only {private_lead / plain_lead:.0%} of the lead over a constant prediction"
    return ""


def describe_saved_cost(run: SavedRun) -> list[str]:
    """Return :meth:`PrivacyCost.describe` for a run folder; nothing if it has no valid record."""
    try:
        return msgspec.convert(run.status.get(_STATUS_KEY), PrivacyCost).describe()
    except msgspec.ValidationError:
        return []
