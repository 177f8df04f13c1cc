"""Benchmarks of reading and deriving data."""
