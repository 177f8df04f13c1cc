"""Lets a stage or an aggregation declare the properties that the rest of Hansa needs to know."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import final

from hansa.core.message import Message
from hansa.core.model.layers import LayerGroup
from hansa.core.privacy.construction import Construction
from hansa.core.tensor import Tensor


@final
@dataclass(frozen=True, kw_only=True)
class StageFacts:
    """The properties of one stage with its current settings. A stage sets only the fields that apply to it.

    A stage returns this record from its method ``facts``, and other code reads it through :func:`get_stage_facts`. The
    fields from ``compute_noise_variance`` on are functions, and those from ``describe_collusion`` on only produce text
    for the user.

    Args:
        name: the stage's name in messages; by default that of its class.
        min_parties: the smallest number of contributions that it can aggregate.
        allows_two_parties: the value of its setting ``two_parties``, which a plan turns on for a cohort of two; None if it has
            no such setting.
        layer_groups: the groups of layers that it reads from the model's layout.
        sparsifies: whether it sets most coordinates of an update to 0, with a different choice for each client.
        is_biased: whether its compression error has a mean other than 0.
        max_colluding_fraction: the fraction of the cohort that a secure sum lets collude with the server.
        max_weight: the number by which a secure sum divides each party's weight.
        has_listed_weights: whether it takes each party's weight from its own settings.
        follows_algorithm: whether a secure sum weights the parties as ``mean()`` would.
        weighting: a clause on how a secure sum weights the parties, for the privacy statement and the run's summary.
        constructions: the cryptographic and DP constructions on which it relies. With None, those of a built-in stage come
            from the registry, and any other stage that protects something counts as undeclared.
        privacy_warnings: the sentences that a user should read before running it.
        rejects_noise: a clause that says why the aggregation cannot be combined with distributed or central DP noise.
        estimation_rounds: the privacy budget, in rounds, that it spends on estimating the clip norm.
        compute_noise_variance: maps ``size``, ``parties`` and ``honest`` to the variance that it adds to an element of the sum
            of ``parties`` vectors of length ``size``, for the clip norm 1. At least ``honest`` of the parties do not collude.
        make_plaintext_input: maps a round's context, a party's value and its source of secrets to the message that replaces
            its contribution when the simulator emulates the secure sum.
        describe_collusion: maps the cohort's size, if known, to the text for ``{collusion}`` in the stage's ``effect``.
        describe_estimation: returns the text for ``{estimation}`` in the stage's ``effect``.
        describe_rounding: maps the cohort's size, if known, and the preceding stages to a sentence on the rounding error.
        note_estimate: maps a round's broadcast settings and the aggregator's next state to notes on the clip norm, by topic.
        warn_after: maps the preceding stages to warnings of poor accuracy.
        warn_of_size: maps the number of the model's parameters to warnings that the model is too small for the stage.
    """

    name: str = ""
    min_parties: int = 0
    allows_two_parties: bool | None = None
    layer_groups: Sequence[LayerGroup] = ()
    sparsifies: bool = False
    is_biased: bool = False

    max_colluding_fraction: float | None = None
    max_weight: float | None = None
    has_listed_weights: bool = False
    follows_algorithm: bool = False
    weighting: str = ""

    constructions: Sequence[Construction] | None = None
    privacy_warnings: Sequence[str] = ()
    rejects_noise: str = ""
    estimation_rounds: float = 0
    compute_noise_variance: Callable[[int, int, int], float] | None = None
    make_plaintext_input: Callable[..., Message] | None = None

    describe_collusion: Callable[[int | None], str] | None = None
    describe_estimation: Callable[[], str] | None = None
    describe_rounding: Callable[[int | None, Sequence[object]], str] | None = None
    note_estimate: Callable[[Mapping[str, Tensor], Mapping[str, Tensor]], Mapping[str, str]] | None = None
    warn_after: Callable[[Sequence[object]], Sequence[str]] | None = None
    warn_of_size: Callable[[int], Sequence[str]] | None = None
