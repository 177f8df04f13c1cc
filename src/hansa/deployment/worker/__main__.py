"""The entry point of a worker process: ``python -m hansa.deployment.worker [--fork-server] DESCRIPTOR [MODULE ...]``."""

from __future__ import annotations

import gc
import sys

if __name__ == "__main__":
    gc.disable()  # the imports create many objects, but hardly any garbage
    from hansa.deployment.worker.serve import main

    main(sys.argv[1:])
