"""Clustering queries: k-means and Gaussian mixtures."""
