"""A party's check that a question keeps the output checks with which its run began.

Each question says which features all machines of the run support, and some output checks run only if they do. A node
compares that with what it learned when the run started, so it need not trust the server's memory.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Final

from hansa.core.wire_features import Peers, WireFeature
from hansa.errors import MessageRefused

_OUTPUT_CHECKS: Final = (
    WireFeature.LEVERAGE_CHECKS,
    WireFeature.ROLL_CALL,
    WireFeature.FOOTPRINTS,
    WireFeature.MODEL_CELLS,
    WireFeature.EXTENDED_QUERY_SUMS,
)


def require_same_checks(stated: Peers, find_agreed: Callable[[], Peers]) -> None:
    """Check that a question omits no output check that was agreed at the start of the run.

    Args:
        stated: the features that the question says all machines have.
        find_agreed: returns the agreed ones. It is called only if the question omits a check, which is rare.

    Raises:
        MessageRefused: the question leaves out a check.
    """
    for check in _list_omitted_checks(stated):
        if find_agreed().support(check):
            raise MessageRefused(
                f"the server's request omits {check.label}, although every machine of the run has it;"
                " upgrade the hub, and submit the query again"
            )


def omits_checks(stated: Peers, agreed: Peers) -> bool:
    """Return whether the parties would refuse a question that states these features.

    That is so for the checkpoint of a release that lacked a check, so the server then begins the query again.
    """
    return any(agreed.support(check) for check in _list_omitted_checks(stated))


@lru_cache(maxsize=16)
def _list_omitted_checks(stated: Peers) -> tuple[WireFeature, ...]:
    return tuple(check for check in _OUTPUT_CHECKS if not stated.support(check))
