"""Vertical federated learning: parties with different features of the same entities align their rows and train jointly.

The ``guest`` holds the labels and possibly features; each ``host`` holds other features. Papers call them the active
and the passive parties. Every program of a vertical protocol starts with :func:`common_rows` and trains only on its
result::

    async def host(me: Party) -> Part:
        rows = await common_rows(me, self.align)    # rows.x: local features; row i is the same entity at all parties
        ...

    Role(needed(host), HOST | sent_by("guest", kinds=(Ask,)), starts=True, several=True, owns=True, peers=True, ...)
"""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__, {"gmpy2": "site"})
