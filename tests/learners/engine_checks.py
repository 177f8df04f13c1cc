"""A named engine leaves a model that it declines to the sequential one, so tests must see which of them trained."""

from contextlib import contextmanager
from unittest.mock import patch


@contextmanager
def record_fallbacks():
    """Yield the list of the warnings that a named engine did not train."""
    messages = []
    with patch("hansa.learners.torch.accelerators.selection._warn_once", messages.append):
        yield messages


@contextmanager
def forbid_fallbacks():
    with record_fallbacks() as messages:
        yield
    assert not messages, messages
