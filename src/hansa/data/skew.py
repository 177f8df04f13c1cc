"""Non-IID metrics: label, feature and quantity skew across parties, as numbers, a table and a plot.

With a party's label distribution p, the pooled distribution q and the Shannon entropy H in bits:

    total variation    sum_k |p_k - q_k| / 2
    Jensen-Shannon     H((p + q) / 2) - (H(p) + H(q)) / 2

References:
    Hsieh et al., "The Non-IID Data Quagmire of Decentralized Machine Learning", ICML 2020 (label skew).
    Lin, "Divergence measures based on the Shannon entropy", IEEE Trans. Information Theory 37, 1991.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Any, final

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples, LocalData
from hansa.data.federated import FederatedData
from hansa.errors import DataError

Floats = npt.NDArray[np.float64]
MAX_MEASURED_PARTIES = 10_000
MAX_PLOTTED_PARTIES = 60
BINS = 10
"""The number of quantile bins that stand for the labels of a regression target."""


@final
@dataclass(frozen=True, slots=True, eq=False)
class SkewReport:
    """Each party's training distribution compared with the pooled distribution.

    Labels are the classes or, for regression targets, ten quantile bins.

    Args:
        parties: the number of parties.
        measured: the number of parties measured: all of them, or 10,000 evenly spaced ones if there are more.
        examples: the total number of training examples of the measured parties.
        sizes: the number of training examples per measured party, shape (measured,).
        labels: the label names; empty if the targets are not scalar.
        global_share: the pooled label distribution, shape (labels,).
        entropy: each party's label entropy in bits.
        effective: each party's effective number of labels, ``2 ** entropy``.
        variation: each party's total variation distance from the pooled distribution, in [0, 1].
        divergence: each party's Jensen-Shannon divergence from the pooled distribution, in bits, in [0, 1].
        shift: the RMS over features of (party mean - global mean) / global standard deviation; NaN for token ids
            and lazy data.
        drawn: (name, label counts) for at most 60 parties, for the plot.
    """

    parties: int
    measured: int
    examples: int
    sizes: npt.NDArray[np.int64]
    labels: tuple[str, ...]
    global_share: Floats
    entropy: Floats
    effective: Floats
    variation: Floats
    divergence: Floats
    shift: Floats
    drawn: tuple[tuple[str, tuple[int, ...]], ...]

    def __str__(self) -> str:
        return self.text()

    def text(self) -> str:
        """Return a table with the minimum, median, mean and maximum of each metric over the parties."""
        lines = [f"{self.parties} parties, {self.examples} training examples in {self.measured} measured"]
        lines.append(f"{'':<28}{'min':>10}{'median':>10}{'mean':>10}{'max':>10}")

        rows = [("training examples", self.sizes.astype(float))]
        if self.labels:
            rows += [
                ("label entropy (bits)", self.entropy),
                ("effective labels", self.effective),
                ("total variation distance", self.variation),
                ("JS divergence (bits)", self.divergence),
            ]
        if not np.isnan(self.shift).all():
            rows.append(("feature shift (std. dev.)", self.shift))

        for title, values in rows:
            cells = (values.min(), np.median(values), values.mean(), values.max())
            lines.append(f"{title:<28}" + "".join(f"{cell:>10.4g}" for cell in cells))

        if self.labels:
            global_entropy = _entropy(self.global_share[None])[0]
            lines.append(f"pooled label entropy: {global_entropy:.4g} bits over {len(self.labels)} labels")

        return "\n".join(lines)

    def svg(self) -> str:
        """Return a stacked bar chart of the label counts of at most 60 parties."""
        from hansa.presentation.plots.label_skew import render_label_counts

        title = f"Label distribution of {len(self.drawn)} of {self.parties} parties"
        return render_label_counts(title, self.drawn, self.labels)


def _read_targets(examples: Examples) -> npt.NDArray[Any]:
    """Return a party's targets. Lazy data is opened to read them."""
    if not isinstance(examples, LocalData):
        return examples.y

    from hansa.data.lazy import samples, views

    source = examples.open()
    labels = samples.read_labels(source) if views.is_indexed(source) else np.zeros(0)
    if not len(labels):
        raise DataError("label skew needs one label per example, but this lazy dataset has none")
    return labels


def _select_evenly(total: int, limit: int) -> list[int]:
    """Return at most ``limit`` evenly spaced indices below ``total``."""
    indices: list[int] = np.unique(np.linspace(0, total - 1, min(total, limit)).astype(np.int64)).tolist()
    return indices


def measure(data: FederatedData) -> SkewReport:
    """Compute the skew report for ``data``. Each measured party's training examples are read twice.

    >>> from hansa.data import IID, arrays
    >>> report = measure(arrays([[0.0]] * 4, [0, 1, 0, 1]).partition(IID(), parties=1, test=0.0))
    >>> report.entropy.tolist(), report.variation.tolist()
    ([1.0], [0.0])
    """
    total = len(data)
    measured = _select_evenly(total, MAX_MEASURED_PARTIES)
    targets = [_read_targets(data.shard(party).train) for party in measured]
    sizes = np.array([len(y) for y in targets], dtype=np.int64)

    # `counts` and the parties' distributions `p` have the shape (measured, labels); the pooled one, `q`, has (labels,).
    counts, labels = _count_labels(targets, data.classes)
    p = counts / np.maximum(counts.sum(axis=1, keepdims=True), 1)
    q = counts.sum(axis=0) / max(int(counts.sum()), 1)
    entropy = _entropy(p)
    mixture_entropy = _entropy((p + q) / 2)
    divergence = np.clip(mixture_entropy - (entropy + _entropy(q[None])) / 2, 0.0, 1.0)

    plotted = _select_evenly(len(measured), MAX_PLOTTED_PARTIES)
    drawn = tuple((data.names[measured[i]], tuple(counts[i].tolist())) for i in plotted)

    return SkewReport(
        parties=total,
        measured=len(measured),
        examples=int(sizes.sum()),
        sizes=sizes,
        labels=labels,
        global_share=q,
        entropy=entropy,
        effective=np.exp2(entropy),
        variation=np.abs(p - q).sum(axis=1) / 2,
        divergence=divergence,
        shift=_measure_feature_shift(data, measured, sizes),
        drawn=drawn,
    )


def _count_labels(
    targets: list[npt.NDArray[Any]], classes: tuple[str, ...]
) -> tuple[npt.NDArray[np.int64], tuple[str, ...]]:
    """Return the number of examples of each label at each party, and the labels' names."""
    if targets[0].ndim != 1:
        return np.zeros((len(targets), 0), np.int64), ()

    if targets[0].dtype.kind == "f":
        targets, classes = _bin_targets(targets)

    n_labels = max(len(classes), 1 + max(int(y.max(initial=0)) for y in targets))
    counts = np.stack([np.bincount(y, minlength=n_labels) for y in targets])
    unnamed_labels = tuple(str(label) for label in range(len(classes), n_labels))
    return counts, classes + unnamed_labels


def _bin_targets(targets: list[npt.NDArray[Any]]) -> tuple[list[npt.NDArray[Any]], tuple[str, ...]]:
    """Return each party's regression targets as indices of pooled quantile bins, and the bins' names."""
    edges = np.unique(np.quantile(np.concatenate(targets), np.arange(1, BINS) / BINS))
    bounds = ["-inf", *(f"{edge:.4g}" for edge in edges), "inf"]
    names = tuple(f"{low} to {high}" for low, high in pairwise(bounds))
    return [np.searchsorted(edges, y, side="right") for y in targets], names


def _entropy(p: Floats) -> Floats:
    """Return the entropy of each row, in bits."""
    logs = np.log2(p, out=np.zeros_like(p), where=p > 0)
    return np.asarray(np.maximum(-(p * logs).sum(axis=1), 0.0))


def _measure_feature_shift(data: FederatedData, measured: list[int], sizes: npt.NDArray[np.int64]) -> Floats:
    """Return :attr:`SkewReport.shift`. Only each party's means and sums of squares are kept, both of shape (features,)."""
    means = []
    squares = []
    for party in measured:
        train = data.shard(party).train
        x = None if isinstance(train, LocalData) else train.x
        if x is None or x.dtype.kind != "f":
            return np.full(len(measured), np.nan)

        flat = x.reshape(len(x), -1)
        means.append(flat.mean(axis=0, dtype=np.float64))
        squares.append(np.einsum("ij,ij->j", flat, flat, dtype=np.float64))

    weights = sizes / sizes.sum()
    party_means = np.stack(means)
    global_mean = weights @ party_means
    variance = np.sum(squares, axis=0) / sizes.sum() - global_mean**2

    # Features that are constant, up to the rounding of this difference, cannot be scaled and are left out.
    varies = variance > 1e-9 * np.maximum(global_mean**2, 1e-12)
    if not varies.any():
        return np.zeros(len(measured))

    scaled = (party_means[:, varies] - global_mean[varies]) / np.sqrt(variance[varies])
    return np.asarray(np.sqrt(np.mean(scaled**2, axis=1)))
