"""Sites that mean different things are named, in a simulation and on nodes, and sites that merely differ are not."""

import json
import re
import tomllib
from hashlib import sha256

import numpy as np
import pytest

import hansa as hs
from hansa.config.toml import to_toml
from hansa.data.readers.detection.categories import DeclaredCategories
from hansa.data.signature.comparison import compare_sites
from hansa.data.signature.magnitudes import find_codes
from hansa.data.signature.site_values import SiteValues
from hansa.data.signature.vocabularies import make_vocabulary
from hansa.data.site.binding import Binding
from hansa.errors import DataError
from hansa.plan import parse
from tests.data.signature.loans import write_loans
from tests.deployment.federation import drive
from tests.deployment.table_sites import start_sites

METHODS = {"boosted_trees": "boosting", "softmax": "fedavg", "mlp": "fedavg"}
LENIENT = {"require_same_classes": False}


@pytest.mark.parametrize(
    ("classes", "expected"),
    [
        ("0 1|0 1|1 2", "c"),
        ("1 2|0 1", "a"),
        ("0 1|0 1|-1 1|-1 1", "cd"),
        ("no yes|0 1|1 2", "c"),
        ("0 1 2|1 2 3", "b"),
        ("bad good|bad good|B G", "c"),
        ("high low mid|high low mid|high low medium", "c"),
        ("0 1|0 1|1", ""),
        ("0|1|2", ""),
        ("0 1 2|0 1|1 2", ""),
        ("a b|b c|a c", ""),
        ("a b c d|b c d e|c d f", ""),
        ("Да Нет|0 1|ИСТИНА ЛОЖЬ|否 是", ""),
    ],
)
def test_other_codes_are_told_from_absent_classes(classes, expected):
    sites = {site: SiteValues(classes=names.split()) for site, names in zip("abcd", classes.split("|"), strict=False)}
    assert [text.split("'")[1] for text in compare_sites(sites).outcome] == list(expected)


@pytest.mark.parametrize(
    ("values", "codes"),
    [
        ([1, 2, 3, 4, 5, 98, 99], [98, 99]),
        ([-1, *range(18, 90)], [-1]),
        ([*range(-20, 30), -999], [-999]),
        ([-1, 0, 1], []),
        ([*range(-9, 30)], []),
        ([*range(90), 99], []),
        ([*range(0, 900, 7), 999], []),
    ],
)
def test_code_must_stand_apart_from_the_values(values, codes):
    assert find_codes(np.repeat(values, 2)) == codes


def test_new_truth_words_keep_stored_digests_and_levels():
    assert make_vocabulary(["Да", "Нет"]).digest == sha256(json.dumps(["да", "нет"]).encode()).hexdigest()[:32]
    assert DeclaredCategories(["0", "1", "Да", "Нет"]).match("да") == "Да"


def number_outcome(table):
    return table.assign(denied=table.denied.map({"no": 1, "yes": 2}))


def spoil_columns(table):
    income = table.income.mask(table.index % 12 == 0, -999)
    return table.assign(pi_ratio=table.pi_ratio * 100, income=income, sex=table.sex.str[0])


def make_plan(files, learner="boosted_trees", west=(), **tables):
    sites = {site: {"path": str(file)} for site, file in files.items()}
    sites["west"].update(west)
    tables = {
        "protocol": {"name": METHODS[learner], "rounds": 2},
        "learner": {"name": learner},
        "data": {"source": "csv:?target=denied&task=classification", "sites": sites},
        **tables,
    }
    plan, _ = parse(to_toml({key: value for key, value in tables.items() if value}), {})
    return plan.for_parties(3)


def read_mapping(message):
    return tomllib.loads(re.search(r"columns = \{.*\}", message)[0])


def run_on_nodes(folder, files, plan, west=()):
    """Return the run's view, the text of its events, and each owner's warnings."""
    bindings = {site: Binding(f"csv:{file}", **dict(west if site == "west" else ())) for site, file in files.items()}

    async def scenario():
        async with start_sites(folder, bindings) as fed:
            run = await fed.submit(plan.to_toml())
            view = await fed.end(run)
            events = "\n".join(event.text for event in await fed.events(run))
            reviews = {site: fed.nodes[site].runs.review(run) for site in files}
            return view, events, {site: review.warnings for site, review in reviews.items()}

    return drive(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("learner", METHODS)
def test_rehearsal_stops_and_its_mapping_gives_the_clean_model(tmp_path, learner):
    files = write_loans(tmp_path / "untidy", number_outcome)
    with pytest.raises(DataError, match="site 'west' codes the outcome 'denied'") as stop:
        hs.simulate(make_plan(files, learner))

    mended = hs.simulate(make_plan(files, learner, west=read_mapping(str(stop.value))))
    clean = hs.simulate(make_plan(write_loans(tmp_path / "clean", lambda table: table), learner))
    np.testing.assert_array_equal(mended.params.flat, clean.params.flat)


@pytest.mark.slow
def test_plan_that_allows_other_classes_only_warns(tmp_path):
    with pytest.warns(UserWarning, match="site 'west' codes the outcome 'denied'"):
        hs.simulate(make_plan(write_loans(tmp_path, number_outcome), deployment=LENIENT))


@pytest.mark.slow
def test_plan_that_lists_its_classes_runs(tmp_path):
    classes = ["no", "yes", "1", "2"]
    files = write_loans(tmp_path, number_outcome)
    plan = make_plan(files, codebook={"denied": {"categories": classes}})

    assert hs.simulate(plan).signature.classes == classes
    assert run_on_nodes(tmp_path, files, plan)[0].status == "completed"


@pytest.mark.slow
def test_hub_stops_the_run_and_its_mapping_mends_the_node(tmp_path):
    files = write_loans(tmp_path, number_outcome)
    view, events, _ = run_on_nodes(tmp_path / "first", files, make_plan(files))
    assert view.status == "failed"
    assert "runs with" not in events

    mended, events, _ = run_on_nodes(tmp_path / "mended", files, make_plan(files), west=read_mapping(view.cause))
    assert mended.status == "completed", mended.cause
    assert "warning" not in events

    lenient, events, _ = run_on_nodes(tmp_path / "lenient", files, make_plan(files, deployment=LENIENT))
    assert lenient.status == "completed"
    assert "warning: site 'west' codes the outcome 'denied'" in events


@pytest.mark.slow
@pytest.mark.parametrize("learner", METHODS)
def test_only_the_owner_learns_of_a_unit_or_a_code(tmp_path, learner):
    files = write_loans(tmp_path, spoil_columns)
    view, events, warnings = run_on_nodes(tmp_path, files, make_plan(files, learner))

    assert view.status == "completed", view.cause
    assert "site 'west': column 'sex'" in events
    assert not re.search("pi_ratio|income", events)

    columns = {site: [text.split("'")[1] for text in texts] for site, texts in warnings.items()}
    assert columns == {"north": [], "south": [], "west": ["income", "pi_ratio"]}


@pytest.mark.slow
@pytest.mark.parametrize("other", [("Нет", "Да"), (0, 1)])
def test_query_counts_russian_truth_words_under_their_spelling(tmp_path, other):
    for site, words in {"kazan": ("Нет", "Да"), "omsk": ("Нет", "Да"), "riga": other}.items():
        rows = [f"{row},{words[row % 2]}\n" for row in range(40)]
        (tmp_path / f"{site}.csv").write_text("age,smoker\n" + "".join(rows), encoding="utf-8")

    protocol = {"name": "analysis", "query": {"name": "table_one", "columns": ["smoker"], "categorical": ["smoker"]}}
    plan, _ = parse(
        to_toml(
            {
                "protocol": protocol,
                "aggregation": [{"name": "secure_sum"}],
                "data": {"source": f"csv:{tmp_path}/*.csv"},
            }
        ),
        {},
    )
    answer = str(hs.simulate(plan).results["server"])
    assert sorted(re.findall(r"(Да|Нет) n +60\b", answer)) == ["Да", "Нет"], answer


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("options", ["", "&categories=ordinal&missing=keep", "&drop_first=yes&missing=keep"])
def test_simulation_compares_sites_with_unlisted_or_missing_levels(tmp_path, options):
    odd_value = None if options else "diverse"
    write_loans(tmp_path, lambda table: table.assign(sex=table.sex.mask(table.index % 30 == 0, odd_value)))
    tables = {
        "protocol": {"name": "boosting", "rounds": 1},
        "learner": {"name": "boosted_trees", "max_depth": 1},
        "codebook": {} if options else {"sex": {"categories": ["female", "male"]}},
        "data": {"source": f"csv:{tmp_path}/sites/*.csv?target=denied{options}", "test": 0.0},
    }
    plan, _ = parse(to_toml(tables), {})

    assert hs.simulate(plan, progress=False).status == "completed"


@pytest.mark.slow
def test_single_level_without_an_indicator_is_compared(tmp_path):
    for file in write_loans(tmp_path, lambda table: table).values():
        file.write_text(file.read_text().replace("female", "male"))
    tables = {
        "protocol": {"name": "fedavg", "rounds": 1},
        "learner": {"name": "softmax"},
        "data": {"source": f"csv:{tmp_path}/sites/*.csv?target=denied&drop_first=yes"},
    }
    plan, _ = parse(to_toml(tables), {})

    assert hs.simulate(plan, progress=False).status == "completed"
