"""The label DP guarantee of ``label_epsilon``, which all vertical protocols that read labels share.

The guest replaces its labels by randomized response before it uses any of them. Everything else, the test metrics
included, is post-processing.
"""

from __future__ import annotations

from hansa.core.privacy.claim import DPClaim


def list_label_claims(epsilon: float | None) -> tuple[DPClaim, ...]:
    """Return the claim of randomized response with this epsilon; none if it is None.

    >>> list_label_claims(3.0)[0].headline
    '(ε = 3, δ = 0)'
    """
    if epsilon is None:
        return ()

    note = (
        "against all parties but the guest; the set of classes is public, and features or sample weights computed from"
        " the labels are not protected. Metrics use the randomized labels too, so they understate the model. Covers"
        " this run only: the ε of runs add up, and feature selection and batch prediction need their own label_epsilon"
    )
    return (
        DPClaim(
            unit="label",
            adjacency="replace-one",
            mechanism="randomized response",
            epsilon=epsilon,
            delta=0.0,
            note=note,
            noise_source="sender",
        ),
    )
