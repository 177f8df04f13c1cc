"""What each class of message carries in a plan, in the words that the owner of the sending site reads.

Most classes say that themselves. An aggregation's messages carry whatever their receiver adds up, so their contents are
the receiving role's :attr:`~hansa.core.protocol.Role.summands`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, final

from hansa.core.extra_tensors import Payload
from hansa.core.message import CONTROL, ContentKind, Message
from hansa.core.protocol import Role, get_protocol_facts
from hansa.core.protocol.role import TEST_METRICS, UPDATES
from hansa.plan import Plan

_BY_KIND: Final[Mapping[ContentKind, str]] = {
    "test metrics": TEST_METRICS,
    "overlap": "which records (IDs) the sites have in common",
    "sizes": "counts of rows, IDs or columns",
    "control": CONTROL,
}
_METRIC_NAMES: Final = "the names of its test metrics, and whether it has enough test rows"
_SCORE_TOTALS: Final = "counts of its test scores by class, or sums of its errors"


def get_declared(kind: type[Message], attribute: str) -> Any:
    """Return a class's declaration about its content.

    A class that overrides ``discloses`` has another content than its base, so it inherits none of the base's declarations.
    """
    for base in kind.__mro__:
        if attribute in vars(base):
            return vars(base)[attribute]
        if "discloses" in vars(base):
            break
    return getattr(Message, attribute)


@final
@dataclass(frozen=True)
class MessageContents:
    """The contents of a plan's messages.

    Args:
        plan: the plan.
        payload: what its clients contribute to a round, if that includes extra tensors.
        has_noisy_updates: whether an update that its receiver can read already has its noise.
        has_exact_metrics: whether the sites may report test metrics without noise, which they do not under DP unless asked.
        has_score_totals: whether those metrics come with totals of the scores.
    """

    plan: Plan
    payload: Payload | None
    has_noisy_updates: bool
    has_exact_metrics: bool
    has_score_totals: bool

    def of(self, kind: type[Message], receiver: Role, senders: Sequence[str]) -> tuple[str, ...]:
        """Return what a message class carries from some roles to another; empty if it declares only ``discloses``."""
        summands = [summand for sender in senders for summand in receiver.list_summands(sender)]
        if get_declared(kind, "summand_form"):
            return self._complete(summands)

        content_kind = get_declared(kind, "content_kind")
        declared = get_declared(kind, "plain_contents")
        if not declared and content_kind in _BY_KIND:
            declared = (_BY_KIND[content_kind],)
        if not declared:
            return ()

        # Values that go into a secure sum are omitted from the site's other messages.
        masked = summands if self.plan.aggregation.is_secure else []
        readable = [content for content in declared if content not in masked]
        if TEST_METRICS in declared and TEST_METRICS in masked and self._sends_metrics:
            readable.append(TEST_METRICS if self.plan.shows_site_metrics else _METRIC_NAMES)
        return self._complete(readable) or (CONTROL,)

    @property
    def _sends_metrics(self) -> bool:
        evaluation = get_protocol_facts(self.plan.protocol).evaluation
        is_asked = evaluation is None or evaluation.asks_parties or evaluation.n_held_out > 0
        return is_asked and self.has_exact_metrics

    def _complete(self, contents: Sequence[str]) -> tuple[str, ...]:
        """Replace the two contents that depend on the plan's other parts by what they are in this plan."""
        completed: list[str] = []
        for content in contents:
            if content == UPDATES:
                completed += self._describe_updates()
            elif content == TEST_METRICS:
                completed += self._describe_test_metrics()
            else:
                completed.append(content)
        return tuple(dict.fromkeys(completed))

    def _describe_test_metrics(self) -> Iterator[str]:
        if self._sends_metrics:
            yield TEST_METRICS
            if self.has_score_totals:
                yield _SCORE_TOTALS

    def _describe_updates(self) -> Iterator[str]:
        protocol = self.plan.protocol
        if protocol.sums:
            yield "sums over its rows"
            return

        extras = self.payload.extras if self.payload else {}
        if self.payload is None or self.payload.has_model:
            noise = ", with noise" if self.has_noisy_updates or self.plan.dp_unit == "example" else ""
            yield f"its {protocol.contributes} in each round{noise}"
        for name, extra in extras.items():
            yield f"{name!r} ({extra.meaning})"

        # Noise for a whole site replaces the weight by a constant, and a secure sum with equal weights does not need it.
        aggregation = self.plan.aggregation
        has_weighted_extra = any(extra.is_weighted for extra in extras.values())
        omits_weight = aggregation.is_secure and aggregation.uniform and not has_weighted_extra

        figures = []
        if self.plan.dp_unit != "client" and not omits_weight:
            figures.append("its number of training rows")
        if not self.plan.dp_unit:
            figures.append("its training metrics")
        if figures:
            yield " and ".join(figures)
