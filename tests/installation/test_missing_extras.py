"""With the base alone the first plan runs, and every other command names all extras that it lacks before it starts."""

import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from hansa.config.extras import MODULES, Need, plan_needs, require
from hansa.errors import MissingExtra

ROOT = Path(__file__).resolve().parents[2]
RUNNER = """
import contextlib, io, json, sys
hidden, lines = json.loads(sys.argv[1])
sys.modules.update(dict.fromkeys(hidden))
from hansa.cli import main
results = {}
for line in lines:
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()) as errors:
        try:
            main(line.split())
        except SystemExit as end:
            results[line] = (end.code or 0, errors.getvalue())
print(json.dumps(results))
"""
FEDAVG = '[protocol]\nname = "fedavg"\nrounds = 1\ncohort = 4\n'
SOFTMAX = '[learner]\nname = "softmax"\n'
DATA = '[data]\nsource = "{}"\nparties = 4\npartition = "iid"\n'
SECURE = '[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n[[aggregation]]\nname = "secure_sum"\n'
FILES = {
    "many.toml": FEDAVG + '[learner]\nname = "torch"\nmodel = "m:M"\n' + SECURE + DATA.format("excel:t.xlsx"),
    "secure.toml": FEDAVG + SOFTMAX + SECURE + DATA.format("sklearn:digits"),
    "wine.toml": FEDAVG + SOFTMAX + DATA.format("sklearn:wine"),
    "lightning.toml": FEDAVG + '[learner]\nname = "lightning"\nmodel = "m:M"\n',
    "psi.toml": '[protocol]\nname = "psi"\n[data.roles]\nguest = "hf:a"\nhost = { b = "parquet:b" }\n',
    "cox.toml": '[protocol]\nname = "analysis"\nquery = { name = "cox" }\n' + DATA.format("hf:a"),
    "hub/hub.toml": 'console = "a:1"\n[store]\nurl = "postgresql://db/h"\nobject_store_url = "s3://b"\n',
    "node/node.toml": 'otlp_endpoint = "http://a"\n[data.t]\nsource = "parquet:t"\n[policy]\nlearners = ["torch", "mlp"]\n',
    "run/plan.toml": '[learner]\nname = "sklearn"\n',
}
EXTRAS = {
    "demo": "site",
    "demo --private": "site",
    "demo vertical": "site sklearn",
    "simulate many.toml": "torch site",
    "simulate wine.toml --backend ray --tracker wandb --console": "sklearn ray wandb site",
    "simulate wine.toml --set data.source=hf:a --set privacy.epsilon=1": "site hf",
    "simulate lightning.toml": "lightning",
    "simulate psi.toml": "site hf",
    "explain many.toml": "torch site",
    "analyze cox.toml": "site hf",
    "grid many.toml": "torch site",
    "tune many.toml": "torch site search",
    "privacy-audit gradient-inversion wine.toml --out leak.png": "sklearn torch",
    "privacy-audit canaries wine.toml": "sklearn site",
    "audit anchor f --ethereum http://127.0.0.1:1": "site secp256k1",
    "audit witness f --key k --listen 127.0.0.1:0": "site",
    "hub --home hub": "site",
    "node --home node": "site torch",
    "console": "site",
    "console --home hub": "site",
    "export run model.onnx --key k": "export sklearn",
    "predict run rows.xlsx": "sklearn site",
}


def run_without(hidden, lines, folder):
    """Return the exit code and the standard error of each command line, in a process that cannot import ``hidden``."""
    for name, text in FILES.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    command = [sys.executable, "-c", RUNNER, json.dumps([sorted(hidden), lines])]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def named(message):
    return " ".join(
        re.findall(r"'(\w+)'", re.search(r"needs the (.*?) extras?, which this machine lacks: ", message)[1])
    )


OPTIONAL = {module for modules in MODULES.values() for module in modules}


@pytest.mark.slow
def test_every_command_names_all_missing_extras_at_once(tmp_path):
    results = run_without(OPTIONAL, list(EXTRAS), tmp_path)
    assert {line: (code, named(errors), errors.count("\n")) for line, (code, errors) in results.items()} == {
        line: (2, extras, 1) for line, extras in EXTRAS.items()
    }
    assert not (tmp_path / "runs").exists()


@pytest.mark.slow
def test_readers_of_all_data_files_are_named_at_once(tmp_path):
    exports = tmp_path / "study" / "exports"
    exports.mkdir(parents=True)
    (exports / "north.xls").write_bytes(b"\xd0\xcf\x11\xe0")
    (exports / "south.dat").write_bytes(b"<stata_dta>")
    (exports / "west.xls").write_text("age\tsex\n61\tf\n")  # text, despite its name

    analysis = '[protocol]\nname = "analysis"\nquery = { name = "statistics", columns = ["age"] }\n'
    data_tables = {
        "sites": 'source = "csv:"\nsites.north.path = "exports/north.xls"\nsites.south.path = "exports/south.dat"',
        "pattern": 'source = "csv:exports/*"',
        "text": 'source = "csv:"\nsites.west.path = "exports/west.xls"\nsites.south.path = "exports/south.dat"',
        "databases": 'source = "sql:"\nsites.north.path = "postgresql://127.0.0.1:1/clinic"',
    }
    for name, data in data_tables.items():
        (tmp_path / "study" / f"{name}.toml").write_text(f"{analysis}{SECURE}[data]\n{data}\n")

    expected = {
        "analyze study/sites.toml": "site",
        "simulate study/sites.toml": "site",
        "explain study/sites.toml": "site",
        "analyze study/pattern.toml": "site",
        "analyze study/text.toml": "site",
        "analyze study/databases.toml": "site",
    }
    results = run_without(OPTIONAL, list(expected), tmp_path)
    assert {line: named(errors) for line, (_, errors) in results.items()} == expected

    # With the plan's own libraries, only the readers are missing.
    lines = ["analyze study/sites.toml", "partition study/sites.toml out"]
    results = run_without({"python_calamine", "pyreadstat"}, lines, tmp_path)
    assert [named(errors) for _, errors in results.values()] == ["site"] * len(lines)


@pytest.mark.slow
def test_first_steps_need_no_extra(tmp_path):
    lines = ["init", "explain plan.toml", "simulate plan.toml --set protocol.rounds=2", "list", "explain wine.toml"]
    results = run_without(OPTIONAL, lines, tmp_path)
    assert [code for code, _ in results.values()] == [0] * len(lines)
    assert named(results["explain wine.toml"][1]) == "sklearn"


@pytest.mark.slow
def test_secure_aggregation_needs_no_extra(tmp_path):
    results = run_without(OPTIONAL, ["simulate secure.toml"], tmp_path)
    assert results["simulate secure.toml"][0] == 0


@pytest.mark.slow
def test_own_tables_need_no_extra(tmp_path):
    for offset, site in enumerate(("north", "south", "west")):
        ages = [20 + (7 * row + offset) % 60 for row in range(200)]
        rows = [f"{age},{'abc'[row % 3]},{int(age + row % 11 > 55)}" for row, age in enumerate(ages)]
        (tmp_path / f"{site}.csv").write_text("\n".join(["age,ward,sick", *rows]))

    lines = ["init --data *.csv --target sick", "simulate plan.toml --out out", "predict out north.csv"]
    results = run_without(OPTIONAL, lines, tmp_path)
    assert [code for code, _ in results.values()] == [0] * len(lines), results
    assert "secure_sum" in (tmp_path / "plan.toml").read_text()


def test_submitter_does_not_need_the_libraries_of_the_plan(tmp_path, monkeypatch, capsys):
    from tests.cli.submission import load_submission

    (tmp_path / "plan.toml").write_text(FEDAVG + SOFTMAX + '[[aggregation]]\nname = "zstd"\n')
    monkeypatch.setitem(sys.modules, "zstandard", None)
    assert "zstd" in load_submission(tmp_path / "plan.toml", [])[0]
    assert named(capsys.readouterr().err) == "site"


def test_optional_need_is_named_only_beside_a_required_one(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    monkeypatch.setitem(sys.modules, "optuna", None)
    require("x", [Need("ray", optional=True)])
    with pytest.raises(MissingExtra) as raised:
        require("x", [Need("ray", optional=True), Need("search")])
    assert raised.value.extras == ("ray", "search")


@pytest.mark.parametrize("value", [3, "x", [1, {"name": 2}], {"name": [], "roles": 1, "model": 2, "query": []}])
def test_malformed_tables_are_left_to_the_parser(value):
    keys = ("protocol", "learner", "aggregation", "data", "simulation", "inputs")
    assert list(plan_needs(dict.fromkeys(keys, value))) == []


def test_extras_in_the_source_and_the_manual_are_declared():
    declared = set(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"])
    assert set(MODULES) <= declared
    table = (ROOT / "docs" / "start" / "install.md").read_text().partition("| Extra |")[2].partition("\n\n")[0]
    listed = {name for row in table.splitlines()[2:] for name in re.findall(r"`(\w+)`", row.split("|")[1])}
    assert listed == {*MODULES, "all"}


def test_no_page_asks_an_index_for_hansa():
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*/*.md"), *ROOT.glob("bench/*.py")]
    by_name = re.compile(r"""\binstall ['"]?hansa(\[[\w,]*\])?['"`\n]""")
    assert [page.name for page in pages if by_name.search(page.read_text())] == []
