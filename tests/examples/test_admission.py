"""New nodes admit every starter and example, or its simulation names exactly what they refuse."""

import tomllib

import pytest

import hansa as hs
from tests.examples.admission import check_admission
from tests.examples.conftest import run_python
from tests.examples.readme import EXAMPLES
from tests.simulation.site_tables import make_tables

pytestmark = pytest.mark.slow

TEMPLATES = sorted(plan.parent.name for plan in (EXAMPLES.parent / "src").rglob("plan.toml.tmpl"))


def list_example_plans():
    """Yield the plans for nodes. A fleet's data is on devices, and the plugin's plans are tested where it is installed."""
    for file in sorted([*EXAMPLES.glob("*/*.toml"), *EXAMPLES.glob("credit/scorecard/*.toml")]):
        protocol = tomllib.loads(file.read_text(encoding="utf-8")).get("protocol")
        if protocol and "population" not in protocol and file.parent.name not in ("third_party", "flower_app"):
            yield file.relative_to(EXAMPLES).as_posix()


@pytest.mark.parametrize("name", list(list_example_plans()))
def test_example(name, tmp_path):
    file = EXAMPLES / name
    if "model" in tomllib.loads(file.read_text(encoding="utf-8")).get("learner", {}):
        assert "allowed_imports" in run_python(EXAMPLES.parent, "-m", "tests.examples.admission", file)
    else:
        check_admission(hs.Plan.load(file), tmp_path)


@pytest.mark.parametrize("template", TEMPLATES)
def test_template_needs_consent(template, tmp_path):
    run_python(tmp_path, "-m", "hansa", "init", "--template", template)

    assert check_admission(hs.Plan.load(tmp_path / "plan.toml"), tmp_path / "homes")


@pytest.mark.parametrize("options", ["", "--private", "--data *.csv --target died"])
def test_starter_is_admitted(options, tmp_path):
    for site, table in make_tables().items():
        table.to_csv(tmp_path / f"{site}.csv", index=False)
    run_python(tmp_path, "-m", "hansa", "init", *options.split())
    plan = hs.Plan.load(tmp_path / "plan.toml")

    assert not check_admission(plan, tmp_path / "homes", hs.simulate(plan).rehearsal)
