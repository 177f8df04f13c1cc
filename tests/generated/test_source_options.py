"""For every scheme, option and protocol, a node makes the simulator's examples, or refuses before anyone approves.

Most cases call a node's examination and its worker's loader in this process. ``test_rehearsal.py`` compares whole runs.
"""

import functools
import inspect
from dataclasses import replace

import numpy as np
import pytest
from msgspec import UNSET, structs

import hansa as hs
from hansa.artifacts import model_file
from hansa.config import registry
from hansa.config.source_strings import TABLE_SCHEMES
from hansa.core.examples import LocalData
from hansa.deployment.guard.offer_checks import list_offer_obstacles
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.reasons import PolicyViolation
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.description import describe
from hansa.deployment.worker.setup import add_plan_entries
from hansa.plan import DataSpec
from hansa.plan.plan import pin_checkpoints
from hansa.simulation.plan_data import load_data, prepare_data
from tests.deployment.federation import ANYTHING, drive
from tests.deployment.table_sites import fetch_run, start_sites
from tests.generated.rehearsals import rehearse
from tests.generated.small_protocols import build_cheapest_learner, build_protocol, list_horizontal_protocols
from tests.generated.source_cases import FILE_OPTIONS, HERE, choose_options, write_source
from tests.generated.stable import name_if_stable

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

CASES = [
    (scheme, option)
    for scheme in registry.BUILT_IN["sources"]
    if scheme != "images"  # it has fixed columns and needs a backbone; see deployment/test_embeddings.py
    for option in list(inspect.signature(registry.find("sources", scheme)).parameters)[1:]
    if option not in FILE_OPTIONS
]
NEED_THE_OWNER = {
    *("person", "features", "codebook", "classes", "transform", "test_transform", "tokenizer", "options"),
    *("x", "y", "text", "label", "prompt", "response", "messages"),
}
"""A node that refused everything would make no wrong example, so the test also says what it may refuse."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("sources")


@pytest.fixture(scope="module")
def get_source(folder):
    return functools.cache(lambda scheme: write_source(scheme, folder))


def make_plan(source, options, protocol="fedavg", **data):
    if source.startswith(("site:", "loader:", "folder:", "text:")):
        data.setdefault("sites", {"north": {}})
    if "sites" not in data:
        data |= {"partition": hs.data.IID(), "parties": 1}

    learner = build_cheapest_learner(protocol)
    return hs.Plan(build_protocol(protocol), learner, data=DataSpec(source, options=options, **data))


def examine(plan, binding, policy=ANYTHING, kind=str):
    """Return what the node north answers about the plan's options before its owner is asked; empty if it has no objection."""
    if not all(plan.checkpoints.values()):  # a tokenizer that does not exist cannot be pinned
        plan = replace(plan, checkpoints={})

    described = describe(plan.to_toml(), ("*",))
    # One cheap learner stands in for those that read each scheme, so only the options are examined.
    described = structs.replace(described, unreadable_sources=UNSET)
    roles = {name: ("north",) if role.owns else (name,) for name, role in described.roles.items()}
    cast = {party: name for name, (party,) in roles.items()}
    hosts = {party: party if party == "north" else "hub" for party in cast}
    offer = Offer(
        run="",
        attempt=1,
        name="",
        plan=described.plan,
        digest=plan.digest,
        submitter="ada",
        data="trial",
        roles=roles,
        hosts=hosts,
        certificates={},
        seconds=0.0,
    )

    settings = NodeSettings(data={"trial": binding}, policy=policy)
    obstacles = list_offer_obstacles(settings, offer, structs.replace(described, cast=cast), "north")
    return " ".join(str(obstacle) for obstacle in obstacles if isinstance(obstacle, kind))


def list_examples(examples):
    if not isinstance(examples, LocalData):
        return [examples.x, examples.y, examples.weights]
    if not examples.has_loader:
        return dict(examples.options)

    pytest.importorskip("torch").manual_seed(0)
    dataset = examples.open()
    samples = [dataset[index] for index in range(len(dataset))]
    return [sample if isinstance(sample, dict) else list(map(np.asarray, sample)) for sample in samples]


def assert_same_examples(plan, binding, **worker):
    simulated = prepare_data(plan, load_data(plan)).shard(0)
    at_node = load_serialized(add_plan_entries(binding.plain(plan.codebook), plan, **worker), many=True)

    assert (at_node.features, at_node.classes) == (simulated.features, simulated.classes)
    np.testing.assert_equal(list_examples(at_node.train), list_examples(simulated.train))
    np.testing.assert_equal(list_examples(at_node.test), list_examples(simulated.test))


@pytest.mark.essential(cover=["scheme"])
@pytest.mark.grid(cover=["scheme, option"])
@pytest.mark.parametrize(("scheme", "option"), CASES)
def test_option(folder, get_source, scheme, option):
    source, owners = get_source(scheme)
    options = owners | choose_options(scheme, option, folder)
    plan = pin_checkpoints(make_plan(source, options))
    binding = Binding(source, options={} if scheme in TABLE_SCHEMES else owners)

    refusal = examine(plan, binding)
    if refusal:
        assert option in NEED_THE_OWNER or (option in ("split_by", "weight") and scheme not in TABLE_SCHEMES)
        assert f"{option}=" in refusal

        binding = Binding(source, options=options)  # the remedy
        assert not examine(plan, binding)
    assert_same_examples(plan, binding)


@pytest.mark.essential(cover=[lambda protocol: name_if_stable("protocols", protocol)])
@pytest.mark.grid(cover=["protocol", "scheme"])
@pytest.mark.parametrize(("scheme", "option"), [("csv", "ids"), ("npz", "scale"), ("folder", "size")])
@pytest.mark.parametrize("protocol", [name for name in list_horizontal_protocols() if name != "fleet"])
def test_protocol(folder, get_source, protocol, scheme, option):
    source, owners = get_source(scheme)
    plan = make_plan(source, owners | choose_options(scheme, option, folder), protocol)

    assert not examine(plan, Binding(source))
    assert_same_examples(plan, Binding(source))


@pytest.mark.parametrize(
    ("scheme", "stated", "bound"),
    [
        ("csv", {"target": "sick", "standardize": "none"}, "target=sick&standardize=party"),
        ("folder", {"size": 6}, "size=4&corrupt=refuse"),
        ("npz", {"shape": [2, 2], "scale": 4}, "shape=4,1&scale=4.0"),
    ],
)
def test_the_plan_replaces_the_owners_encoding(get_source, scheme, stated, bound):
    source, _ = get_source(scheme)
    plan = make_plan(source, stated)
    assert not examine(plan, Binding(f"{source}?{bound}"))
    assert_same_examples(plan, Binding(f"{source}?{bound}"))


@pytest.mark.parametrize("scheme", ["npz", "folder"])
def test_the_plans_split_applies_to_any_data(get_source, scheme):
    source, _ = get_source(scheme)
    assert_same_examples(make_plan(source, {}, test=0.4, seed=3), Binding(source))


@pytest.mark.parametrize(
    ("stated", "bound", "words"),
    [
        ("csv:a.csv?person=ward", "csv:b.csv?person=secret", "'person=ward'"),
        ("csv:a.csv?drop=age", "npz:secret.npz", "'drop=age'"),
        ("npz:a.npz?scale=4", "csv:secret.csv", "'scale=4'"),
        ("npz:a.npz?scale=4", "npz:b.npz?scale=16", "'scale=4'"),
        ("npz:a.npz?scale=1e-30", "npz:b.npz", "1 or more"),
        ("folder:a?size=8", "loader:secret:load", "'size=8'"),
        ("folder:a?size=8x100000", "folder:b", "1024 pixels"),
        ("folder:a?size=8", "folder:b?transform=secret:blur", "option transform"),
        ("folder:a?transform=lab:crop", "folder:b", "allowed_imports"),
        ("text:a?tokenizer=lab/bert", "text:b", "allowed_models"),
        ("text:a?tokenizer=../bert", "text:b", "cannot name a folder"),
        ("plugin:a?window=3", "plugin:secret", "'window=3'"),
    ],
)
def test_refusal_names_the_option_and_nothing_of_the_binding(stated, bound, words):
    refusal = examine(make_plan(stated, {}), Binding(bound))
    assert words in refusal
    assert "secret" not in refusal


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "content", "bound", "fields"),
    [
        ("chats.jsonl", '{"messages": [{"role": "assistant", "content": "1 2"}]}\n' * 10, "", {}),
        ("pairs.json", str([{"prompt": "1", "response": str(row)} for row in range(10)]).replace("'", '"'), "", {}),
        ("notes.tab", "note;mood\n" + "1 2;good\n3;bad\n" * 5, "?delimiter=;", {"text": "note", "label": "mood"}),
    ],
    ids=["chats", "pairs", "notes"],
)
def test_a_plan_reads_a_bare_table_as_text(folder, get_source, name, content, bound, fields):
    _, owners = get_source("text")
    (folder / name).write_text(content)
    parsing = {"format": "csv", "delimiter": ";"} if bound else {}
    options = {**owners, **parsing, **fields, "tokenizer": str(folder / "sorted")}
    plan = pin_checkpoints(make_plan(f"text:{folder / name}", options))
    binding = Binding(f"{folder / name}{bound}")

    assert not examine(plan, binding)
    assert_same_examples(plan, binding)


@pytest.mark.parametrize(
    ("binding", "policy", "words"),
    [
        (Binding("secret.csv?drop=secret"), ANYTHING, "would ignore the options"),
        (Binding("secret.jsonl?ids=secret", person="other"), ANYTHING, "would ignore the options"),
        (Binding("secret.csv", columns={"text": "secret"}), ANYTHING, "would ignore the options"),
        (Binding("secret.parquet"), ANYTHING, "reads only txt"),
        (Binding("csv:."), ANYTHING, "reads only txt"),
        (Binding("secret.csv"), replace(ANYTHING, expressions="none"), "policy does not let"),
    ],
)
def test_text_uncovers_nothing_that_a_table_hides(binding, policy, words):
    refusal = examine(make_plan("text:a?tokenizer=lab/bert", {}), binding, policy)
    assert words in refusal
    assert "secret" not in refusal


@pytest.mark.parametrize("option", ["weight=rare", "target=tier"])
def test_a_source_that_no_owner_reads_cannot_choose_the_weights_or_the_target(option):
    plan = make_plan(f"csv:a.csv?{option}&delimiter=;", {})
    binding = Binding("parquet:b?target=secret")
    assert not examine(plan, binding)

    refusal = examine(plan, binding, replace(ANYTHING, expressions="none"), PolicyViolation)
    assert 'expressions = "none" does not allow' in refusal
    assert "secret" not in refusal


def test_a_sites_own_option_must_be_in_its_binding():
    plan = make_plan("folder:", {}, sites={"north": {"path": "a", "mean": 0.3}, "south": {"path": "b", "mean": 0.5}})
    assert "'mean=0.3'" in examine(plan, Binding("folder:c?mean=0.5"))
    assert not examine(plan, Binding("folder:c?mean=0.3"))


def test_an_owners_codebook_does_not_silently_replace_the_plans():
    plan = replace(make_plan("csv:a.csv", {}), codebook={"age": {"mean": 50.0}})
    assert "'age'" in examine(plan, Binding("csv:b.csv", options={"codebook": {"age": {"mean": 60.0}}}))
    assert not examine(plan, Binding("csv:b.csv", options={"codebook": {"age": {"mean": 50.0}}}))


def test_a_worker_loads_only_the_code_that_its_policy_lists(get_source):
    source, _ = get_source("folder")
    plan = make_plan(source, {"transform": f"{HERE}:read_corner"})
    assert not examine(plan, Binding(source), replace(ANYTHING, allowed_imports=(f"{HERE}:read_corner",)))
    assert_same_examples(plan, Binding(source), code=[f"{HERE}:read_corner"])

    with pytest.raises(hs.errors.DataError, match="allowed_imports"):
        assert_same_examples(plan, Binding(source))


@pytest.mark.parametrize("column", ["age", "target"])
@pytest.mark.parametrize("option", [option for scheme, option in CASES if scheme == "csv"])
def test_query(folder, get_source, option, column):
    source, owners = get_source("csv")
    protocol = hs.analytics.Analysis(query=hs.analytics.Statistics((column,)))
    stated, bound = (
        hs.Plan(protocol, data=DataSpec(source, hs.data.IID(), 2, options=options))
        for options in (owners | choose_options("csv", option, folder), owners)
    )

    refusal = examine(stated, Binding(source, options=owners))
    if refusal:
        assert option not in ("missing", "standardize", "ids", "encode")
        assert not examine(stated, Binding(source, options=stated.data.options))
    else:
        first, second = (hs.simulate(plan, progress=False).results["server"] for plan in (stated, bound))
        np.testing.assert_allclose(first.values, second.values)


def test_nodes_train_on_the_plans_images_and_the_model_says_how(tmp_path, get_source):
    source, _ = get_source("folder")
    model = f"{HERE}:make_image_model"
    sites = {"north": {}, "south": {}}
    data = DataSpec(f"{source}?size=6&channels=1&mean=0.5", sites=sites, test=0.0)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Torch(model=model), data=data)

    async def scenario():
        policy = replace(ANYTHING, allowed_imports=(model,), min_rows=5)
        async with start_sites(tmp_path, dict.fromkeys(sites, Binding(source)), policy=policy) as fed:
            await fed.stop_hub()
            await fed.start_hub(
                replace(fed.hub_settings, data={}, policy=replace(fed.hub_settings.policy, allowed_imports=(model,)))
            )
            run = await fed.submit(plan.to_toml())
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            return await fetch_run(fed, run, tmp_path / "fetched")

    files = [run / model_file.FILE for run in (rehearse(tmp_path, plan), drive(scenario()))]
    simulated, fetched = map(model_file.load_tensors, files)
    np.testing.assert_allclose(simulated["1.weight"], fetched["1.weight"], atol=1e-5)

    recipe = {"scheme": "folder", "size": "6", "channels": "1", "normalize": "none", "mean": "0.5"}
    assert [model_file.read_signature(file).preparation for file in files] == [recipe, recipe]
