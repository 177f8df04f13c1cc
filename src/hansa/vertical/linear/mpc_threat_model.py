"""What each party of :class:`~hansa.vertical.MPCRegression` learns."""

from __future__ import annotations

from typing import Final, Literal

from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST, Harm, Leak, Situation, ThreatModel, ThreatStatement
from hansa.vertical.linear import conclusion


def _classify_test_scores(run: Situation) -> Literal["none", "numbers", "unrounded bands", "whole points"]:
    """Return what a host's scores of the test rows are sums of, which decides how much they reveal."""
    protocol = run.component
    if not protocol.test and protocol.align.split is None:
        return "none"
    if not protocol.bands:
        return "numbers"
    return "unrounded bands" if protocol.scorecard is None else "whole points"


THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties, all but one of which may collude; the dealer colludes with none. The dealer learns the"
    " number of aligned rows, each party's number of features and the learning rate. A party learns the final weights"
    " of its own features. Before that it sees only masked values, apart from each other party's number of features,"
    " one eigenvalue that measures their correlation and tails, and whether a Poisson prediction is out of range. The guest also"
    " learns the sum of the hosts' scores for each test row, and every node can fetch the test metrics. Each weight is"
    " an equation in the training targets: the weight of a feature that is nonzero in a single row reveals that row's"
    " target, as do two trainings that differ in one row. Exact weights over few rows would determine discrete"
    " targets, so the guest adds noise as in ``vertical_regression``. A host with half as many features as rows can"
    " still guess most targets, and as many features as rows are rejected. ``label_epsilon`` bounds what the weights"
    " and metrics reveal about each label. A party also learns how much its weights changed over the last quarter of the"
    " epochs, to 12 fractional bits. With row weights or exposures, hosts learn the ratio of the largest to the mean."
    " BFGS, the default solver without ``l1`` of logistic regression and of linear regression with ``ridge``,"
    " reveals no eigenvalue, no change of the weights and no ratio of row weights."
    " Instead the guest learns the inner products of the joined gradients of all epochs, which trace the progress of the"
    " loss but determine the gradients only up to a rotation. Hosts learn each step's coefficients, from which they"
    " can compute the same products and estimate the class frequency, and the dealer learns the number of epochs."
    + conclusion.DISCLOSURE,
    statements=(
        ThreatStatement(
            "With ``oblivious_transfer`` there is no dealer, and the masked values are the messages of oblivious transfers."
            " ``specs/ot-regression.md`` lists what each party sees.",
            when=lambda run: run.component.oblivious_transfer,
        ),
        ThreatStatement(
            "With ``bands`` and without a ``scorecard``, a test row's score has so many digits that it usually fits only one"
            " combination of the hosts' bands. A guest that has seen their tables reads all of that person's bands from"
            " it, and one that has not can recover most of them, without their names, from the scores of many rows.",
            when=lambda run: _classify_test_scores(run) == "unrounded bands",
        ),
        ThreatStatement(
            "With a ``scorecard``, a host's score depends only on the total of its whole points. That still narrows"
            " down a person's bands, and it determines them if the hosts have few columns or if the total is extreme."
            " A larger ``pdo`` leaves fewer combinations of bands with the same total, so nodes refuse one above 100.",
            when=lambda run: _classify_test_scores(run) == "whole points",
        ),
        ThreatStatement(
            "With a ``scorecard``, the guest learns the number of the hosts' columns, and their average total of points."
            " Hosts learn which class is bad, and their share of the intercept.",
            when=lambda run: run.component.scorecard is not None,
        ),
        ThreatStatement(
            "All parties read the names, cuts and codes in ``binning``. The guest learns which host has each of these"
            " columns, and every node learns in which of them a stated bin has fewer than ten training rows.",
            when=lambda run: run.component.binning,
        ),
    ),
    reveals=(
        Leak(
            f"{EACH_HOST} may be able to infer individual people's outcomes from its coefficients",
            Harm.INFERENCE,
            when=lambda run: run.is_exact,
        ),
        Leak(
            f"{THE_GUEST} sees the sum of the hosts' scores for each person in the test rows, which can reveal that"
            " person's values",
            Harm.INFERENCE,
            when=lambda run: _classify_test_scores(run) == "numbers",
        ),
        Leak(
            f"{THE_GUEST} sees the hosts' unrounded score for each person in the test rows, and one such score usually"
            " gives away that person's band in every column of the hosts",
            Harm.RECORDS,
            when=lambda run: _classify_test_scores(run) == "unrounded bands",
        ),
        Leak(
            f"{THE_GUEST} sees the hosts' total of whole points for each person in the test rows, which narrows down that"
            " person's bands, and can give them away if the hosts have few columns",
            Harm.INFERENCE,
            when=lambda run: _classify_test_scores(run) == "whole points",
        ),
        Leak(f"{THE_GUEST} learns its own coefficients, which depend on the hosts' values", Harm.SITE),
        Leak(
            f"{EACH_HOST} learns roughly how frequent the outcome is",
            Harm.SITE,
            when=lambda run: run.component.scorecard is not None,
        ),
        Leak(
            "a party that colludes with the dealer can unmask what the others send",
            Harm.SITE,
            when=lambda run: run.component.encryption is None,
        ),
    ),
)
