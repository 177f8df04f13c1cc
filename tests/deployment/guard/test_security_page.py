"""``SECURITY.md`` names the same guard as the import contract."""

import re
from pathlib import Path

from docs.tools.architecture import read_contracts

ROOT = Path(__file__).resolve().parents[3]


def test_page_lists_the_modules_of_the_contract():
    guard = read_contracts()["guard"]

    first_cells = re.findall(r"(?m)^\| (`.*?`) \|", (ROOT / "SECURITY.md").read_text())
    paths = re.findall(r"`(.*?)`", "".join(first_cells))
    listed = {".".join(Path("hansa", path).with_suffix("").parts) for path in paths}

    assert listed == {module.removesuffix(".**") for module in guard["source_modules"]}
