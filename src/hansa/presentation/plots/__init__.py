"""The plots of results, drawn with Matplotlib.

A ``plot_*`` function takes an answer and its query's settings, and returns charts, which :mod:`.rendering` arranges and saves.
Matplotlib takes most of a second to import, so :mod:`.rendering` and :mod:`.label_skew` are imported only when they are used.
"""
