"""Typed columns of a raw table, and their conversion from Arrow and pandas."""
