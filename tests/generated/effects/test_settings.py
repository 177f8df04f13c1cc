"""Every setting has an effect: changing it changes the outcome of a run, or an error or warning names it.

That a run completes does not show that it used its settings, so each case compares two runs that differ in one setting.
"""

import re

import pytest

from hansa.config import registry
from hansa.errors import ConfigError
from tests.generated.effects.cases import PAIRED_LEARNERS, build_scenario, find_entry, list_cases, matches, prepare
from tests.generated.effects.changes import CHANGES, INVALID
from tests.generated.effects.exceptions import EXCEPTIONS
from tests.generated.effects.scenario import ASPECTS
from tests.generated.protocols.recipes import write_tables
from tests.generated.small_protocols import list_horizontal_protocols
from tests.generated.stable import name_if_stable

CASES = list_cases()
HORIZONTAL = list_horizontal_protocols()


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("effects")
    write_tables(folder)
    return folder


def names_setting(message, setting):
    """Return whether a message has the setting's name, in which a space may stand for an underscore."""
    name = setting.rpartition(".")[2].replace("_", "[_ -]")
    return re.search(rf"\b{name}\b", message, re.IGNORECASE) is not None


def list_prerequisites(case):
    """Return the settings without which this one cannot act: the groups that it is in, and those that its change needs."""
    change = find_entry(CHANGES, case)
    needed = [] if change is None or callable(change.given) else list(change.given)
    return [*case[2].split(".")[:-1], *needed]


def find_effect(case, folder):
    """Return what the change of a setting causes: ``"changed"``, ``"rejected"``, ``"warned"``, or empty for nothing."""
    scenario, path, value, aspect = prepare(case, folder)
    if aspect == INVALID:
        with pytest.raises(ConfigError, match=path.rpartition(".")[2]):
            scenario.change({path: value})
        return "rejected"

    # The plan's defaults might otherwise fill in the very value to which the setting is changed.
    scenario = scenario.change({path: scenario.get(path)})

    before = scenario.run()
    after = scenario.change({path: value}).run()
    if before.rejection and after.rejection:
        message = after.rejection
        assert any(names_setting(message, name) for name in list_prerequisites(case)), f"both are rejected: {message}"
        return "rejected"

    rejection = before.rejection or after.rejection
    if rejection:
        assert names_setting(rejection, path), f"the rejection does not name the setting: {rejection}"
        return "rejected"

    if aspect != "course":
        assert not before.failure, f"the scenario fails: {before.failure}"
        assert not after.failure, f"the run fails with {value!r}: {after.failure}"

    if after.differs(before, aspect):
        return "changed"
    return "warned" if any(names_setting(warning, path) for warning in after.warnings) else ""


def name_stable_component(group, component):
    return None if group in PAIRED_LEARNERS else name_if_stable(group, component)


def locate_setting(group, component, setting):
    """Return the class that declares a setting, and its path. Components that inherit it share its code."""
    kind = registry.find("learners", group) if group in PAIRED_LEARNERS else registry.find(group, component)
    field = setting.partition(".")[0]
    declaring = [base for base in getattr(kind, "__mro__", ()) if field in vars(base).get("__annotations__", ())]
    return declaring[-1] if declaring else kind, setting


def find_patterns(group, component, setting):
    """Return the last patterns of CHANGES and EXCEPTIONS that apply. Each stands for a case that is special."""
    case = (group, component, setting)
    return tuple(
        next((pattern for pattern in reversed(table) if matches(pattern, case)), "") for table in (CHANGES, EXCEPTIONS)
    )


@pytest.mark.slow(
    except_for=[
        "mlp-scaffold-keep_optimizer",
        "protocols-fedper-missed_quorum",
        "protocols-fedrep-evaluation.compare.finetune_epochs",
    ]
)
@pytest.mark.essential(cover=[name_stable_component])
@pytest.mark.grid(cover=["group, component", locate_setting, find_patterns])
@pytest.mark.parametrize(("group", "component", "setting"), CASES)
def test_setting_has_an_effect(group, component, setting, folder):
    case = (group, component, setting)
    effect = find_effect(case, folder)
    if find_entry(EXCEPTIONS, case) is None:
        assert effect, "the setting changes nothing, and no message names it"
    else:
        assert not effect, "the setting has an effect; remove its entry from EXCEPTIONS"


COMPONENTS = sorted({case[:2] for case in CASES if case[0] in ("protocols", "learners", "stages")})


@pytest.mark.slow
@pytest.mark.parametrize(("group", "component"), COMPONENTS)
def test_name_of_the_plan_has_no_effect(group, component, folder):
    """If the runs of a scenario differed anyway, through noise for example, each of its settings would pass."""
    scenario = build_scenario(group, component, folder)
    first = scenario.run()
    second = scenario.change({"name": "control"}).run()
    assert [aspect for aspect in ASPECTS if second.differs(first, aspect)] == []


def test_every_pattern_matches_a_case():
    assert [pattern for pattern in (*CHANGES, *EXCEPTIONS) if not any(matches(pattern, case) for case in CASES)] == []
