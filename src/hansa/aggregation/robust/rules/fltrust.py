"""FLTrust: weight each update by its cosine similarity to a trusted root update.

With the root update g_0 and trust scores t_i = max(0, cos(g_i, g_0)), the aggregate is

    sum_i t_i (|g_0| / |g_i|) g_i / sum_i t_i

In the paper the server computes g_0 on a small clean root dataset. Here a party does, for example a node run by the
server's operator, and g_0 is included in the sum with t_0 = 1.

Source: Cao, Fang, Liu and Gong, "FLTrust: Byzantine-Robust Federated Learning via Trust Bootstrapping", NDSS 2021.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, final

import numpy as np

from hansa.aggregation.robust.mixing import Mixing
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Rule, U
from hansa.aggregation.robust.vectors import Vectors
from hansa.config.settings import coerce_fields
from hansa.core.protocol import Aggregation
from hansa.core.terms import Terms
from hansa.core.update import Mean, Update
from hansa.errors import ConfigError, QuorumNotReached, nearest


@final
@dataclass(frozen=True)
class FLTrust(Rule[U]):
    """FLTrust: a mean weighted by cosine similarity to a trusted party's update. See :func:`fltrust`."""

    trusted: str

    called: ClassVar[str] = "fltrust"
    effect: ClassVar[str] = (
        "weights each update by its cosine similarity (zero if negative) to the update of {trusted} and rescales it to"
        " that update's norm; {trusted} is trusted" + PLAINTEXT_NOTE
    )

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not self.trusted:
            raise ConfigError("fltrust: trusted must be the name of a party")

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        Rule.check(self, terms, before=before)
        if any(isinstance(stage, Mixing) for stage in before):
            raise ConfigError("fltrust needs the trusted party's unmixed update; remove the mixing stage")
        if terms.named is not None and self.trusted not in terms.named:
            raise ConfigError(
                f"fltrust: {self.trusted!r} is not among the parties of a round; {nearest(self.trusted, terms.named)}"
            )

    def admit(self, parties: Sequence[str]) -> None:
        if self.trusted not in parties:
            raise ConfigError(f"fltrust: no party is named {self.trusted!r}; {nearest(self.trusted, parties)}")

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        if self.trusted not in context.parties:
            raise QuorumNotReached(
                f"fltrust: the trusted party {self.trusted} did not contribute",
                remedy="include it in every round's cohort",
                missing={self.trusted: ""},
            )

        root = context.parties.index(self.trusted)
        norms = vectors.norms
        safe_norms = np.where(norms, norms, 1)
        trust = np.maximum(vectors.gram[root] / safe_norms / safe_norms[root], 0)
        trust[root] = 1
        weights = trust / trust.sum() * norms[root] / safe_norms

        return Combined(vectors.weighted_sum(weights), weights)


def fltrust(trusted: str) -> Aggregation[U, Mean[Update]]:
    """Aggregate with FLTrust: weight each update by its cosine similarity to a trusted party's update.

    Negative similarities count as zero, and every update is first rescaled to the norm of the trusted one.

    *Guarantees*: however many other parties are Byzantine, the aggregate's norm is at most that of the trusted update,
    and its inner product with the trusted update is non-negative.

    Args:
        trusted: the name of the party that holds the root dataset; a few hundred representative examples suffice. It
            must be in every round's cohort.

    Raises:
        ConfigError: the name is empty or is not a party of the run.

    >>> import hansa as hs
    >>> pipeline = hs.fltrust("hospital-a")
    """
    return FLTrust(trusted)
