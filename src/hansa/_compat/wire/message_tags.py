"""The wire features that the tags of a plan's messages reveal.

The tags cover the descriptions that earlier releases stored without a list of features, and plugins that wrap a built-in
protocol or secure sum without declaring what it needs.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from hansa.core.wire_features import WireFeature

_TAG_PREFIXES: Final = {
    WireFeature.SECURE_AGGREGATION: (
        "hansa.secure-sum.",
        "hansa.encrypted-sum.",
        "hansa.two-server-sum.",
        "hansa.proven-sum.",
    ),
    WireFeature.LABEL_PROTECTION: (
        "hansa.regression-begin/1",  # vertical_regression: hosts announce their number of features, for the target noise
        "hansa.shared-regression.",  # mpc_regression: the guest adds target noise
        "hansa.tree-transfer-choices/1",  # secureboost with OT: the AES keys are salted
    ),
    # In boosting, SecureBoost and the information value, a party of 0.2.0 would merge distinct values.
    WireFeature.FEATURE_BINNING: (
        "hansa.leaf-task/1",
        "hansa.edge-task/1",
        "hansa.bin-task/1",
        "hansa.bin-sums/1",
        "hansa.label-sums/1",
    ),
    # Release 0.4.0 packs the plaintexts in another way.
    WireFeature.TEXTBOOK_PAILLIER_TREES: ("hansa.split-derivatives/1",),
}


def find_tagged_features(tags: Collection[str]) -> set[WireFeature]:
    """Return the features that a plan needs because its roles receive messages with these tags."""
    return {feature for feature, prefixes in _TAG_PREFIXES.items() if any(tag.startswith(prefixes) for tag in tags)}
