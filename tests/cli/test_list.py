"""``hansa list``: one line per name by family, settings for a single name, and stable JSON."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from importlib.metadata import EntryPoint

import pytest

from hansa.cli import main
from hansa.config import catalog, registry, stability


@pytest.fixture
def listed(capsys):
    def run(*words, code=0):
        with pytest.raises(SystemExit) as stopped:
            main(["list", *words])
        out, err = capsys.readouterr()
        assert (stopped.value.code or 0) == code, err
        return err if code else json.loads(out) if "--json" in words else out

    return run


@pytest.fixture
def plugins(tmp_path, monkeypatch):
    """Register third-party stages: one that works, and one for each way to be broken."""
    modules = {
        "good": 'print("loading")\ndef stage(updates, rate=0.5):\n    """Damp the updates. More text."""',
        "raises": 'raise RuntimeError("no GPU\\nfound")',
        "exits": "raise SystemExit(3)",
        "syntax": "def (",
        "imports": "from os import nothing",
        "empty": "",
        "constant": "stage = 3",
    }
    for name, source in modules.items():
        (tmp_path / f"plugin_{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    points = [EntryPoint(name, f"plugin_{name}:stage", "hansa.stages") for name in (*modules, "absent")]
    monkeypatch.setattr(registry, "_entry_points", lambda group: tuple(points) if group == "stages" else ())
    yield points
    for name in modules:
        sys.modules.pop(f"plugin_{name}", None)


@pytest.mark.parametrize("kind", registry.GROUPS)
def test_every_built_in_name_has_one_family_and_a_short_summary(kind):
    entries = [(name, summary) for name, (_, summary) in catalog.describe(kind).items()]
    assert sorted(name for name, _ in entries) == sorted(registry.BUILT_IN[kind])
    assert all(0 < len(summary) <= 72 and summary.isascii() for _, summary in entries)


@pytest.mark.parametrize("kind", registry.GROUPS)
def test_kind_has_one_line_per_name_under_its_family(kind, listed):
    lines = listed(kind).splitlines()
    assert sorted(line.split()[0] for line in lines if line.startswith(" ")) == sorted(registry.names(kind))

    headings = [line for line in lines if not line.startswith(" ")]
    assert len(set(headings)) == len(headings)
    is_experimental = [heading.endswith("(experimental):") for heading in headings]
    assert is_experimental == sorted(is_experimental), "the stable components must come first"

    for line in lines:
        if line in headings:
            heading = line
        else:
            name = line.split()[0]
            family, _ = catalog.describe(kind)[name]
            assert heading == f"{family} ({stability.find_evidence(kind, name).label}):"


def test_single_name_and_json_state_the_maturity(listed):
    assert "Maturity: stable." in listed("fedavg")
    assert "Maturity: experimental. Its zero-knowledge" in listed("verifiable_sum")
    assert "only against a second implementation" in " ".join(listed("scaffold").split())
    assert [listed(name, "--json")[0]["maturity"] for name in ("fedavg", "psi", "apfl")] == [
        "stable",
        "stable",
        "experimental",
    ]


def test_plugin_is_neither_stable_nor_experimental(plugins, listed):
    plugins[:] = [EntryPoint("damp", "plugin_good:stage", "hansa.stages")]
    assert "Maturity" not in listed("stages", "damp").partition("[plugin_good]")[2]

    maturities = {row["name"]: row["maturity"] for row in listed("stages", "--json")}
    assert (maturities["damp"], maturities["fltrust"]) == (None, "experimental")


def test_overview_recommends_existing_components(listed):
    table, *_, kinds = listed().split("\n\n")
    companions = {*registry.names("learners"), *registry.names("queries")}
    for row in table.splitlines()[1:]:
        _, protocols, *others = re.split(" {2,}", row)
        assert set(protocols.split(", ")) <= set(registry.names("protocols"))
        assert {name for cell in others for name in cell.split(", ")} <= companions
    assert all(kind in kinds for kind in registry.GROUPS)


def test_full_listing_has_every_kind_and_no_settings(listed):
    text = listed("-v")
    assert [line for line in text.splitlines() if line[:1].strip()] == list(registry.GROUPS)
    assert " = " not in text and max(map(len, text.splitlines())) <= 100


@pytest.mark.slow
def test_listing_imports_no_component():
    program = "import sys\nfrom hansa.cli import main\ntry: main(['list', '-v'])\nfinally: print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    imported = set(done.stdout.splitlines()[-1].split())
    assert "hansa.config.catalog" in imported
    assert not imported & {"torch", "jax", "sklearn", "cryptography", "hansa.vertical", "hansa.learners"}


def test_single_name_shows_its_settings(listed):
    text = listed("Fed-Adam")
    assert re.search(r"^  tau = 0.001 +.*adaptivity", text, re.MULTILINE)
    assert re.search(r"^  edges +[^ =]", listed("hierarchical"), re.MULTILINE), "a required setting has no value"
    assert listed("protocols", "fedadam") == text


def test_kind_selects_among_equal_names(listed):
    assert [row["kind"] for row in listed("sklearn", "--json")] == ["learners", "sources"]
    assert [row["kind"] for row in listed("sources", "sklearn", "--json")] == ["sources"]


@pytest.mark.slow  # imports every learner's library
def test_json_describes_every_entry_with_its_settings(listed):
    kinds = listed("--json")
    assert {kind: [row["name"] for row in rows] for kind, rows in kinds.items()} == {
        kind: list(names) for kind, names in registry.BUILT_IN.items()
    }
    assert all(row["about"] and row["from"] == "hansa" for rows in kinds.values() for row in rows)
    (csv,) = (row for row in kinds["sources"] if row["name"] == "csv")
    assert csv["settings"][0].keys() >= {"name", "required", "default", "about"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("term", "names"),
    [
        ("XGBoost", {"xgboost"}),
        ("catboost", {"boosted_trees", "boosting"}),
        ("random forests", {"boosted_trees", "boosting"}),
        ("fed-opt", {"fedadam", "fedyogi", "fedadagrad", "fedavgm"}),
        ("queries heavy hitters", {"frequent_values", "frequency_sketch", "quantile_sketch", "distinct_values"}),
    ],
)
def test_search_finds_the_terms_of_the_field(term, names, listed):
    assert {row["name"] for row in listed(*term.split(), "--json")} == names


def test_unknown_name_suggests_the_nearest(listed):
    assert "did you mean 'fedavg'?" in listed("protocols", "fedvag", code=2)


def test_broken_plugins_are_listed_as_unavailable(plugins, listed):
    lines = listed("stages").partition("From other packages:\n")[2].splitlines()
    assert [line.split()[0] for line in lines] == [point.name for point in plugins]
    assert lines[0].endswith("Damp the updates.  [plugin_good]")
    assert all("not available: " in line for line in lines[1:])
    assert "RuntimeError: no GPU found" in lines[1] and "not available: " in listed("raises")
    assert "rate = 0.5" in listed("good")


def test_broken_plugins_break_neither_json_nor_search(plugins, listed):
    assert len(listed("stages", "--json")) == len(registry.BUILT_IN["stages"]) + len(plugins)
    assert [row["name"] for row in listed("stages", "damp", "the", "updates", "--json")] == ["good"]
