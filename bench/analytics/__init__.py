"""Benchmarks of queries and studies."""
