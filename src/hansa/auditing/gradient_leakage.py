"""Gradient leakage audit: run gradient inversion attacks on the server's view and score the reconstructions.

:func:`audit_leak` records the updates of a plan's first round, and hands each to an :class:`_Attacker`. That recovers
the labels from the last layer, runs each inversion attack, and scores its guesses against the true examples. The score
is the peak signal-to-noise ratio (PSNR) in dB. The baseline is the PSNR of the mean example, which needs no attack.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import NormalDist
from typing import Final, Literal, final

import numpy as np

from hansa.attacks import (
    Inversion,
    Knowledge,
    ObservedUpdate,
    deep_leakage,
    imprinted,
    invert_first_layer,
    invert_gradient,
    nearest_to,
    psnr,
    read_imprint,
    recover_labels,
    ssim,
)
from hansa.attacks.reconstruction.image_grid import render_grid
from hansa.auditing.server_view import observe_first_round
from hansa.core.examples import Examples
from hansa.core.learner import Learner, SupportsPredict
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, softmax
from hansa.data import FederatedData
from hansa.errors import ConfigError, MessageRefused, MissingExtra, QuorumNotReached
from hansa.plan import Plan
from hansa.simulation.checks import check
from hansa.simulation.plan_data import split_for_audit

INVERSIONS: Final[Mapping[str, Inversion]] = {
    "first dense layer": invert_first_layer,
    "deep leakage": deep_leakage,
    "inverting gradients": invert_gradient,
}
"""The default gradient inversion attacks, by name."""
RECOVERY_MARGIN_DB: Final = 10.0
"""An example counts as recovered if its PSNR beats the mean-example baseline by this many dB."""
_MAX_SHOWN: Final = 8
"""The maximum number of examples in the image grid."""
_MIN_IMAGE_SIDE: Final = 7
"""A flat example is shown as a square image only if the side is at least this long."""
_ALTERED_MODELS: Final = "a malicious server that sends altered models, which can make any update leak more"
"""The limitation of an audit without ``altered=True``."""
_LIMITATIONS: Final[Sequence[str]] = (
    "later rounds, and the joint leakage of several updates from one party",
    "stronger attacks, such as those that use a data prior or simulate the local steps",
)


@final
@dataclass(frozen=True)
class Reconstruction:
    """One training example and each attack's closest reconstruction of it.

    Args:
        party: the example's owner.
        original: the example.
        found: each attack's closest candidate, of the same shape.
        gain: the best candidate's PSNR minus the mean-example baseline's, in dB.
    """

    party: str
    original: Array
    found: Mapping[str, Array]
    gain: float


@final
@dataclass(frozen=True)
class Leak:
    """The result of :func:`audit_leak`.

    Args:
        group_size: the number of parties whose updates the server sees only in aggregate; 1 if it sees each.
        updates: the number of updates attacked.
        psnr: for each attack, the PSNR of each example's closest candidate in dB, shape (examples,).
        baseline_psnr: the baseline: the PSNR of the mean example, which needs no attack.
        best: the best reconstructions, in descending order.
        span: the data range of the features.
        labels: the fraction of labels recovered from the last layer; None if the task has no classes.
        guessed: the same fraction for a baseline that assumes uniform classes.
        limitations: the audit's limitations, one sentence each.
        refused: whether the parties rejected the server's model and sent nothing.
    """

    group_size: int
    updates: int
    psnr: Mapping[str, Array]
    baseline_psnr: Array
    best: Sequence[Reconstruction]
    span: float
    labels: float | None
    guessed: float | None
    limitations: Sequence[str]
    refused: bool = False

    @property
    def recovered(self) -> int:
        """The number of examples that some attack recovers with at most a tenth of the baseline's squared error."""
        return int(np.any([self.shows(attack) for attack in self.psnr], axis=0).sum())

    @property
    def verdict(self) -> Literal["passed", "failed", "inconclusive"]:
        """``"failed"`` if an example was recovered, ``"inconclusive"`` if no attack could run, and else ``"passed"``."""
        if not self.psnr and not self.refused:
            return "inconclusive"
        return "failed" if self.recovered else "passed"

    def shows(self, attack: str) -> Array:
        """Return a mask of the examples that ``attack`` recovers, shape (examples,)."""
        return self.psnr[attack] >= self.baseline_psnr + RECOVERY_MARGIN_DB

    def picture(self) -> bytes | None:
        """Return a PNG grid with the best-reconstructed originals in the first row, and one row per attack below.

        Returns None if the examples are not images or no attack could run.
        """
        if not self.best or not self.psnr:
            return None
        shape = infer_image_shape(self.best[0].original.shape)
        if shape is None:
            return None

        rows = [[reconstruction.original.reshape(shape) for reconstruction in self.best]]
        for attack in self.psnr:
            rows.append([reconstruction.found[attack].reshape(shape) for reconstruction in self.best])
        return render_grid(rows)

    def __str__(self) -> str:
        examples = f"{self.baseline_psnr.size:,} examples"
        if self.refused:
            lines = ["the parties refuse the altered model, and send the server nothing"]
        elif self.group_size > 1:
            lines = [f"the server sees no single update, only the sum of {self.group_size}, with {examples} behind it"]
        else:
            lines = [f"the server sees every update; {self.updates} were attacked, with {examples} behind them"]

        for attack, ratios in self.psnr.items():
            index = int((ratios - self.baseline_psnr).argmax())
            summary = f"best PSNR {ratios[index]:.0f} dB (mean-example baseline {self.baseline_psnr[index]:.0f} dB)"
            best_ssim = self._compute_best_ssim(attack)
            if best_ssim is not None:
                summary += f"; SSIM {best_ssim:.2f}"
            lines.append(f"{attack}: {self.shows(attack).sum():,} examples recovered, {summary}")

        if self.labels is not None:
            lines.append(f"last layer: {self.labels:.0%} of the labels recovered (uniform baseline {self.guessed:.0%})")
        if self.verdict == "inconclusive":
            lines.append("inconclusive: no attack could run; remove the obstacles below, or run the membership audit")

        return "\n".join([*lines, *(f"not seen: {sentence}" for sentence in self.limitations)])

    def _compute_best_ssim(self, attack: str) -> float | None:
        """Return the attack's highest SSIM among the best reconstructions, or None if the examples are not images."""
        shape = infer_image_shape(self.best[0].original.shape)
        if shape is None:
            return None

        pairs = [
            (reconstruction.original.reshape(shape), reconstruction.found[attack].reshape(shape))
            for reconstruction in self.best
        ]
        return max(ssim(original, candidate, self.span) for original, candidate in pairs)


def audit_leak(
    plan: Plan,
    data: FederatedData,
    *,
    updates: int = 4,
    inversions: Mapping[str, Inversion] = INVERSIONS,
    altered: bool = False,
    seed: int = 0,
) -> Leak:
    """Run one round of a plan, and try to reconstruct training examples from the server's view.

    The attacker is an honest-but-curious server that records all messages and knows the plan and the range of the
    features. The plan's clipping, noise, compression, secure aggregation and local steps all apply. Under secure
    aggregation the attacks run on the sum.

    Each example is matched with each attack's closest candidate. It counts as recovered if the PSNR is at least 10 dB
    above that of the mean example, which is a tenth of the squared error.

    >>> import hansa as hs
    >>> from hansa.attacks import invert_first_layer
    >>> images = np.random.default_rng(0).uniform(size=(3, 1, 64))
    >>> few = hs.data.from_parties({f"clinic-{i}": (x, [i]) for i, x in enumerate(images)}, test=0.0)
    >>> plan = hs.Plan(hs.FedSGD(rounds=1, cohort=3), hs.learners.Softmax(classes=3), hs.mean())
    >>> fast = {"first dense layer": invert_first_layer}
    >>> audit_leak(plan, few, updates=1, inversions=fast).recovered
    1

    Args:
        plan: a plan with synchronous server rounds.
        data: the federated dataset.
        updates: the maximum number of updates to attack.
        inversions: the attacks, by name.
        altered: simulate a malicious server that runs the imprint attack (:mod:`hansa.attacks.reconstruction.imprint`)
            instead of ``inversions``.
        seed: the seed of the attacks.

    Raises:
        ConfigError: the plan cannot run or has no synchronous server rounds, or the model does not admit an imprint.
    """
    plan = plan.for_parties(len(data))
    data = split_for_audit(plan, data)
    if altered:
        model = _build_imprinted_model(plan, data)
        inversions = {"imprint": read_imprint}
        limitations = _LIMITATIONS
    else:
        model = None
        limitations = (_ALTERED_MODELS, *_LIMITATIONS)

    attacker = _Attacker(plan.learner, data, inversions, limitations)
    party_indices = {name: index for index, name in enumerate(data.names)}

    try:
        observed = observe_first_round(plan, data, model)[:updates]
    except QuorumNotReached as error:
        if altered and error.is_caused_by(MessageRefused):
            return _make_refused_leak(limitations)
        raise

    for number, update in enumerate(observed):
        shards = [(name, data.shard(party_indices[name]).train) for name in update.parties]
        # The server knows the example counts; under secure aggregation only approximately.
        update = replace(update, examples=sum(len(part) for _, part in shards))
        attacker.attack(update, shards, Key.root(seed).child("leak", number))

    return attacker.summarize(observed)


def _make_refused_leak(limitations: Sequence[str]) -> Leak:
    """Return the result for parties that rejected the altered model, so that there was nothing to attack."""
    return Leak(
        group_size=1,
        updates=0,
        psnr={},
        baseline_psnr=np.zeros(0),
        best=[],
        span=1.0,
        labels=None,
        guessed=None,
        limitations=limitations,
        refused=True,
    )


def _build_imprinted_model(plan: Plan, data: FederatedData) -> Params:
    """Return the plan's initial model with an imprint fitted to the data's brightness distribution.

    Raises:
        ConfigError: the model's first two layers are not dense.
    """
    # An example's brightness is the mean of its features.
    examples, _ = data.example.base
    brightness = examples.reshape(len(examples), -1).mean(1, dtype=np.float64)
    distribution = NormalDist(float(brightness.mean()), float(brightness.std()) or 1.0)
    initial_model = check(plan, data)
    model = imprinted(initial_model, data.example.shape, distribution)
    if model is None:
        raise ConfigError(
            "audit_leak: the imprint attack (altered=True) needs a model whose first two layers are dense"
        )

    return model


@final
class _Attacker:
    """Runs the attacks on each update, and accumulates their results: call :meth:`attack` for each, then :meth:`summarize`.

    An attack returns *candidates*, an unordered array of guessed examples. The true examples serve only to score them.

    Args:
        learner: the plan's learner.
        data: the federated dataset; the attacker knows the range and the mean of its features.
        inversions: the attacks, by name.
        limitations: the audit's known limitations. The reason why an attack cannot run is added to them.
    """

    def __init__(
        self, learner: Learner, data: FederatedData, inversions: Mapping[str, Inversion], limitations: Sequence[str]
    ) -> None:
        features, targets = data.example.base
        self.learner = learner
        self.inversions = inversions
        self.has_classes = targets.dtype.kind in "iu"
        self.low = float(features.min())
        self.high = float(features.max())
        self.mean_example = features.mean(0, dtype=np.float64)

        # `_score_reconstructions` adds one array of PSNRs per party, and updates the best reconstructions.
        self.psnr: dict[str, list[Array]] = {name: [] for name in inversions}
        self.baseline_psnr: list[Array] = []
        self.best: list[Reconstruction] = []

        # `_run_inversion` records which attacks have returned candidates, and why others could not run.
        self.applicable: set[str] = set()
        self.limitations = dict.fromkeys(limitations)  # an ordered set

        # `_score_labels` counts all labels, the recovered ones, and those that a guess of uniform classes matches.
        self.n_labels = 0
        self.n_recovered_labels = 0
        self.n_baseline_labels = 0

    @property
    def span(self) -> float:
        """The data range of the features, which is the peak value in the PSNR; 1 if they are constant."""
        return (self.high - self.low) or 1.0

    def attack(self, update: ObservedUpdate, shards: Sequence[tuple[str, Examples]], key: Key) -> None:
        """Attack one update, and compare the candidates with the examples that produced it."""
        shape = self.mean_example.shape
        labels = _infer_labels(self.learner, update, shape) if self.has_classes else None
        if labels is not None:
            self._score_labels(update, shards, labels)

        knowledge = Knowledge(self.learner, shape, labels)
        candidates = {name: self._run_inversion(name, update, knowledge, key.child(name)) for name in self.inversions}
        for party, examples in shards:
            if len(examples):
                self._score_reconstructions(party, examples.x, candidates)

    def _score_labels(self, update: ObservedUpdate, shards: Sequence[tuple[str, Examples]], labels: Array) -> None:
        """Count the true labels that the recovered ``labels`` match, and those that a guess of uniform classes matches."""
        truth = np.concatenate([part.y for _, part in shards])
        n_classes = len(_get_last_gradient(update))
        uniform_labels = np.arange(update.examples) % n_classes

        self.n_labels += update.examples
        self.n_recovered_labels += _count_common_labels(truth, labels)
        self.n_baseline_labels += _count_common_labels(truth, uniform_labels)

    def _run_inversion(self, name: str, update: ObservedUpdate, knowledge: Knowledge, key: Key) -> Array:
        """Return an attack's candidates, or the mean example if it has none."""
        try:
            candidates = self.inversions[name](update, knowledge, key)
        except (ConfigError, MissingExtra) as error:
            self.limitations[str(error)] = None
            candidates = np.zeros(0)

        if not len(candidates):
            return self.mean_example[None]

        self.applicable.add(name)
        return np.nan_to_num(candidates).clip(self.low, self.high)

    def _score_reconstructions(self, party: str, originals: Array, candidates: Mapping[str, Array]) -> None:
        """Record each attack's PSNR on each of a party's examples, and keep the best reconstructions so far."""
        baseline = psnr(originals, np.broadcast_to(self.mean_example, originals.shape), self.span)
        nearest = {name: pool[nearest_to(originals, pool)] for name, pool in candidates.items()}
        psnr_by_attack = {name: psnr(originals, closest, self.span) for name, closest in nearest.items()}
        for name, ratios in psnr_by_attack.items():
            self.psnr[name].append(ratios)
        self.baseline_psnr.append(baseline)

        # An example's gain is that of its most successful attack over the baseline.
        gain = np.max([ratios - baseline for ratios in psnr_by_attack.values()], axis=0)
        for index in np.argsort(-gain)[:_MAX_SHOWN].tolist():
            closest = {name: results[index] for name, results in nearest.items()}
            self.best.append(Reconstruction(party, originals[index], closest, float(gain[index])))

        self.best = sorted(self.best, key=lambda reconstruction: -reconstruction.gain)[:_MAX_SHOWN]

    def summarize(self, updates: Sequence[ObservedUpdate]) -> Leak:
        """Return the accumulated result."""
        return Leak(
            group_size=len(updates[0].parties),
            updates=len(updates),
            psnr={name: np.concatenate(ratios) for name, ratios in self.psnr.items() if name in self.applicable},
            baseline_psnr=np.concatenate(self.baseline_psnr),
            best=self.best,
            span=self.span,
            labels=self.n_recovered_labels / self.n_labels if self.n_labels else None,
            guessed=self.n_baseline_labels / self.n_labels if self.n_labels else None,
            limitations=list(self.limitations),
        )


def _get_last_gradient(update: ObservedUpdate) -> Array:
    """Return the gradient of the model's last tensor. In a classifier, that is a bias with one element per class."""
    *_, last = update.slopes().values()
    return last


def _infer_labels(learner: Learner, update: ObservedUpdate, shape: tuple[int, ...]) -> Array | None:
    """Return the labels recovered from the last layer, or None if it is not a classification layer."""
    last = _get_last_gradient(update)
    if not isinstance(learner, SupportsPredict) or last.ndim != 1 or len(last) < 2:
        return None

    scores = learner.predict(update.params, np.zeros((1, *shape), np.float32))
    if scores.shape != (1, len(last)):
        return None

    # The softmax of the scores for a zero input approximates the model's predictions on the unknown examples.
    return recover_labels(update, softmax(scores)[0])


def _count_common_labels(truth: Array, guess: Array) -> int:
    """Return the size of the multiset intersection of two label arrays."""
    n_classes = int(max(truth.max(), guess.max())) + 1
    true_counts = np.bincount(truth.astype(np.int64), minlength=n_classes)
    guessed_counts = np.bincount(guess.astype(np.int64), minlength=n_classes)
    return int(np.minimum(true_counts, guessed_counts).sum())


def infer_image_shape(shape: tuple[int, ...]) -> tuple[int, ...] | None:
    """Return the shape in which to display an example as an image, or None if it is not one.

    Flat examples whose length is a perfect square are shown as squares.

    >>> infer_image_shape((64,)), infer_image_shape((3, 32, 32)), infer_image_shape((13,))
    ((8, 8), (3, 32, 32), None)
    """
    is_channels_first = len(shape) == 3 and shape[0] in (1, 3)
    if len(shape) == 2 or is_channels_first:
        return shape
    if len(shape) != 1:
        return None

    side = math.isqrt(shape[0])
    if side >= _MIN_IMAGE_SIDE and side * side == shape[0]:
        return (side, side)
    return None
