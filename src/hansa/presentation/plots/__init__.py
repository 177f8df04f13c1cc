"""The plots of results, drawn with Matplotlib.

A ``plot_*`` function takes an answer and its query's settings, and returns charts, which :mod:`.rendering` arranges and saves.
Matplotlib takes most of a second to import, so only that module imports it at the top, and it is itself imported on first use.
"""
