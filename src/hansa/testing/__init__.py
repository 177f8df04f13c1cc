"""Test utilities for protocol authors: conformance checks, a fake party, small datasets and fault schedules.

A typical conformance test::

    from hansa.testing import laws

    laws.equals_oracle(plan, data, expected)
    laws.survives_dropouts(plan, data, most, right)
    laws.discloses_only(plan, data, received)
    laws.never_deadlocks(plan, data)
    laws.resumes_identically(plan, data)
    laws.survives_state_loss(plan, data)
    laws.runs_over_a_network(plan, data)

A new learner or algorithm is checked against what it declares::

    check_learner(learner, data)
    check_algorithm(protocol)

``schedules`` is imported lazily because it needs Hypothesis (the ``testing`` extra).
"""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
