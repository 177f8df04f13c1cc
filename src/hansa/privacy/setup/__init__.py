"""The private setup: a run under example-level DP learns the ranges, levels and classes that its codebook lacks.

::

    plan               each site, once all accept    the hub, before the start      every party
    budget.py    ->    survey.py               ->    codebook.py              ->    reads its table with the result

From then on, the run is the same as one whose plan had listed that codebook. :mod:`.ranges` and :mod:`.levels` are the two
mechanisms.
"""
