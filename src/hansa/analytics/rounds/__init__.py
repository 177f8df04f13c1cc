"""One round of one plain query, without any communication: what is summed, a party's side, and the server's side.

:class:`~hansa.analytics.Analysis` runs a single query with these steps, and :mod:`hansa.analytics.scheduling` runs many at once.
"""
