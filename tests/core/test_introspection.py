"""A user's components may have annotations that only a type checker can resolve."""

import sys
from unittest.mock import Mock

import pytest

from hansa.client import loop, nvflare_helpers

PROGRAM = """
import hansa as hs
from hansa.testing import LeastSquares, regression

class Learner(LeastSquares):
    cache: OnlyForTypeCheckers

    def capabilities(self) -> OnlyForTypeCheckers:
        return LeastSquares().capabilities()

    def evaluate(self, params: OnlyForTypeCheckers, *args, **options) -> OnlyForTypeCheckers:
        return super().evaluate(params, *args, **options)

run = hs.simulate(hs.Plan(hs.FedAvg(rounds=2, cohort=2), Learner()), regression((6, 9)))
"""


@pytest.mark.slow
def test_learner_with_unresolvable_annotations_trains():
    header = "" if sys.version_info >= (3, 14) else "from __future__ import annotations"
    namespace = {"__name__": __name__}
    exec(header + PROGRAM, namespace)
    assert namespace["run"].status == "completed"


def test_script_functions_with_unresolvable_annotations_are_called(monkeypatch):
    header = "" if sys.version_info >= (3, 14) else "from __future__ import annotations\n"
    namespace = {}
    exec(header + "def evaluate(model: OnlyForTypeCheckers): raise InterruptedError", namespace)
    monkeypatch.setattr(loop, "get_session", Mock())

    with pytest.raises(InterruptedError):
        loop.answer_evaluation(None, namespace["evaluate"])
    with pytest.raises(InterruptedError):
        nvflare_helpers._call_with_task(namespace["evaluate"], Mock(), (), {})
