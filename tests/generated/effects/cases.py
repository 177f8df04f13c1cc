"""Lists each setting of each registered component, and builds the scenario in which it is changed.

A case is a tuple ``(group, component, setting)``. The group is that of the registry, or for a learner's setting under a
protocol, ``torch`` or ``mlp`` with the protocol as the component. The settings come from the fields of the dataclasses, so
a new one joins by itself.
"""

import dataclasses
import functools
import re
import typing
from fnmatch import translate

import hansa as hs
from hansa.config import registry
from hansa.config.settings import settings
from hansa.core.pipeline import stages
from hansa.privacy.opacus_config import TrainsWithOpacus
from tests.generated.effects.changes import CHANGES, OPACUS, PARTS, Change
from tests.generated.effects.scenario import Scenario
from tests.generated.pairwise_components import build, build_pipeline
from tests.generated.protocols import recipes
from tests.generated.small_learners import TREES, build_learner, get_task, list_programs, make_data
from tests.generated.small_protocols import (
    LORA,
    PARTIES,
    build_cheapest_learner,
    build_protocol,
    build_torch_learner,
    list_horizontal_protocols,
)

PAIRED_LEARNERS = ("torch", "mlp")
STAGE_PARTIES = 7
OWNERS = {"protocols": "protocol", "learners": "learner", "stages": "stage", "torch": "learner", "mlp": "learner"}
"""The field of a scenario that holds the component of each group."""


def list_settings(kind):
    """Return the paths of a class's settings. A setting in :data:`PARTS` is replaced by those of its parts."""
    paths = []
    for setting in settings(kind):
        parts = _list_parts(kind, setting.name, setting.default)
        if not parts or setting.default is None:
            paths.append(setting.name)
        paths += [f"{setting.name}.{path}" for part in parts for path in list_settings(type(part))]

    return list(dict.fromkeys(paths))


def _list_parts(kind, name, default=None):
    if name == "dp_sgd" and isinstance(kind, type) and issubclass(kind, TrainsWithOpacus):
        return [OPACUS]
    return [part for part in PARTS.get(name, ()) if default is None or dataclasses.is_dataclass(default)]


def list_cases():
    cases = []
    for group in ("protocols", "learners", "stages"):
        for name in registry.BUILT_IN[group]:
            cases += [(group, name, setting) for setting in list_settings(registry.find(group, name))]

    for learner in PAIRED_LEARNERS:
        unsuitable = ("boosting",) if learner == "torch" else ("boosting", "fedbn", *LORA)
        protocols = [name for name in list_horizontal_protocols() if name not in (*unsuitable, "fedavg")]
        learner_settings = list_settings(registry.find("learners", learner))
        cases += [(learner, protocol, setting) for protocol in protocols for setting in learner_settings]

    # The script of these scenarios has no PyTorch; tests/learners/script/test_dp_sgd.py has one that does.
    cases = [case for case in cases if not matches("learners:script:dp_sgd*", case)]
    # These need a bundle, and a script that omits a tensor; tests/learners/script/test_launching.py has both.
    cases = [case for case in cases if not matches("learners:script:args|read_only", case)]

    # These need a whole Flower app, so tests/driver/flower changes them. Most are those of the protocol `driver`.
    cases = [case for case in cases if not matches("protocols:flower:*", case)]

    # Trees reject most of these. tests/learners/test_alone.py has their effects and their errors.
    return [case for case in cases if not matches("protocols:boosting:evaluation.compare.*", case)]


def find_entry(table, case):
    """Return the value of the last pattern ``"group:component:setting"`` that matches, or None.

    Each part is a glob pattern, or several that ``|`` separates.
    """
    return next((table[pattern] for pattern in reversed(table) if matches(pattern, case)), None)


def matches(pattern, case):
    group, component, setting = _compile_pattern(pattern)
    return bool(group.match(case[0]) and component.match(case[1]) and setting.match(case[2]))


@functools.cache
def _compile_pattern(pattern):
    return [re.compile("|".join(map(translate, choices.split("|")))) for choices in pattern.split(":")]


@functools.cache
def build_scenario(group, name, folder):
    """Return the scenario of a component; ``folder`` has the tables of :mod:`tests.generated.protocols.recipes`."""
    if group == "stages":
        return _build_stage_scenario(name)

    if group == "learners":
        protocol = build_protocol("boosting", bagging=name != "boosted_trees") if name in TREES else None
        learner = build_torch_learner("fedavg") if name == "torch" else build_learner(name)
        parties = 2 if get_task(name) == "options" else PARTIES
        return Scenario(
            protocol or build_protocol("fedavg", parties),
            make_data(parties, get_task(name)),
            learner,
            options={"programs": list_programs()},
        )

    if name == "evaluate":
        return Scenario(registry.find("protocols", name)(), make_data(PARTIES), build_learner("mlp"))

    if name not in list_horizontal_protocols():
        return _load_recipe(name, folder)

    learner = build_torch_learner(name) if group == "torch" else build_cheapest_learner(name)
    return Scenario(build_protocol(name), make_data(PARTIES, "binary" if name == "boosting" else "classes"), learner)


def _build_stage_scenario(name):
    parties = STAGE_PARTIES
    if name == "helper_sum":
        protocol = build_protocol("fleet", parties)
        return Scenario(
            protocol, make_data(parties), build_learner("mlp"), before=(hs.clip(2.0),), stage=hs.helper_sum()
        )

    if name == "secure_groups":
        parties = 15
        pipeline = [
            hs.clip(2.0),
            build("stages", name, rule=build("stages", "trimmed_mean"), groups=3, min_group_size=3),
        ]
    elif name == "fltrust":
        pipeline = [build("stages", name, trusted="north")]
    else:
        pipeline = stages(build_pipeline(name))

    index = [type(stage) for stage in pipeline].index(registry.find("stages", name))
    changes = {"sampling": build("samplings", "round_robin")} if name == "dp_ftrl" else {}
    return Scenario(
        build_protocol("fedavg", parties, rounds=1 if name.endswith("_sum") else 3, **changes),
        make_data(parties),
        build_learner("mlp"),
        before=tuple(pipeline[:index]),
        stage=pipeline[index],
        after=tuple(pipeline[index + 1 :]),
    )


def _load_recipe(name, folder):
    kind = registry.find("protocols", name)
    recipe_name = next((other for other in recipes.SPECIAL if registry.find("protocols", other) is kind), name)
    model = recipes.get_recipe(recipe_name).model
    plan, data = recipes.load_plan(folder, recipe_name, model)

    options = {}
    if model:
        options["inputs"] = recipes.simulate_inputs(folder, recipe_name)
    if name in ("prediction_service", "online_prediction"):
        options["asked"] = {"guest": recipes.REQUESTS}
    return Scenario(plan.protocol, data, options=options)


def prepare(case, folder):
    """Return the scenario before the change, the setting's path in it, its new value, and the aspect that must change."""
    group, name, setting = case
    change = find_entry(CHANGES, case) or Change()
    path = f"{OWNERS[group]}.{setting}"

    scenario = _insert_parts(build_scenario(group, name, folder), path)
    if matches("learners:torch_loop:dp_sgd*", case):
        scenario = scenario.change({"learner.train": _train_privately})

    given = change.given(scenario, folder) if callable(change.given) else change.given
    owner_path = path.rpartition(".")[0]
    scenario = scenario.change(
        {owner_path + key if key.startswith(".") else key: value for key, value in given.items()}
    )

    if change.derive is not None:
        value = change.derive(scenario.get(path))
    elif change.value is not None:
        value = change.value
    else:
        value = _propose_value(scenario, path)
    return scenario, path, value, change.aspect


def _train_privately(model, batches, context):
    import torch

    optimizer, batches = context.make_private(model, torch.optim.SGD(model.parameters(), 0.1), batches)
    for x, y in batches:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def _insert_parts(scenario, path):
    """Return the scenario with a part that has the setting, where it has none or one of another class."""
    names = path.split(".")
    for depth in range(2, len(names)):
        prefix = ".".join(names[:depth])
        if not hasattr(scenario.get(prefix), names[depth]):
            owner = scenario.get(prefix.rpartition(".")[0])
            part = next(part for part in _list_parts(type(owner), names[depth - 1]) if hasattr(part, names[depth]))
            scenario = scenario.change({prefix: part})
    return scenario


def _propose_value(scenario, path):
    """Return another value for a setting that is a flag, a number or a choice."""
    owner_path, _, name = path.rpartition(".")
    kind = type(scenario.get(owner_path))
    value = scenario.get(path)

    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return value + 1
    if isinstance(value, float):
        return value / 2 or 0.1

    hints = typing.get_type_hints(kind)
    hint = hints[name]
    types = (hint, *typing.get_args(hint))
    for literal in types:
        if typing.get_origin(literal) is typing.Literal:
            return next(choice for choice in typing.get_args(literal) if choice != value)

    if value is None and int in types:
        return 2
    if value is None and float in types:
        return 0.5
    raise LookupError(f"{path} = {value!r} suggests no other value; add one to CHANGES")
