"""Evaluation across parties: calibration, pooled ROC curves and distributions of metrics."""
