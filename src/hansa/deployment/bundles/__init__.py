"""Code bundles at a node: the owner's settings, the decision on an offer, and the review before an approval."""
