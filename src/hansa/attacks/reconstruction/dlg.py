"""Deep Leakage from Gradients (DLG), and iDLG when the labels are known.

L-BFGS optimizes dummy inputs x, and dummy labels y if needed, to minimize

    | g(x, y) / |g(x, y)| - g* / |g*| |^2

where g* is the observed gradient. Unlike in the paper, both gradients are normalized, since the scale of g* is unknown.

Sources: Zhu, Liu and Han, "Deep Leakage from Gradients", NeurIPS 2019; Zhao, Mopuri and Bilen, "iDLG: Improved Deep
Leakage from Gradients", 2020.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from hansa.attacks.observed_updates import Knowledge, ObservedUpdate
from hansa.attacks.reconstruction.gradient_matching import MatchingProblem, init_matching, limit_torch_threads
from hansa.core.rng import Key
from hansa.core.tensor import Array

if TYPE_CHECKING:
    import torch

_MAX_ATTEMPTS: Final = 4
"""The maximum number of random initializations; with unknown labels, about half fail to converge."""
_TOLERANCE: Final = 1e-8
"""The matching loss below which no further initialization is tried."""
_MAX_LOSS: Final = 4.0
"""The squared distance between opposite unit vectors. An attempt that diverges to NaN counts as this."""


def deep_leakage(seen: ObservedUpdate, known: Knowledge, key: Key, steps: int = 100) -> Array:
    """Reconstruct the examples behind an update with DLG, shape (examples, \\*shape).

    Unknown labels are optimized jointly. Up to four random initializations are tried, until the gradients match.

    Args:
        seen: the observed update.
        known: the attacker's knowledge.
        key: the randomness of the initializations.
        steps: L-BFGS iterations per initialization.

    Raises:
        ConfigError: the learner does not support gradient matching.
        MissingExtra: the ``torch`` extra is not installed.
    """
    attempts: list[tuple[float, Array]] = []
    with limit_torch_threads():
        for number in range(_MAX_ATTEMPTS):
            problem = init_matching(seen, known, key.child("try", number))
            loss = _run_lbfgs(problem, steps)
            attempts.append((loss, problem.get_inputs()))
            if loss < _TOLERANCE:
                break

    _, best_inputs = min(attempts, key=lambda attempt: attempt[0])
    return best_inputs


def _run_lbfgs(problem: MatchingProblem, steps: int) -> float:
    """Optimize the dummy examples with L-BFGS and return the final matching loss."""
    import torch

    def closure() -> torch.Tensor:
        optimizer.zero_grad()
        loss = _compute_matching_loss(problem)
        loss.backward()  # type: ignore[no-untyped-call]
        return loss

    optimizer = torch.optim.LBFGS(problem.variables, max_iter=steps, line_search_fn="strong_wolfe")
    optimizer.step(closure)  # type: ignore[no-untyped-call]
    return float(_compute_matching_loss(problem).detach().nan_to_num(nan=_MAX_LOSS))


def _compute_matching_loss(problem: MatchingProblem) -> torch.Tensor:
    return (problem.direction() - problem.target).square().sum()
