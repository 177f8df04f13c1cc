"""Runs a ``hansa`` command in the test's process, and captures its output."""

from __future__ import annotations

import pytest

from hansa.cli import main


def ran(capfd: pytest.CaptureFixture[str], *arguments: str, code: int = 0) -> str:
    """Run a command, check its exit code, and return its standard output."""
    with pytest.raises(SystemExit) as exit_info:
        main(list(arguments))
    out, err = capfd.readouterr()
    assert (exit_info.value.code or 0) == code, err
    return out
