"""Inferential queries: regressions, survival analysis and significance tests."""
