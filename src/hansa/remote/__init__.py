"""The Python API of a federation: :func:`connect`, then list data, submit, follow and fetch runs.

The commands ``hansa submit``, ``watch`` and ``fetch`` call the same modules. They need the ``site`` extra.
"""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__, {"grpc": "site"})
