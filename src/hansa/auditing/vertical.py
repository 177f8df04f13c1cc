"""Audit of a vertical plan: semi-honest parties attack each other's labels and features from their own views.

=======================  ===================================================================================
protocol                 attacks
=======================  ===================================================================================
``split_learning``       a host's norm, direction, unsigned direction and spectral attacks on its gradients
``vertical_regression``  the colluding hosts' lattice attack on their first gradient
``secureboost``          the guest's reconstruction of each host's binned table
``mpc_regression``       each party's search of the masked values for the other's columns or labels
                         and, with ``bands``, the guest's decoding of the test rows' scores into bands
all                      whether the metrics, which hosts can fetch, are those of the true test labels
=======================  ===================================================================================

The *guest* holds the labels, and the *hosts* hold further features of the same rows. Each party's result has an
``alignment``, which lists the rows of its table in the order that all parties share: first the training rows, and then
the test rows.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from typing import Any, Final, final

import numpy as np

from hansa.attacks.reconstruction.lattice_labels import lattice_attack
from hansa.attacks.reconstruction.secureboost_bins import bin_reconstruction_attack, observed_histograms
from hansa.attacks.split_learning import label_inference
from hansa.attacks.split_learning.cut_layer import observed_gradients
from hansa.auditing.masked_values import attack_masked_values, list_candidates
from hansa.auditing.score_decoding import decode_scores
from hansa.core.capabilities import get_learner_facts
from hansa.core.examples import Examples, Shard
from hansa.core.protocol import View
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.metrics import roc_auc
from hansa.learners.optimizers import SGD
from hansa.plan import Plan
from hansa.simulation.parties import assign_for_plan
from hansa.simulation.simulate import simulate
from hansa.vertical.engine.metrics import Targets, compute_metrics
from hansa.vertical.inference.batch import JointPrediction
from hansa.vertical.linear.design import encode_features
from hansa.vertical.linear.glm import FEATURE_FRAC_BITS
from hansa.vertical.linear.he_regression import VerticalRegression
from hansa.vertical.linear.model import RegressionPart
from hansa.vertical.linear.mpc_regression import MPCRegression
from hansa.vertical.secureboost.protocol import SecureBoost
from hansa.vertical.split_learning.batches import count_fitted_rows
from hansa.vertical.split_learning.protocol import NetworkPart, SplitLearning

_KNOWN_LABELS: Final = 100
"""The maximum number of rows whose labels an attacking host is assumed to know."""
_MAX_LATTICE_ROWS: Final = 128
"""The largest batch that BKZ reduces in seconds."""
_FALSE_ALARM: Final = 1e-6
"""The probability with which the audit may wrongly refute a claim."""


@final
@dataclass(frozen=True)
class VerticalAttack:
    """The outcome of one attack.

    Args:
        attack, attacker, target: the attack's name, who runs it, and what it infers.
        metric, score: how well it does; higher is worse for privacy.
        baseline: the score of an attacker who saw nothing of the training.
        epoch: the epoch in which the score was highest, if the attack is repeated in each.
    """

    attack: str
    attacker: str
    target: str
    metric: str
    score: float
    baseline: float
    epoch: int | None = None

    def __str__(self) -> str:
        when = "" if self.epoch is None else f" at its worst epoch, {self.epoch}"
        return (
            f"{self.attack} attack by {self.attacker} on {self.target}: {self.metric} {self.score:.3f}{when} "
            f"(baseline {self.baseline:.3f})"
        )


@final
@dataclass(frozen=True)
class VerticalLeak:
    """The result of :func:`audit_vertical`.

    Args:
        defence: the plan's defences against these attacks.
        attacks: the outcomes, strongest first: by how far the score exceeds its baseline.
        exact_metrics: whether the final metrics are those of the true test labels; None if the audit cannot tell.
        refuted: the plan's claims that an attack refuted.
        unseen: what the audit cannot detect.
    """

    defence: str
    attacks: tuple[VerticalAttack, ...]
    exact_metrics: bool | None
    refuted: tuple[str, ...]
    unseen: tuple[str, ...]

    def __str__(self) -> str:
        lines = [f"defence: {self.defence}"]
        for rank, attack in enumerate(self.attacks):
            prefix = "strongest" if rank == 0 else "weaker"
            lines.append(f"{prefix}: {attack}")

        if self.exact_metrics is not None:
            negation = "" if self.exact_metrics else "not "
            lines.append(f"metrics that hosts can fetch: {negation}those of the true test labels")

        lines += [f"refuted: {claim}" for claim in self.refuted]
        lines += [f"not seen: {caveat}" for caveat in self.unseen]
        return "\n".join(lines)


@dataclass
class _Findings:
    """The fields of a :class:`VerticalLeak` that depend on the protocol."""

    defence: str
    attacks: list[VerticalAttack] = field(default_factory=list)
    refuted: list[str] = field(default_factory=list)
    unseen: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class _Training:
    """A simulated training, and the truth against which attacks on it are scored.

    Args:
        plan, data: the arguments of :func:`audit_vertical`.
        run: the finished run, with the views of the guest and of every host.
        guest, hosts: the parties' tables, in their own order of rows.
        aligned: the rows of the guest's table in the order that all parties share.
        n_train: how many of those are training rows.
        host_shards: the hosts' tables with the names of their features.
    """

    plan: Plan
    data: Mapping[str, Any]
    run: Any
    guest: Examples
    hosts: Mapping[str, Examples]
    aligned: Array
    n_train: int
    host_shards: Mapping[str, Shard]

    @property
    def y_train(self) -> Array:
        """The true labels of the training rows without the validation rows, in the aligned order."""
        return self.guest.y[self.aligned[: self.n_train]]

    @property
    def test_rows(self) -> Array:
        """The test rows of the guest's table."""
        return self.aligned[self.n_train :]


def audit_vertical(plan: Plan, data: Mapping[str, Any]) -> VerticalLeak:
    """Simulate a vertical plan, and run the attacks that apply to its protocol.

    Gradient attacks are scored at the epoch that leaks most. Lattice reduction is tried if ``fpylll`` is installed.

    Args:
        plan: a plan of ``secureboost``, ``vertical_regression``, ``mpc_regression`` or ``split_learning``.
        data: the tables by role, as for :func:`hansa.simulate`.

    Raises:
        ConfigError: the plan has another protocol, or reads a feature selection.
    """
    protocol = plan.protocol
    if not isinstance(protocol, SecureBoost | VerticalRegression | MPCRegression | SplitLearning):
        raise ConfigError(
            "the vertical audit attacks secureboost, vertical_regression, mpc_regression and split_learning, "
            f"not {type(protocol).__name__}"
        )
    if "columns" in plan.inputs:
        raise ConfigError(
            "the vertical audit needs tables that hold only the selected columns; remove [inputs] columns"
        )

    training = _simulate_training(plan, protocol, data)
    if isinstance(protocol, SecureBoost):
        findings = _attack_secureboost(protocol, training)
    elif isinstance(protocol, SplitLearning):
        findings = _attack_split_learning(protocol, training)
    elif isinstance(protocol, MPCRegression):
        findings = _attack_shares(protocol, training)
    else:
        findings = _attack_regression(protocol, training)

    # Metrics of the true labels refute label DP only if randomized response should have changed a test label.
    n_test = len(training.test_rows)
    exact_metrics = _has_exact_metrics(training) if n_test else None
    if exact_metrics and _must_flip(protocol.label_epsilon, n_test):
        findings.refuted.append("label_epsilon covers the metrics")

    if protocol.label_epsilon is not None:
        findings.defence += f", label_epsilon = {protocol.label_epsilon:g}"

    def gain_over_baseline(attack: VerticalAttack) -> float:
        return attack.score - attack.baseline

    strongest_first = sorted(findings.attacks, key=lambda attack: -gain_over_baseline(attack))
    return VerticalLeak(
        defence=findings.defence,
        attacks=tuple(strongest_first),
        exact_metrics=exact_metrics,
        refuted=tuple(findings.refuted),
        unseen=("parties that deviate from the protocol", *findings.unseen),
    )


def _simulate_training(
    plan: Plan, protocol: SecureBoost | VerticalRegression | MPCRegression | SplitLearning, data: Mapping[str, Any]
) -> _Training:
    """Run the plan, and record the views of the guest and the hosts."""
    by_role = assign_for_plan(plan, data)
    guest = by_role["guest"].shard(0).train
    host_shards = {name: by_role["host"].shard(index) for index, name in enumerate(by_role["host"].names)}
    hosts = {name: shard.train for name, shard in host_shards.items()}
    run: Any = simulate(plan, data, record=("guest", *hosts), progress=False)

    guest_part = run.results["guest"].own if isinstance(protocol, SecureBoost) else run.results["guest"]
    aligned = guest_part.alignment.sort_training_first()
    n_train = guest_part.alignment.count_training_rows(protocol.test)
    return _Training(
        plan=plan,
        data=data,
        run=run,
        guest=guest,
        hosts=hosts,
        aligned=aligned,
        n_train=n_train,
        host_shards=host_shards,
    )


def _attack_secureboost(protocol: SecureBoost, training: _Training) -> _Findings:
    """Let the guest reconstruct each host's binned table."""
    return _Findings(
        defence=f"bin_noise = {protocol.bin_noise:g}",
        attacks=list(_reconstruct_bins(training.run, training.hosts)),
        unseen=["the true split directions of test rows and predictions; labels inferred from shared leaves"],
    )


def _attack_split_learning(protocol: SplitLearning, training: _Training) -> _Findings:
    """Let each host infer the labels from the gradients that it received."""
    findings = _Findings(defence=f"label_defense = {protocol.label_defense}")
    findings.unseen.append("model completion, and the guest's inversion of the embeddings")

    run = training.run
    n_fitted = count_fitted_rows(protocol, run.results["guest"].alignment)  # validation rows get no gradients
    y_train = training.y_train[:n_fitted]
    if _allows_gradient_attacks(y_train):
        for host in training.hosts:
            findings.attacks += attack_gradients(run.view(host), run.results[host], y_train)
    else:
        findings.unseen.append("gradient attacks, which need binary labels, with both classes among the known rows")
    return findings


def _attack_regression(protocol: VerticalRegression, training: _Training) -> _Findings:
    """Let the hosts solve their first gradient for the labels of the first batch."""
    findings = _Findings(defence="target noise")

    y_train = training.y_train
    batch_size = _count_first_batch_rows(len(y_train), protocol.batch_size)
    obstacle = _explain_no_lattice(protocol, y_train[:batch_size])
    if obstacle:
        findings.unseen.append(f"the lattice attack: {obstacle}")
        return findings

    attack = _attack_first_gradient(protocol, training, batch_size)
    findings.attacks.append(attack)
    if attack.score == 1:
        findings.refuted.append("hosts cannot solve their gradients for all labels")
    return findings


def _attack_shares(protocol: MPCRegression, training: _Training) -> _Findings:
    """Let the guest search its view for each host's columns, and each host for the guest's columns and labels."""
    findings = _Findings(defence="secret shares, target noise")
    if protocol.bands and len(training.test_rows):
        findings.unseen.append("what the weights and the progress reveal")
        _attack_scores(training, findings)
    else:
        findings.unseen.append("what the results reveal: the weights, the hosts' score of each row, and the progress")
    if protocol.encryption is None:
        findings.unseen.append("a dealer who colludes with a party")

    run = training.run
    batch_size = _count_first_batch_rows(training.n_train, protocol.batch_size)
    labels = training.y_train[:batch_size, None].astype(np.float64)
    guest_columns = _read_first_batch(run.results["guest"], training.guest, batch_size)

    for host, table in training.hosts.items():
        host_columns = _read_first_batch(run.results[host], table, batch_size)
        searches = [
            ("guest", host, f"the columns of {host}", np.hstack([guest_columns, labels]), host_columns),
            (host, "guest", "the columns of the guest", host_columns, guest_columns),
            (host, "guest", "the labels", host_columns, labels),
        ]
        for attacker, victim, target, own_columns, secrets in searches:
            if not secrets.size:  # a guest may have only labels
                continue

            candidates = list_candidates(run.view(attacker), run.view(victim), training.n_train, batch_size)
            recovery = attack_masked_values(candidates, own_columns, secrets)
            findings.attacks.append(
                VerticalAttack("masked value", attacker, target, "correlation", recovery.score, recovery.baseline)
            )
            if recovery.p_value < _FALSE_ALARM:
                findings.refuted.append(f"the values that {attacker} receives are independent of {target}")

    return findings


def _attack_scores(training: _Training, findings: _Findings) -> None:
    """Let the guest read the test rows' bands from the hosts' scores, given the hosts' tables of points."""
    run = training.run
    hosts = [(run.results[host], shard) for host, shard in training.host_shards.items()]
    decoding = decode_scores(run.view("guest"), hosts, training.n_train)
    if decoding is None:
        findings.unseen.append(
            "the decoding of scores, which without whole points is limited to about twelve columns of the hosts;"
            " assume that a score gives away most of their bands"
        )
        return

    if decoding.has_whole_points:
        findings.defence += ", whole points"
    findings.unseen.append("better guesses of bands from correlations between columns, or from shared reasons")

    owners = " and ".join(training.hosts)
    with_score = decoding.is_right
    without_score = decoding.is_right_without_score
    outcomes = {
        f"the bands of {owners}": (with_score, without_score),
        f"all of a person's bands at {owners}": (with_score.all(axis=1), without_score.all(axis=1)),
    }
    for target, (is_right, baseline) in outcomes.items():
        findings.attacks.append(
            VerticalAttack(
                "score decoding", "guest", target, "accuracy", float(is_right.mean()), float(baseline.mean())
            )
        )


def _read_first_batch(part: RegressionPart, table: Examples, batch_size: int) -> Array:
    """Return a party's features in the rows of the first batch, with a missing value as its column's mean."""
    x = table.x[part.alignment.sort_training_first()[:batch_size]].astype(np.float64)
    is_missing = np.isnan(x)
    means = np.nansum(x, axis=0) / np.maximum((~is_missing).sum(axis=0), 1)
    return np.where(is_missing, means, x)


def _count_first_batch_rows(n_train: int, requested_size: int | None) -> int:
    """Return the size of the first batch that :func:`~hansa.vertical.linear.design.split_batches` forms.

    Training spreads the leftover rows over the full batches, so a batch can be larger than requested: 250 rows with a
    ``requested_size`` of 100 make two batches of 125.
    """
    n_batches = 1 if requested_size is None else max(1, n_train // requested_size)
    return n_train // n_batches


def _allows_gradient_attacks(y: Array) -> bool:
    """Return whether the labels are binary, with both classes among the rows that a host knows and among the others."""
    n_known = _count_known(len(y))
    return set(y[:n_known].tolist()) == {0, 1} and set(y[n_known:].tolist()) == {0, 1}


def attack_gradients(view: View, part: NetworkPart, y: Array) -> list[VerticalAttack]:
    """Return the norm, direction, unsigned direction and spectral attacks of a host, each at its worst epoch.

    The host knows the labels of the first 100 rows, or of a quarter if that is less. After each epoch, it ranks the
    others by that epoch's scores and by their sum over the epochs so far; the better ranking counts.

    Args:
        view, part: the host's view and result of a split learning run.
        y: the true binary labels of the training rows, in the aligned order.
    """
    names = ("norm", "direction", "unsigned direction", "spectral")
    n_known = _count_known(len(y))
    known_labels = y[:n_known]

    def measure_aucs(rankings: Array) -> Array:
        # An attacker can reverse its ranking, so an AUC below 1/2 counts as its complement.
        aucs = np.array([roc_auc(y[n_known:], ranking[n_known:]) for ranking in rankings])
        return np.maximum(aucs, 1 - aucs)

    totals = np.zeros((len(names), 1))  # each attack's scores summed over the epochs; it broadcasts to (attacks, rows)
    aucs_by_epoch = []
    for epoch in range(1, part.epoch + 1):
        # Put the gradients of the epoch's shuffled batches back into the order of the rows.
        batch_rows, batch_gradients = zip(*observed_gradients(view, part, epoch=epoch), strict=True)
        row_order = np.argsort(np.concatenate(batch_rows))
        gradients = np.concatenate(batch_gradients)[row_order].astype(np.float64)

        scores = _score_gradients(gradients, known_labels)
        totals = totals + scores
        aucs_by_epoch.append(np.maximum(measure_aucs(scores), measure_aucs(totals)))

    return [
        VerticalAttack(
            attack=name,
            attacker=view.party,
            target="the labels",
            metric="AUC",
            score=float(auc.max()),
            baseline=0.5,
            epoch=int(auc.argmax()) + 1,
        )
        for name, auc in zip(names, np.array(aucs_by_epoch).T, strict=True)
    ]


def _score_gradients(gradients: Array, known_labels: Array) -> Array:
    """Return the four attacks' scores of each row, shape (4, rows). The first rows have the ``known_labels``."""
    known = np.arange(len(known_labels))

    # A product with the contrast is the mean over the known positives minus the mean over the known negatives.
    contrast = np.where(known_labels == 1, 1 / known_labels.sum(), -1 / (1 - known_labels).sum())
    directions = np.stack([label_inference.direction_attack(gradients, row) for row in range(len(known))])
    spectral = label_inference.spectral_attack(gradients)

    return np.stack(
        [
            label_inference.norm_attack(gradients),
            contrast @ directions,
            label_inference.unsigned_direction_attack(gradients, known, known_labels),
            spectral * np.copysign(1, contrast @ spectral[known]),  # the sign of a singular vector is arbitrary
        ]
    )


def _count_known(rows: int) -> int:
    """Return how many of the first training rows have labels that an attacking host knows."""
    return min(_KNOWN_LABELS, rows // 4)


def _must_flip(epsilon: float | None, n_labels: int) -> bool:
    """Return whether randomized response is used, and almost surely changes one of that many labels."""
    if epsilon is None:
        return False

    # A binary label is kept with probability 1 / (1 + e^-epsilon), and with more classes less often.
    log_probability_all_kept = -n_labels * math.log1p(math.exp(-epsilon))
    return log_probability_all_kept < math.log(_FALSE_ALARM)


def _reconstruct_bins(run: Any, hosts: Mapping[str, Examples]) -> Iterator[VerticalAttack]:
    """Score the guest's estimate of each host's true bins, against guessing each feature's fullest bin.

    Only the rows that occur in a histogram count, because validation rows would dilute the score.
    """
    for host, table in hosts.items():
        part = run.results[host]
        membership, counts = observed_histograms(run.view("guest"), run.view(host))
        seen = np.flatnonzero(membership.any(axis=0))

        # Both hold bin indices, with one row per feature and one column per seen row.
        estimate = bin_reconstruction_attack(membership, counts)[:, seen]
        true_bins = part.codes(table.x[part.alignment.sort_training_first()[seen]])

        recovered = (estimate == true_bins).mean()
        fullest = sum(np.bincount(feature_bins).max() for feature_bins in true_bins) / true_bins.size
        yield VerticalAttack(
            attack="bin reconstruction",
            attacker="guest",
            target=f"the bins of {host}",
            metric="accuracy",
            score=float(recovered),
            baseline=float(fullest),
        )


def _explain_no_lattice(protocol: VerticalRegression, batch_labels: Array) -> str:
    """Return why the lattice attack cannot be run, or an empty string if it can."""
    if protocol.family not in ("logistic", "exponential") or protocol.classes != 2 or len(np.unique(batch_labels)) != 2:
        return "it needs a binary classifier, with both classes in the first batch"
    if len(batch_labels) > _MAX_LATTICE_ROWS:
        return f"it is limited to batches of {_MAX_LATTICE_ROWS} rows, and these have {len(batch_labels)}"
    return "" if find_spec("fpylll") else "it needs 'pip install fpylll cysignals'"


def _attack_first_gradient(protocol: VerticalRegression, training: _Training, batch_size: int) -> VerticalAttack:
    """Run the lattice attack on the hosts' first gradient.

    To obtain that gradient, a second run takes one SGD step of size 1 on one batch. The hosts' weights are then its
    negation.
    """
    test_fraction = 1 - batch_size / len(training.aligned)  # leaves exactly one batch to train on
    align = replace(protocol.align, split_key="none")  # a split by ID would hold out only about that fraction
    one_step = replace(
        protocol, epochs=1, batch_size=None, test=test_fraction, align=align, optimizer=SGD(1.0), l1=0.0, l2=0.0
    )
    one_step_plan = replace(training.plan, protocol=one_step, data=None)
    results: Any = simulate(one_step_plan, training.data, progress=False).results

    def get_batch_rows(party: str) -> Array:
        rows: Array = results[party].alignment.sort_training_first()[:batch_size]
        return rows

    hosts = training.hosts
    y = training.guest.y[get_batch_rows("guest")]
    columns = [encode_features(results[host], table.x[get_batch_rows(host)]) for host, table in hosts.items()]

    # The weights are X^T (2y - 1) / (2 * batch_size), plus any noise. The attack needs X^T (2y - 1) in fixed point.
    weights = np.concatenate([results[host].weights.array for host in hosts])
    sums = weights * 2 * batch_size * 2**FEATURE_FRAC_BITS
    guess = lattice_attack(np.hstack(columns), sums)

    majority = float(max(y.mean(), 1 - y.mean()))
    score = majority if guess is None else max(majority, float((guess == y).mean()))
    return VerticalAttack(
        attack="lattice",
        attacker="the hosts",
        target=f"the {batch_size} labels of the first batch",
        metric="accuracy",
        score=score,
        baseline=majority,
    )


def _predict_test_rows(training: _Training) -> Array:
    """Return the trained model's predictions for the test rows, from a run of ``joint_prediction``."""
    scoring = Plan(JointPrediction(), inputs={"model": "run:training"})
    run = simulate(scoring, training.data, inputs={"model": training.run}, progress=False)
    predictions: Any = run.results["guest"]

    # The predictions cover all rows in another order, so look up the position of each test row.
    order = np.argsort(predictions.rows.array)
    positions = order[np.searchsorted(predictions.rows.array, training.test_rows, sorter=order)]
    predicted: Array = predictions.values.array[positions]
    return predicted


def _has_exact_metrics(training: _Training) -> bool | None:
    """Return whether the run's metrics are those of the true test labels; None if they cannot be recomputed."""
    run = training.run
    guest = training.guest
    y = guest.y[training.test_rows]
    weights = None if guest.weights is None else guest.weights[training.test_rows]
    predicted = _predict_test_rows(training)

    part = run.results["guest"]
    exact = compute_metrics(_get_target_kind(part, y), y, predicted, weights)

    # A network's run reports its own loss as `test_loss`. That can be recomputed only if it is the log loss.
    is_network = isinstance(part, NetworkPart)
    if is_network and "test_log_loss" in exact and get_learner_facts(part.network.top).loss == "cross_entropy":
        exact["test_loss"] = exact["test_log_loss"]

    # Flipped labels can give the same accuracy by coincidence, so the comparison needs at least one other metric.
    comparable = exact.keys() & run.metrics.keys()
    if comparable <= {"test_accuracy"}:
        return None
    return all(np.isclose(run.metrics[name], exact[name], rtol=1e-4, equal_nan=True) for name in comparable)


def _get_target_kind(guest_part: Any, y: Array) -> Targets:
    """Return what the model predicts. A network's result does not record it, so there the labels' dtype decides."""
    if isinstance(guest_part, NetworkPart):
        return "numbers" if y.dtype.kind == "f" else "classes"

    kind: Targets = guest_part.predicts
    return kind
