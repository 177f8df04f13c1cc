"""Words a worker's failure to import a package, so that the submitter learns which machine must install what."""

from __future__ import annotations

from hansa._installation import describe_machine
from hansa.config.extras import extra_of
from hansa.deployment.wire.worker_messages import may_quote_data
from hansa.errors import MissingExtra


def explain_missing_package(error: Exception) -> Exception:
    """Return the error to report in place of one that a missing package caused. Any other is returned as it is.

    A node withholds every message that Hansa did not word, and one that wraps such a message. If an extra is missing,
    the replacement quotes nothing but the names of that extra and of the machine, so it may leave the node. The name of
    any other module is free text, and still stays in a node's log.
    """
    if not may_quote_data(error):
        return error

    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, MissingExtra):
            return MissingExtra("the plan", *cause.extras)
        if extra := extra_of(cause):
            return MissingExtra("the plan", extra)
        cause = cause.__cause__

    location = f" on {describe_machine()}"
    if isinstance(error, ModuleNotFoundError) and not str(error).endswith(location):
        return ModuleNotFoundError(f"{error}{location}", name=error.name)
    return error
