"""The gradient inversion figure and the count in audit-privacy.md match what the attack reconstructs."""

from __future__ import annotations

import io

import numpy as np
import pytest
from PIL import Image

from docs.tools.leak import FILE, draw, leaks

pytestmark = pytest.mark.slow


def test_figure_matches_attack() -> None:
    plain, secure = leaks()
    page = " ".join((FILE.parents[1] / "research" / "attacks.md").read_text(encoding="utf-8").split())
    assert (
        f"the server reconstructs {plain.recovered} of the {len(plain.baseline_psnr)} digits" in page
        and not secure.recovered
    )
    rendered, committed = (
        np.asarray(Image.open(io.BytesIO(file)), int) for file in (draw([plain, secure]), FILE.read_bytes())
    )
    assert np.abs(rendered - committed).mean() < 1  # floating-point sums differ between CPUs
