"""Lets the planted-patient suite run on the source of release 0.3.0, where it must fail:

    mkdir /tmp/release && git archive 8f520e83 src | tar -x -C /tmp/release
    PYTHONPATH=/tmp/release/src pytest tests/generated/disclosure/test_planted_patient.py -k is_not_singled_out

That release has the same queries, but names some of them and of their settings differently. On the current source, this
file does nothing.
"""

from hansa import analytics

HEAVY_HITTERS = {"min_count": "least", "max_values": "most"}
SPELLINGS_IN_0_3 = {
    "DataQuality": ("Quality", {}),
    "FrequencySketch": ("FrequencySketch", HEAVY_HITTERS),
    "GaussianMixture": ("GaussianMixture", {"tol": "gain"}),
    "GroupComparison": ("Comparison", {}),
    "HeavyHitters": ("FrequentValues", HEAVY_HITTERS),
    "PrincipalComponents": ("PrincipalComponents", {"standardize": "scaled"}),
    "QuantileSketch": ("QuantileSketch", {"min_value": "smallest", "max_value": "largest"}),
}


def accept_current_settings(query_class, former_names):
    """Return a function that builds a query of 0.3.0 from settings with their current names."""

    def build(*arguments, **settings):
        return query_class(*arguments, **{former_names.get(name, name): value for name, value in settings.items()})

    return build


if not hasattr(analytics, "HeavyHitters"):
    for name, (former_name, former_settings) in SPELLINGS_IN_0_3.items():
        setattr(analytics, name, accept_current_settings(getattr(analytics, former_name), former_settings))
