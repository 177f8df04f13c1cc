"""Queries that consist of other queries: their interface, and those that wrap any query, by group, site or weights.

The built-in queries import this package for their settings ``by`` and ``weights``, so it imports none of them.
"""
