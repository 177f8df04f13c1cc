"""A learner's local training, advanced one step of DP-SGD at a time.

A learner trains in one call to ``fit``, but with shared noise each of its steps needs messages, which only a program can
send. So ``fit`` runs in a thread, which waits in ``LocalWork.share_step`` while the program carries out the step's sum. The
two take turns, and never run at once.

After a crash, a program is replayed from its journal, and gets the recorded sums without calling this class. Its new thread is
then some steps behind. So :meth:`SteppedTraining.advance` takes the results of all earlier steps, with which the thread first
repeats those that it has missed. A script that is launched again in
the middle of a round catches up in the same way. A repeated step releases nothing.
"""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Callable, Sequence
from queue import SimpleQueue
from typing import NamedTuple, final

from hansa.core.learner.work import ShareStep
from hansa.core.tensor import Array
from hansa.core.update import Update


class StepSum(NamedTuple):
    """A sum of clipped gradients and a number of examples: either one site's, or their means over all sites."""

    gradients: Array
    examples: float


class _Abandoned(BaseException):
    """Ends the thread of a round that has failed. Training code that catches ``Exception`` does not stop it."""


@final
class SteppedTraining:
    """One call of ``fit``, which gets the function for ``LocalWork.share_step``. Call :meth:`close` when the round is over."""

    def __init__(self, fit: Callable[[ShareStep], Update]) -> None:
        self._fit = fit
        self._thread: threading.Thread | None = None
        self._shared: Sequence[StepSum] = ()
        self._latest: StepSum | Update | BaseException | None = None  # None while the thread runs

        self._outcomes: SimpleQueue[StepSum | Update | BaseException] = SimpleQueue()
        self._may_continue: SimpleQueue[bool] = SimpleQueue()

    def advance(self, shared: Sequence[StepSum]) -> StepSum | Update:
        """Return the site's own sum for the step that follows the ``shared`` ones, or its update if there is no such step."""
        has_news = len(shared) > len(self._shared) and isinstance(self._latest, StepSum)
        if self._thread is None or has_news:
            self._shared = shared
            self._latest = None
            self._resume()
            self._latest = self._outcomes.get()

        assert self._latest is not None
        if isinstance(self._latest, BaseException):
            raise self._latest
        return self._latest

    def close(self) -> None:
        """Abandon the training if it is unfinished. A thread that is still computing ends at its next step."""
        self._may_continue.put(False)
        if self._thread is not None and self._latest is not None:
            self._thread.join()

    def _resume(self) -> None:
        if self._thread is not None:
            self._may_continue.put(True)
            return

        context = contextvars.copy_context()
        self._thread = threading.Thread(target=context.run, args=(self._train,), name="hansa training", daemon=True)
        self._thread.start()

    def _train(self) -> None:
        try:
            self._outcomes.put(self._fit(self._share_step))
        except BaseException as error:
            self._outcomes.put(error)

    def _share_step(self, step: int, gradients: Array, examples: int) -> StepSum:
        if step >= len(self._shared):
            self._outcomes.put(StepSum(gradients, examples))
            if not self._may_continue.get():
                raise _Abandoned

        return self._shared[step]
