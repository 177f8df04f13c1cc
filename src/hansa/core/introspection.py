"""Inspect a user's functions and classes without requiring that their annotations can be evaluated.

From Python 3.14 on, annotations are lazy (PEP 649), so a valid program may name a type that it imports only for type
checkers. By default, :mod:`inspect` then raises a ``NameError``.
"""

from __future__ import annotations

import inspect
import sys
from functools import partial

if sys.version_info >= (3, 14):
    from annotationlib import Format

    get_signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)
    get_annotations = partial(inspect.get_annotations, format=Format.FORWARDREF)
else:
    get_signature = inspect.signature
    get_annotations = inspect.get_annotations
