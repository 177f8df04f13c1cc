"""Each registered protocol says what its parties can learn, and what it says follows the plan's protections."""

import html
import re
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import pytest

import hansa as hs
from hansa import analytics
from hansa import plan as plans
from hansa.cli.local.init import init
from hansa.cli.local.simulate import TABLES
from hansa.core.privacy.threat_model import Situation
from hansa.deployment.guard.policy.profiles import describe_run_promise
from hansa.deployment.guard.policy.table import Policy
from hansa.deployment.worker.description import describe
from hansa.export.model_card import model_card
from hansa.learners import BoostedTrees, Softmax
from hansa.privacy.budget import PrivacyBudget
from hansa.privacy.statement import Statement, statement
from hansa.privacy.threat_models import list_revealed
from hansa.reporting.disclosures import render_disclosures
from tests.generated.protocols.recipes import NAMES, OPTIONS, get_recipe, write_plan, write_tables
from tests.generated.stable import stable_protocol

pytestmark = pytest.mark.slow

RECIPES = [*NAMES, *OPTIONS]
FEDAVG = hs.FedAvg(rounds=2, cohort=3, quorum=1.0)
SECURE = hs.clip(1.0) | hs.secure_sum()
MEANS = analytics.Statistics(columns=("a",))


def load(folder, name):
    recipe = get_recipe(name)
    plan, _ = plans.load(write_plan(folder, name, recipe.model), TABLES)
    return plan.for_parties(recipe.nodes)


@pytest.mark.essential(cover=[stable_protocol])
@pytest.mark.parametrize("name", RECIPES)
def test_exposure_agrees_with_the_roles_and_the_guarantee(name, tmp_path):
    plan = load(tmp_path, name)
    stated = statement(plan)
    text = ". ".join(stated.exposure)
    roles = plan.protocol.roles(plan.learner, plan.aggregation)

    assert len(stated.exposure) >= 2 and "does not declare" not in text
    assert set(re.findall("server|guest|host|gateway|helper|dealer|coordinator", text)) <= set(roles)
    if not stated.dp:
        assert not re.search("noise|differential", text)
        assert re.search("people|person|record", stated.exposure[0])
    if stated.shows_updates or plan.protocol.exposes:
        assert "each site's" in text and "secure sum" not in text
    if plan.protocol.promise:
        assert "only with noise" in stated.exposure[0] and not stated.remedy

    # A statement keeps a caveat whose condition reads a missing setting, so only a direct call finds a misspelt one.
    situation = Situation(plan.protocol, plan.learner, is_secure=True, cohort=3)
    for revealed in list_revealed(type(plan.protocol).__module__):
        assert revealed.when is None or bool(revealed.when(situation)) == situation.meets(revealed.when)


@pytest.mark.parametrize("name", RECIPES)
def test_only_exact_queries_are_called_checked(name, tmp_path):
    plan = load(tmp_path, name)
    described = describe(plan.to_toml(), code=("*",))
    promise = describe_run_promise(Policy(profile="checked"), "rows", described, has_person=False)

    is_exact_query = name.startswith("analysis") and "noise" not in name
    assert promise.partition(":")[0] == ("Checked" if is_exact_query else "")


@pytest.mark.essential(cover=[stable_protocol])
@pytest.mark.parametrize("name", RECIPES)
def test_no_fact_depends_on_a_sentence(name, tmp_path):
    stated = statement(load(tmp_path, name))
    reworded = msgspec.structs.replace(
        stated,
        disclosures=tuple(msgspec.structs.replace(each, senders="?", discloses="?") for each in stated.disclosures),
        protections=tuple((stage, "?") for stage, _ in stated.protections),
        threats=("?",) * len(stated.threats),
        guarantee="?",
        visibility="?",
        warnings=(),
    )

    def list_facts(record):
        flags = [key for key, member in vars(Statement).items() if isinstance(member, property)]
        facts = {key: value for key in flags if isinstance(value := getattr(record, key), bool)}
        contents = [(each.sender_roles, each.content_kind) for each in record.disclosures]
        return facts, contents, record.exposure, len(record.effects), record.rating

    assert list_facts(reworded) == list_facts(stated)


@dataclass(frozen=True, kw_only=True)
class Undeclared(hs.algorithms.Synchronous):
    def algorithm(self, learner):
        return hs.FedAvg().algorithm(learner)


def train(aggregation=SECURE, **settings):
    return hs.Plan(FEDAVG, Softmax(), aggregation, **settings)


def ask(query):
    return hs.Plan(analytics.Analysis(query=query), aggregation=SECURE)


def run_flower(visibility):
    server = hs.driver.FlowerServer(app="app:server", rounds=2, visibility=visibility)
    return hs.Plan(server, hs.learners.Flower(app="app:client"))


CASES = {
    "trees": (
        lambda: hs.Plan(hs.FederatedGBDT(), BoostedTrees(), SECURE),
        "can read individual people's outcomes.*summed",
        "",
    ),
    "open trees": (
        lambda: hs.Plan(hs.FederatedGBDT(reveal_histograms=True), BoostedTrees()),
        "site's own histograms",
        "",
    ),
    "bagging": (lambda: hs.Plan(hs.FederatedGBDT(bagging=True), BoostedTrees(), SECURE), "all sites.*own trees", ""),
    "central DP": (
        lambda: train(hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(5.0)),
        "reconstruct",
        "does not hold against",
    ),
    "DP-SGD": (
        lambda: train(privacy=PrivacyBudget(3.0, unit="example")),
        "only with noise.*one record$",
        "no more about",
    ),
    "weak DP": (lambda: train(privacy=PrivacyBudget(50.0, unit="example")), "reconstruct", "weak"),
    "distributed DP": (
        lambda: train(privacy=PrivacyBudget(3.0, unit="client", population=3)),
        "other sites are real",
        "",
    ),
    "script": (lambda: replace(train(), learner=hs.learners.Script(program="train")), "even whole records", ""),
    "Flower replies": (lambda: run_flower("replies"), "even whole records", "site's own"),
    "Flower sums": (lambda: run_flower("sums"), "records", "craft a model"),
    "per site": (lambda: ask(analytics.PerSite(query=MEANS)), "individual people", "site's own statistics"),
    "by site": (lambda: ask(replace(MEANS, by="site")), "individual people", "site's own statistics"),
    "study": (
        lambda: ask(analytics.Study(analyses={"times": analytics.Survival(time="t", event="e")})),
        "event times",
        "",
    ),
    "plugin": (
        lambda: hs.Plan(Undeclared(rounds=2, cohort=3), Softmax(), SECURE),
        "assume.*read individual people",
        "",
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_worst_exposure_comes_first(name):
    make_plan, worst, further = CASES[name]
    first, *others = statement(make_plan(), 3).exposure

    assert re.search(worst, first)
    assert further in " ".join(others)


@pytest.mark.parametrize("sites", [2, 3])
def test_only_two_sites_can_subtract(sites):
    assert ("subtract" in " ".join(statement(ask(MEANS), sites).exposure)) == (sites == 2)


def test_init_readme_report_and_card_have_the_same_sentence(tmp_path, capsys):
    write_tables(tmp_path)
    init(tmp_path / "plan.toml", data=[str(tmp_path / "rows3.csv")], target=["y"])
    printed = "".join(capsys.readouterr())

    plan = hs.Plan.load(tmp_path / "plan.toml")
    run = hs.simulate(replace(plan, protocol=replace(plan.protocol, rounds=1)), folder=tmp_path / "run", progress=False)
    saved = hs.read_run(tmp_path / "run")
    readme = Path(__file__).parents[3] / "README.md"

    sentence = run.raise_if_failed().statement.exposure[0].removeprefix("the server's")
    for text in (printed, readme.read_text(), html.unescape(render_disclosures(saved)), model_card(saved)):
        unwrapped = " ".join(text.split())  # the command wraps its output at the terminal's width
        assert sentence in unwrapped.replace("hub's", "server's") and "hansa init --private" in unwrapped
