"""Queries that sum sketches: quantiles, distinct values and heavy hitters."""
