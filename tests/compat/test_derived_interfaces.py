"""An interface that a user derives from one with renamed methods does not disturb the checks of its parent."""

from typing import Protocol, runtime_checkable

from hansa.core.learner import BatchLearner
from hansa.learners import Softmax


def test_isinstance_works_beside_derived_interfaces_that_typing_cannot_check():
    class Unchecked(BatchLearner, Protocol):
        def extra(self): ...

    @runtime_checkable
    class WithAttribute(BatchLearner, Protocol):
        batch_size: int

    class Unrelated:
        pass

    assert not isinstance(Unrelated(), BatchLearner)
    assert not issubclass(Unrelated, BatchLearner)
    assert not isinstance(Unrelated(), WithAttribute)
    assert isinstance(Softmax(), BatchLearner)
    assert isinstance(Softmax(), WithAttribute)
