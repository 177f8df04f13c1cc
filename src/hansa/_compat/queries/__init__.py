"""How a query runs if a machine of an earlier release takes part.

A secure sum needs the same layout at every site, so all of them then use the former one. Only :mod:`.table_one` and
:mod:`.footprints` import :mod:`hansa.analytics`, and only that package imports them.
"""
