"""Compound queries that use a fitted model again: the analyses of a study, and a model's validation."""
