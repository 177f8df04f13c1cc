"""Descriptive queries: counts, moments, quantiles and data quality."""
