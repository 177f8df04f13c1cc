"""Categorical columns: their labels, and the rounds in which a query discovers their levels."""
