"""Benchmarks of vertical FL."""
