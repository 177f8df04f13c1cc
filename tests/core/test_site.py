"""A site's folder: what another site gets of it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from hansa.core.site import LAUNCH_PREFIX, Site


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="needs named pipes")
def test_copy_has_the_states_but_no_exchange_folder(tmp_path: Path) -> None:
    trainer = Site("north", tmp_path / "north")
    with trainer.write_state(1) as state:
        (state / f"{LAUNCH_PREFIX}weights").write_text("1")

    # Like a file that the script deletes meanwhile, a pipe makes a copy of the whole folder fail.
    exchange = trainer.folder / f"{LAUNCH_PREFIX}0a1b"
    exchange.mkdir()
    os.mkfifo(exchange / "pipe")

    evaluator = Site("south", tmp_path / "south")
    trainer.copy_states(evaluator)

    copied_state = evaluator.find_state()
    assert copied_state is not None
    assert (copied_state / f"{LAUNCH_PREFIX}weights").read_text() == "1"
    assert not (evaluator.folder / exchange.name).exists()
