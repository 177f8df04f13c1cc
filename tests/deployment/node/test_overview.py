"""The first screen of a review states the plan's purpose, and has each warning of the review exactly once."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as replace_struct

from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.policy.comparison import list_weaker_settings
from hansa.deployment.guard.run_facts import BudgetFacts, DataFacts, RiskFacts, RoleFacts
from hansa.deployment.node.owner_messages import PendingRun
from hansa.deployment.node.review.overview import split_review
from hansa.errors import PlanError
from hansa.privacy.statement import statement
from tests.deployment.node.reviews import ANALYSIS, FEDAVG, MEAN, SECURE, STATEMENT, flatten, make_facts, parse

BOOSTING = '[protocol]\nname = "boosting"\nreveal_histograms = true\n[learner]\nname = "boosted_trees"\n'
DATA = DataFacts("csv:table.csv", "", 200, ("age",), 0, {}, version="v1")
USED_BEFORE = BudgetFacts(None, 0.0, 0.0, None, "", unbudgeted=3)


def review(plan, data=DATA, budget=USED_BEFORE):
    """Return the overview and the folded sections of a plan's review."""
    declared = statement(plan)
    risks = RiskFacts("Private: the promise.", declared.shows_updates, shows_small_counts=True, related_version="v1")
    if plan.code:
        risks = replace_struct(risks, confinement="It has no network.")
    facts = replace_struct(make_facts(data), risks=risks, budget=budget, bundle=plan.code)
    return split_review(PendingRun("r", "trial", "ada", "hearts", "", statement=declared, facts=facts))


def list_warnings(sections):
    return [item.label for section in sections for item in section.items if item.tone]


@pytest.mark.parametrize(
    ("text", "risk"),
    [(ANALYSIS, "individual people"), (FEDAVG, "individual people"), (BOOSTING, "guess that person's outcome")],
    ids=["analysis", "fedavg", "boosting"],
)
def test_ordinary_plan_warns_only_of_open_sums_and_missing_noise(tmp_path, text, risk):
    overview, folded = review(parse(tmp_path, text.replace("reveal_histograms = true", "")))
    everything = " ".join(flatten(section, details=True) for section in overview + folded)

    assert overview[-1].lead.startswith("The hub's operator") and risk in overview[-1].lead
    assert "The promise." in flatten(overview[-1]) and "Ask the submitter" in flatten(overview[-1])
    assert list_warnings(overview + folded) == ["No differential privacy"]
    assert [word for word in ("Cox", "bagging", "XGBoost", "20%") if word in everything] == []
    assert list_warnings(review(parse(tmp_path, text + MEAN))[0]) == ["Open sums", "No differential privacy"]


@pytest.mark.parametrize("proposes_trees", [True, False])
def test_first_screen_says_that_proposed_splits_leave_unmasked(tmp_path, proposes_trees):
    setting = f"propose_trees = {str(proposes_trees).lower()}"
    text = BOOSTING.replace("reveal_histograms = true", setting)
    overview, _ = review(parse(tmp_path, text + SECURE))

    (outflow,) = [section for section in overview if section.title == "What leaves this site"]
    (unmasked,) = [item for item in outflow.items if item.label == "To the hub, not in a secure sum"]
    assert any("splits" in point for point in unmasked.points) == proposes_trees


def read_outflow(declared, **changes):
    facts = replace_struct(make_facts(DATA), **changes)
    overview, _ = split_review(PendingRun("r", "trial", "ada", "hearts", "", statement=declared, facts=facts))
    (section,) = [section for section in overview if section.key == "leaves"]
    return {item.label: " ".join((item.text, *item.points)) for item in section.items}


def test_request_that_was_stored_without_plain_contents_lists_each_message():
    assert "one party's model update" in read_outflow(STATEMENT)["To the hub, not in a secure sum"]


def test_first_screen_lists_what_the_node_adds_to_the_plans_messages(tmp_path):
    declared = statement(parse(tmp_path, FEDAVG + SECURE))
    consenting = tuple(list_weaker_settings(Policy(per_site_output=True)))
    readable = "To the hub, not in a secure sum"

    assert "its own test metrics" not in read_outflow(declared)[readable]
    assert "its own test metrics" in read_outflow(declared, weaker_settings=consenting)[readable]
    assert "histograms" not in " ".join(read_outflow(declared).values())
    assert "histograms" in read_outflow(declared, sends_survey=True)["To the hub, for the private setup"]


def test_first_screen_explains_epsilon(tmp_path):
    overview, _ = review(parse(tmp_path, FEDAVG + '[privacy]\nepsilon = 3.0\nunit = "example"\n'))
    assert "What ε means" in [item.label for section in overview for item in section.items]
    assert "known to be in the data, ε is at most 6.72" in " ".join(map(flatten, overview))


@pytest.mark.parametrize(("noise", "bound"), [("own", "can reach the sum"), ("shared", "can exceed the sum")])
def test_first_screen_says_what_holds_for_a_person_at_several_sites(tmp_path, noise, bound):
    privacy = f'[privacy]\nepsilon = 3.0\nunit = "example"\nnoise = "{noise}"\n'
    overview, _ = review(parse(tmp_path, FEDAVG + privacy).for_parties(4))

    assert f"records at several sites, ε {bound}" in " ".join(map(flatten, overview))


def read_risk(declared, **roles):
    facts = replace_struct(make_facts(DATA), roles=roles)
    overview, _ = split_review(PendingRun("r", "trial", "ada", "hearts", "", statement=declared, facts=facts))
    return overview[-1]


def test_each_vertical_owner_first_reads_what_the_partner_learns(tmp_path):
    declared = statement(parse(tmp_path, '[protocol]\nname = "secureboost"\n'))
    here = RoleFacts((), 0, here=True)
    partner = RoleFacts(("bank",), 0, here=False)

    assert read_risk(declared, guest=partner, host=here).lead.startswith("The guest (bank) can read")
    assert read_risk(declared, guest=here, host=partner).lead.startswith("Each host (bank) may")


@pytest.mark.parametrize("scheme", ["okamoto-uchiyama", "textbook-paillier"])
def test_first_screen_names_what_okamoto_uchiyama_assumes(tmp_path, scheme):
    declared = statement(parse(tmp_path, f'[protocol]\nname = "secureboost"\nscheme = "{scheme}"\n'))
    risk = flatten(read_risk(declared))

    for words in ("p-subgroup assumption", "host must follow the protocol (semi-honest)"):
        assert (words in risk) == (scheme == "okamoto-uchiyama")


def test_first_screen_names_the_dealer(tmp_path):
    declared = statement(parse(tmp_path, '[protocol]\nname = "mpc_regression"\n'))
    risk = read_risk(declared, dealer=RoleFacts(("hub",), 0, here=False))
    assert "colludes with the dealer (the hub)" in flatten(risk)


@pytest.mark.parametrize("others", [1, 2])
def test_risk_follows_the_placement_and_the_roster(tmp_path, others):
    roles = {"server": RoleFacts(("north",), 0, here=False), "client": RoleFacts((), others, here=True)}
    declared = statement(parse(tmp_path, ANALYSIS).for_parties(others + 1))
    risk = read_risk(declared, **roles)

    assert risk.lead.startswith("The server's operator (north)")
    assert ("only two sites" in flatten(risk)) == (others == 1)


def test_no_warning_is_folded_or_repeated(tmp_path):
    data = replace_struct(DATA, problem="no such column", warnings=("7 values are clipped",), may_change=True)
    budget = replace_struct(USED_BEFORE, differencing="the sums of west", gap="the home was restored")
    overview, folded = review(parse(tmp_path, ANALYSIS + SECURE), data, budget)
    everything = " ".join(flatten(section, details=True) for section in overview + folded)

    for words in ("no such column", "7 values", "without another approval", "sums of west", "home was restored"):
        assert words in flatten(overview[-1]) and everything.count(words) == 1


def test_submitted_code_has_one_warning_and_no_promise_that_examples_stay(tmp_path):
    (tmp_path / "train.py").write_text("import hansa\n")
    script = 'code = "."\n' + FEDAVG.replace('"softmax"', '"script"\nprogram = "train.py"')
    plan = parse(tmp_path, script + SECURE)

    overview, _ = review(plan)

    assert list_warnings(overview) == ["Submitted code", "No differential privacy"] and "no network" in flatten(
        overview[-1]
    )
    assert "never leave" not in " ".join(statement(plan).threats)
    assert "Examples never leave" in " ".join(statement(parse(tmp_path, FEDAVG)).threats)


def test_purpose_is_agreed_bounded_and_quoted(tmp_path):
    plain = parse(tmp_path, FEDAVG)
    stated = replace(plain, purpose='Größe: "x"\n\nREMAINING RISK\x1b[2J')

    assert "purpose" not in plain.to_toml() and stated.digest != plain.digest
    assert parse(tmp_path, stated.to_toml()) == stated
    assert review(stated)[0][1].lead == "The submitter writes: \"Größe: 'x' REMAINING RISK\\x1b[2J\""
    with pytest.raises(PlanError, match="purpose"):
        replace(plain, purpose="x" * 501)


def test_first_screen_warns_of_a_language_model_that_only_the_binding_shows(tmp_path):
    facts = make_facts(DATA)
    facts = replace_struct(facts, risks=replace_struct(facts.risks, repeats_records=True))
    declared = statement(parse(tmp_path, FEDAVG))

    overview, _ = split_review(PendingRun("r", "trial", "ada", "chats", "", statement=declared, facts=facts))
    assert list_warnings(overview) == ["Memorization", "No differential privacy"]
    assert "word for word" in flatten(overview[-1]) and "[privacy]" in flatten(overview[-1])
