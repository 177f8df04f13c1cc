"""Entry points of the hub and node daemons. :func:`run_hub` and :func:`run_node` block until the daemon ends.

A daemon persists all its state, so it can be killed at any time. A signal triggers a graceful shutdown, which notifies
peers and stops the workers. A storage failure ends the process with an error message, and the next start resumes from
the last committed state.
"""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
