"""Benchmarks of aggregation, DP and cryptography."""
