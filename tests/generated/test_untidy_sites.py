"""The same untidy files give the same model through ``hs.simulate`` and through nodes, and the fetched model is usable.

Each case draws, from its own seed, how every site orders, spells and formats its export, and which categories and classes it
lacks. The sites train on all their rows in one batch, so that the order of rows, which a node draws itself, has no effect.

The second half changes one thing at a time in one site's export, and follows ``hansa init`` and ``hansa simulate``.
"""

from __future__ import annotations

import contextlib
import random
import shutil
import warnings
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.cli import main
from hansa.deployment.worker.data.binding import Binding
from hansa.export import export
from tests.data.signature.loans import write_loans
from tests.deployment.federation import drive
from tests.deployment.table_sites import fetch_run, start_sites

pytestmark = pytest.mark.slow

SITES = ("east", "north", "south")
WARDS = ("cardiology", "day care", "intensive", "surgery")
OUTCOMES = ("died", "home", "transfer")
COLUMNS = ("age", "dose", "seen", "ward", "smoker", "outcome")
ROWS = 72
SEEDS = range(48)
CODEBOOK = {"seen": {"mean": 18400.0, "std": 100.0}}


@dataclass(frozen=True)
class Habits:
    """How one site writes its export, and what its patients lack."""

    columns: tuple[str, ...]
    spell_name: str
    spell_value: str
    truth_values: tuple[str, str]
    wards: tuple[str, ...]
    outcomes: tuple[str, ...]
    delimiter: str
    date_format: str
    unit: str


def draw_habits(rng: random.Random) -> Habits:
    return Habits(
        columns=tuple(rng.sample([*COLUMNS, "note"], len(COLUMNS) + 1)),
        spell_name=rng.choice(["lower", "upper", "title"]),
        spell_value=rng.choice(["lower", "upper", "title"]),
        truth_values=rng.choice([("no", "yes"), ("no", "Yes"), ("FALSE", "TRUE"), ("0", "1")]),
        wards=tuple(rng.sample(WARDS, rng.randint(1, len(WARDS)))),
        outcomes=tuple(rng.sample(OUTCOMES, rng.randint(1, len(OUTCOMES)))),
        delimiter=rng.choice([",", ";", "\t"]),
        date_format=rng.choice(["2020-{month:02}-{day:02}", "{day:02}.{month:02}.2020", "{month}/{day}/2020"]),
        unit=rng.choice(["", " mg"]),
    )


def write_export(path: Path, habits: Habits, rng: random.Random) -> None:
    """Write a site's file. Each of its categories is held by many people, and some days exceed 12, which settles the dates."""
    spell_value = getattr(str, habits.spell_value)
    decimal = "," if habits.delimiter == ";" else "."

    lines = [[getattr(str, habits.spell_name)(name) for name in habits.columns]]
    for row in range(ROWS):
        cells = {
            "age": f"{rng.gauss(0, 1):.2f}".replace(".", decimal),
            "dose": f"{rng.uniform(0, 2):.1f}".replace(".", decimal) + habits.unit,
            "seen": habits.date_format.format(month=rng.randint(1, 12), day=1 + row % 28),
            "ward": spell_value(habits.wards[row % len(habits.wards)]),
            "smoker": habits.truth_values[row // 5 % 2],
            "outcome": spell_value(habits.outcomes[row // 7 % len(habits.outcomes)]),
            "note": f"call {rng.randint(1000, 9999)}",
        }
        lines.append([cells[name] for name in habits.columns])

    path.write_text("".join(habits.delimiter.join(line) + "\n" for line in lines))


def draw_options(rng: random.Random) -> dict[str, str]:
    options = {"target": "outcome", "drop": "note"}
    options |= rng.choice([{}, {}, {"drop_first": "true"}, {"categories": "ordinal"}])
    options |= rng.choice([{}, {}, {"standardize": "party"}])
    return options


def make_plan() -> hs.Plan:
    # The weights of a hidden layer start at random values, so any other order of features or classes changes the model.
    learner = hs.learners.MLP(hidden=(4,), batch_size=ROWS, optimizer=hs.SGD(0.3))
    return hs.Plan(hs.FedAvg(rounds=3, cohort=len(SITES), quorum=1.0), learner, codebook=CODEBOOK, seed=5)


def train_at_nodes(folder: Path, options: dict[str, str]) -> tuple[Path, list[str]]:
    """Return the folder of the fetched run, and its events."""
    bindings = {site: Binding(f"csv:{folder / 'sites' / site}.csv", test=0.0, options=options) for site in SITES}

    async def scenario() -> tuple[Path, list[str]]:
        async with start_sites(folder, bindings) as fed:
            run = await fed.submit(make_plan().to_toml())
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            return await fetch_run(fed, run, folder / "fetched"), [event.text for event in await fed.events(run)]

    return drive(scenario())


def simulate(folder: Path, options: dict[str, str]) -> hs.Run:
    dataset = hs.data.load(f"csv:{folder / 'sites'}/*.csv?{urlencode(options)}", codebook=CODEBOOK)
    parties = dataset.partition(hs.data.ByColumn("file"), test=0.0)
    with warnings.catch_warnings():
        # The wards and outcomes are drawn, so a site may share none with the others.
        warnings.filterwarnings("ignore", "site.*(column 'ward' holds|codes the outcome)|.*such codes stop a run")
        return hs.simulate(make_plan(), parties, folder=folder / "simulated")


def normalize(names: list[str]) -> list[str]:
    """Return names in one spelling, since any of the sites' would do."""
    return [name.lower().replace("=0", "=false").replace("=1", "=true") for name in names]


@pytest.mark.essential(keep=["0"])
@pytest.mark.grid(cover=[lambda seed: seed if seed < 16 else None])
@pytest.mark.parametrize("seed", SEEDS)
def test_nodes_train_the_simulated_model_and_the_submitter_can_use_it(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    habits = {site: draw_habits(rng) for site in SITES}
    while len({outcome for each in habits.values() for outcome in each.outcomes}) < 2:
        habits["south"] = draw_habits(rng)

    (tmp_path / "sites").mkdir()
    for site in SITES:
        write_export(tmp_path / "sites" / f"{site}.csv", habits[site], rng)
    options = draw_options(rng)

    # A constant that no other site has would name its site, so the nodes refuse until the column is dropped.
    wards = [ward for each in habits.values() for ward in each.wards]
    if any(len(each.wards) == 1 and wards.count(each.wards[0]) == 1 for each in habits.values()):
        shutil.copytree(tmp_path / "sites", tmp_path / "refused" / "sites")
        with pytest.raises(AssertionError, match=r"(?i)'ward' would name the site"):
            train_at_nodes(tmp_path / "refused", options)
        options["drop"] = "note,ward"

    simulate(tmp_path, options)
    simulated = hs.read_run(tmp_path / "simulated")
    folder, events = train_at_nodes(tmp_path, options)
    fetched = hs.read_run(folder)

    assert normalize(fetched.signature.features) == normalize(simulated.signature.features)
    assert normalize(fetched.signature.classes) == normalize(simulated.signature.classes)
    for name, tensor in simulated.params.tensors().items():
        np.testing.assert_allclose(fetched.params.tensors()[name], tensor, atol=1e-4)

    is_warned = any("will not predict" in text for text in events)
    assert is_warned == ("standardize" in options)
    if is_warned:
        return

    # A table to predict on may come from any of the sites.
    raw_table = tmp_path / "sites" / f"{rng.choice(SITES)}.csv"
    model = hs.read_model(folder / "model.safetensors")
    probabilities = np.array(list(model.predict_proba(raw_table).values())).T
    expected = np.array(list(simulated.predict_proba(raw_table).values())).T
    np.testing.assert_allclose(probabilities, expected, atol=1e-4)

    onnxruntime = pytest.importorskip("onnxruntime")
    export(fetched, tmp_path / "model.onnx")
    session = onnxruntime.InferenceSession(tmp_path / "model.onnx", providers=["CPUExecutionProvider"])
    (graph_input,) = session.get_inputs()
    dtype = np.float64 if graph_input.type == "tensor(double)" else np.float32
    (logits,) = session.run(["output"], {graph_input.name: model.transform(raw_table, scale=False).astype(dtype)})
    exponentials = np.exp(logits)
    np.testing.assert_allclose(exponentials / exponentials.sum(axis=1, keepdims=True), expected, atol=1e-4)


def recode(column, no, yes):
    codes = {"no": no, "yes": yes, "female": no, "male": yes}
    return lambda table: table.assign(**{column: table[column].map(codes)})


def translate(no, yes):
    return lambda table: recode("owner", no, yes)(recode("denied", no, yes)(table))


# Each way has the change to the table of the site west, and the options with which its file is written.
HARMLESS = {
    "column order": (lambda table: table[table.columns[::-1]], {}),
    "header case": (lambda table: table.rename(columns=str.upper), {}),
    "Yes": (translate("No", "Yes"), {}),
    "1": (translate(0, 1), {}),
    "TRUE": (translate("FALSE", "TRUE"), {}),
    "workbook": (pd.DataFrame.copy, {"sheet_name": "loans"}),
    "decimal comma": (pd.DataFrame.copy, {"sep": ";", "decimal": ","}),
    "Russian yes": (translate("Нет", "Да"), {}),
    "Russian true": (translate("ЛОЖЬ", "ИСТИНА"), {}),
    "Chinese yes": (translate("否", "是"), {}),
    "cp1251": (translate("ЛОЖЬ", "ИСТИНА"), {"encoding": "cp1251"}),
    "GBK": (translate("否", "是"), {"encoding": "gbk"}),
    "further column": (lambda table: table.assign(fee=table.income % 7), {}),
}
# Without an ID, a row's content decides whether it is held out. Other words would hold out other rows, so these ways
# are compared on a split by position.
OTHER_WORDS = {"1", "TRUE", "Russian yes", "Russian true", "Chinese yes", "cp1251", "GBK"}
# Each way has the change, and the column that a message must name.
HARMFUL = {
    "outcome 1 and 2": (recode("denied", 1, 2), "denied"),
    "M and F": (recode("sex", "F", "M"), "sex"),
    "levels 1 and 2": (recode("sex", 2, 1), "sex"),
    "percentages": (lambda table: table.assign(pi_ratio=table.pi_ratio * 100), "pi_ratio"),
    "-999": (lambda table: table.assign(income=table.income.mask(table.index % 12 == 0, -999)), "income"),
    "absent column": (lambda table: table.drop(columns="income"), "income"),
    "space in a name": (lambda table: table.rename(columns={"pi_ratio": "pi ratio"}), "ratio"),
}


def run_command(words):
    with pytest.raises(SystemExit) as ending:
        main(words)
    return ending.value.code


def start_and_simulate(folder, capsys, change, file_options, split_key="auto"):
    """Return what both commands print, and the probabilities for one site's rows if they have trained a model."""
    files = write_loans(folder, change, **file_options)
    small = ["--set", "protocol.rounds=3", "--set", "learner.max_depth=3"]
    split = ["--set", f"preparation.split_key={split_key}"]

    with contextlib.chdir(folder), warnings.catch_warnings(record=True, action="always") as caught:
        code = run_command(["init", "--data", "sites/*", "--target", "denied"])
        code = code or run_command(["simulate", "plan.toml", "--out", "run", *small, *split])

    output = "\n".join([*capsys.readouterr(), *(str(warning.message) for warning in caught)])
    return output, None if code else list(hs.read_run(folder / "run").predict_proba(files["north"]).values())


@pytest.mark.parametrize("way", HARMLESS)
def test_harmless_difference_gives_the_clean_result(tmp_path, capsys, way):
    split_key = "none" if way in OTHER_WORDS else "auto"
    _, expected = start_and_simulate(tmp_path / "clean", capsys, pd.DataFrame.copy, {}, split_key)
    output, probabilities = start_and_simulate(tmp_path / "untidy", capsys, *HARMLESS[way], split_key)

    assert "Classes: no, yes" in output, output
    assert "site 'west'" not in output
    np.testing.assert_allclose(probabilities, expected, atol=1e-9)


@pytest.mark.parametrize("way", HARMFUL)
def test_harmful_difference_is_named_with_its_site_and_column(tmp_path, capsys, way):
    change, column = HARMFUL[way]
    output, probabilities = start_and_simulate(tmp_path, capsys, change, {})

    assert any("west" in line and column in line for line in output.splitlines()), output
    assert column != "denied" or probabilities is None
