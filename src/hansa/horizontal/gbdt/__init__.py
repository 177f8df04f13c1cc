"""Horizontal gradient-boosted decision trees from summed gradients."""
