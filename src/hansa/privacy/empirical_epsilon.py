"""Privacy auditing: empirical lower bounds on epsilon, to compare with the accountant's upper bound.

An accountant assumes that a mechanism matches its event. An audit tests that assumption with a membership inference
attack. (epsilon, delta)-DP implies TPR <= exp(epsilon) FPR + delta, so a strong attack refutes too small a claim.

References:
    Jagielski, Ullman and Oprea, "Auditing Differentially Private Machine Learning", NeurIPS 2020 (repeated trials).
    Clopper and Pearson, Biometrika 26, 1934 (confidence bounds).
    Steinke, Nasr and Jagielski, "Privacy Auditing with One (1) Training Run", NeurIPS 2023.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, final

import numpy as np
import numpy.typing as npt

from hansa.core.pipeline import stages
from hansa.core.privacy.events import Event, LocalDPEvent, Mechanism, SelfComposed
from hansa.core.protocol import Aggregation
from hansa.core.rng import Key
from hansa.errors import AuditError, ConfigError, MissingExtra
from hansa.privacy.accountant import Guarantee, account
from hansa.privacy.pipeline_harness import run_pipeline

Floats = npt.NDArray[np.float64]

_MODEL_SIZE: Final = 4
"""The dimension of the audited model."""
_ROUNDS: Final = 2
"""Rounds per trial: the minimum that detects noise reuse."""
_UPDATE_NORM: Final = 1e12
"""The norm of an audited update. It exceeds any clip norm, so clipping is exercised."""
_BISECTION_STEPS: Final = 40
"""Bisection steps on epsilon."""
COLLUSION: Final = "parties that collude and subtract their own noise"
PREDICTABLE_NOISE: Final = "noise that an attacker could predict"
_BLIND_SPOTS: Final = (
    "how cohorts are drawn, and messages beside the aggregate",
    COLLUSION,
    PREDICTABLE_NOISE,
    "flaws that only certain updates or large models show",
)


@final
@dataclass(frozen=True)
class AuditResult:
    """The result of an audit that did not refute the claim.

    Args:
        epsilon: the empirical lower bound.
        claim: the accountant's guarantee for the same releases.
        confidence: the confidence level of the bound.
        unseen: descriptions of the flaws that this audit cannot detect.
    """

    epsilon: float
    claim: Guarantee
    confidence: float
    unseen: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"epsilon is at least {self.epsilon:.3g}, with {self.confidence:.4g} confidence; claimed is {self.claim}"


def audit_mechanism(
    pipeline: Aggregation[Any, Any], *, draws: int = 1000, delta: float = 0.1, confidence: float = 0.99, seed: int = 0
) -> AuditResult:
    """Measure a lower bound on a pipeline's epsilon, and compare it with the accountant's claim.

    Two adjacent cohorts each send updates through the configured stages for two rounds, ``draws`` times. An attacker
    sees the aggregates and guesses the cohort. A quarter of the trials selects the attack and the rest evaluate it.
    A trial takes about 2 ms, or 60 ms with secure aggregation.

    *Guarantees*: if the mechanism matches its event, the audit raises with probability at most ``1 - confidence``.

    *It detects* missing noise, noise at half scale, noise reused in the next round, ineffective clipping, and a sum
    divided by the actual number of participants. To detect half-scale noise, 1,000 trials suffice if the two rounds
    have an epsilon of 2 to 3 at delta 1e-5; an epsilon of 1 needs 4,000.

    *It cannot detect* errors in the accountant itself, or the flaws in the finding's ``unseen``. With secure
    aggregation the parties add more noise than the sum needs, so only noise far below half scale is detected.

    >>> import hansa as hs
    >>> finding = audit_mechanism(hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(2.0), draws=100)
    >>> finding.epsilon <= finding.claim.epsilon
    True

    Args:
        pipeline: the stages, such as ``plan.aggregation``.
        draws: the number of trials per cohort.
        delta: the delta at which claim and measurement are compared. The claim must hold at every delta, and a large
            one is easiest to refute with few trials.
        confidence: the confidence level of the bound.
        seed: the seed of the trials. The same seed gives the same finding.

    Raises:
        AuditError: the empirical epsilon exceeds the claim.
        ConfigError: the pipeline adds no noise, or a setting is out of range.
        MissingExtra: the ``site`` extra is not installed.
    """
    if draws < 10 or not 0 < confidence < 1:
        raise ConfigError("audit_mechanism: draws must be at least 10, and confidence lie between 0 and 1")

    event = get_noise_event(pipeline)
    claim = account(SelfComposed(event, _ROUNDS), delta)
    scores_a, scores_b = _run_trials(pipeline, event, draws, Key.root(seed))
    return check_claim(two_sample_bound(scores_a, scores_b, delta, confidence), claim, confidence, _BLIND_SPOTS)


def get_noise_event(pipeline: Aggregation[Any, Any]) -> Event:
    """Return the per-round event of the pipeline's first noise stage.

    Raises:
        ConfigError: no stage adds noise.
    """
    for stage in stages(pipeline):
        if isinstance(stage, Mechanism):
            return stage.guarantee()
    raise ConfigError("no stage adds noise, so there is no claim to audit")


def check_claim(epsilon: float, claim: Guarantee, confidence: float, unseen: tuple[str, ...] = ()) -> AuditResult:
    """Compare an empirical epsilon with the claim, and return the finding.

    Raises:
        AuditError: the empirical epsilon exceeds the claim.
    """
    if epsilon > claim.epsilon:
        raise AuditError(
            f"privacy claim refuted: the empirical epsilon is at least {epsilon:.3g} at delta {claim.delta:g}, but"
            f" the claim is {claim.format()}; check the clipping, the noise scale, the divisor of the sum and the sampling"
        )
    return AuditResult(epsilon, claim, confidence, unseen)


def one_run_bound(canaries: int, guesses: int, correct: int, delta: float = 1e-5, confidence: float = 0.95) -> float:
    """Return a lower bound on epsilon from membership guesses in one run (Steinke, Nasr and Jagielski, 2023).

    Each canary is included independently with probability 1/2. The attacker guesses for some and abstains on the rest.

    *It saturates*: with 1,000 canaries the bound cannot exceed 4 to 5.5, however much the run leaks. It is therefore
    useful against claims of at most 3.

    >>> round(one_run_bound(canaries=1000, guesses=100, correct=90, delta=0.0), 4)
    1.6308

    Args:
        canaries: the number of canaries.
        guesses: the number of canaries for which the attacker guessed.
        correct: the number of correct guesses.
        delta: the delta of the claim.
        confidence: the confidence level of the bound.

    Raises:
        ConfigError: the counts are inconsistent.
        MissingExtra: the ``site`` extra is not installed.
    """
    if not 0 <= correct <= guesses <= canaries or not guesses:
        raise ConfigError(
            f"one_run_bound: {correct} correct of {guesses} guesses about {canaries} canaries; each number must be at most the next"
        )
    if not (0 <= delta < 1 and 0 < confidence < 1):
        raise ConfigError("one_run_bound: delta and confidence must lie between 0 and 1")

    def is_refuted(epsilon: float) -> bool:
        return _p_value(canaries, guesses, correct, epsilon, delta) < 1 - confidence

    # The bound is the largest epsilon that the guesses refute. Bracket it by doubling, and then bisect.
    low = 0.0
    high = 1.0
    while is_refuted(high):
        low = high
        high = 2 * high

    for _ in range(_BISECTION_STEPS):
        middle = (low + high) / 2
        if is_refuted(middle):
            low = middle
        else:
            high = middle

    return low


def _p_value(canaries: int, guesses: int, correct: int, epsilon: float, delta: float) -> float:
    """Bound the probability of ``correct`` or more correct guesses under (epsilon, delta)-DP (Steinke et al., 2023)."""
    if not correct:
        return 1.0

    # Under pure DP the number of correct guesses is at most binomial, with p = e^epsilon / (e^epsilon + 1).
    log_p = -math.log1p(math.exp(-epsilon))
    log_q = log_p - epsilon  # the logarithm of 1 - p
    counts = np.arange(guesses + 1)
    log_binomials = [
        math.lgamma(guesses + 1) - math.lgamma(k + 1) - math.lgamma(guesses - k + 1) for k in counts.tolist()
    ]
    pmf = np.exp(np.array(log_binomials) + counts * log_p + (guesses - counts) * log_q)
    tail = pmf[correct:].sum()

    # The term for delta is the largest mean probability of the i counts just below the observed one, over all i.
    window_means = np.cumsum(pmf[:correct][::-1]) / np.arange(1, correct + 1)
    return min(1.0, float(tail + 2 * canaries * delta * window_means.max()))


def _run_trials(pipeline: Aggregation[Any, Any], event: Event, draws: int, key: Key) -> tuple[Floats, Floats]:
    """Return the attack scores for each of two adjacent cohorts, shape (draws,) each.

    The audited party's update opposes the others', and all updates flip sign in the second round. In the difference
    of the two rounds the party's contributions add up, while reused noise cancels.
    """
    direction = np.full(_MODEL_SIZE, _MODEL_SIZE**-0.5)
    updates = _UPDATE_NORM * np.outer([1.0, -1.0], direction)  # shape (rounds, size)

    # Under local DP the two cohorts differ in the audited party's data, and otherwise in whether it takes part.
    if isinstance(event, LocalDPEvent):
        cohorts = ({"audited": updates}, {"audited": -updates})
    else:
        n_others = 3 if pipeline.is_secure else 1  # secure aggregation needs at least three parties
        others = {f"other-{number}": updates for number in range(n_others)}
        cohorts = (others | {"audited": -updates}, others)

    cohort_size = max(map(len, cohorts))

    def score(cohort: int, draw: int) -> float:
        first, second = run_pipeline(pipeline, cohorts[cohort], cohort_size, key.child("draw", cohort, draw))
        return float((first.astype(np.float64) - second) @ direction)

    scores_a = np.array([score(0, draw) for draw in range(draws)])
    scores_b = np.array([score(1, draw) for draw in range(draws)])
    return scores_a, scores_b


def two_sample_bound(one: Floats, other: Floats, delta: float = 0.1, confidence: float = 0.99) -> float:
    """Return a lower bound on epsilon from attack scores on two adjacent inputs.

    The first quarter of the scores selects a threshold test: its tail, its threshold and its positive class. The
    remaining scores evaluate it.

    >>> scores = np.random.default_rng(0).normal(size=(2, 1000))
    >>> two_sample_bound(scores[0], scores[1]), bool(two_sample_bound(scores[0] + 3, scores[1]) > 2)
    (0.0, True)

    Args:
        one, other: the scores on each input, shape (draws,).
        delta: the delta of the claim.
        confidence: the confidence level of the bound.

    Raises:
        MissingExtra: the extra ``site`` is not installed.
    """
    alpha = (1 - confidence) / 2  # the two rates share the probability of error
    n_selection = len(one) // 4

    # Either input can be the positive class, and either tail can reveal it.
    candidates = ((one, other), (other, one), (-one, -other), (-other, -one))
    attacks = [_fit_attack(positives, negatives, n_selection, delta, alpha) for positives, negatives in candidates]

    best = max(attacks, key=lambda attack: attack.selection_bound)
    (bound,) = _bound_epsilon(best.positives, best.negatives, best.threshold, delta, alpha)
    return float(bound)


class _Attack(NamedTuple):
    """A threshold test with its bound on the scores that selected it, and the held-out scores that evaluate it."""

    selection_bound: float
    threshold: Floats
    positives: Floats
    negatives: Floats


def _fit_attack(positives: Floats, negatives: Floats, n_selection: int, delta: float, alpha: float) -> _Attack:
    """Choose the threshold with the largest bound on the first ``n_selection`` scores, and hold out the others."""
    thresholds = np.sort(negatives[:n_selection])
    bounds = _bound_epsilon(positives[:n_selection], negatives[:n_selection], thresholds, delta, alpha)
    best = int(bounds.argmax())
    return _Attack(
        selection_bound=float(bounds[best]),
        threshold=thresholds[best : best + 1],
        positives=positives[n_selection:],
        negatives=negatives[n_selection:],
    )


def _bound_epsilon(positives: Floats, negatives: Floats, thresholds: Floats, delta: float, alpha: float) -> Floats:
    """Return max(0, log((TPR - delta) / FPR)) per threshold, with Clopper-Pearson bounds on both rates."""
    try:
        from scipy.special import betaincinv
    except ModuleNotFoundError:
        raise MissingExtra("an audit", "site") from None

    tp = positives.size - np.searchsorted(np.sort(positives), thresholds, "right")
    fp = negatives.size - np.searchsorted(np.sort(negatives), thresholds, "right")
    tn = negatives.size - fp

    tpr_lower = np.where(tp > 0, betaincinv(np.maximum(tp, 1), positives.size - tp + 1, alpha), 0.0)
    fpr_upper = np.where(tn > 0, betaincinv(fp + 1, np.maximum(tn, 1), 1 - alpha), 1.0)

    return np.log(np.maximum((tpr_lower - delta) / fpr_upper, 1.0))
