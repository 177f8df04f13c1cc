"""Benchmarks of local training."""
