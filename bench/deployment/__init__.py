"""Benchmarks of hubs and nodes."""
