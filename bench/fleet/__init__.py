"""Benchmarks of cross-device FL."""
