"""Read the signature of a script's function without requiring that its annotations can be evaluated.

This is the counterpart of :mod:`hansa.core.introspection`, which the script's environment does not have.
"""

from __future__ import annotations

import inspect
import sys
from functools import partial

if sys.version_info >= (3, 14):
    from annotationlib import Format

    get_signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)
else:
    get_signature = inspect.signature
