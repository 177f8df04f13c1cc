"""Every entry of the table of former names works in both directions: for programs that use it, and for classes that define it."""

import dataclasses
import inspect
import pickle
import pydoc
import re
import typing
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.robust import Combined, Rule
from hansa.analytics import Answer
from hansa.config.spellings import get_former_class_name
from hansa.core import learner as learner_module
from hansa.core.pipeline import ClientStage
from hansa.core.renames import table
from hansa.core.renames.interfaces import RenamedInterface, with_standard_names
from hansa.core.terms import Terms
from hansa.core.update import Update

SOURCE = Path(hs.__file__).parent


def find_declarations():
    """Yield the module and the name of each class that names an entry of the table, and that entry's name."""
    decorated = r"^@keep_former_names\((?P<entry>\w+)\)\n(?:@.*\n)*class (?P<name>\w+)"
    struct = r"^class (?P<name>\w+)\([^)]*former_names=(?P<entry>\w+)"
    for path in sorted(SOURCE.rglob("*.py")):
        text = path.read_text(encoding="utf-8")
        if "former_names" not in text:
            continue
        module = ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts)
        for pattern in (decorated, struct):
            for match in re.finditer(pattern, text, re.MULTILINE):
                yield module, match["name"], match["entry"]


DECLARATIONS = list(find_declarations())
LEARNERS = [f"{module}:{name}" for module, name, entry in DECLARATIONS if entry == "LEARNER"]
OTHERS = [(f"{module}:{name}", getattr(table, entry)) for module, name, entry in DECLARATIONS if entry != "LEARNER"]
FIELDS = [(place, *pair) for place, names in OTHERS for pair in names.fields.items()]
MEMBERS = [(place, *pair) for place, names in OTHERS for pair in names.members.items()]
PARAMETERS = [(place, method) for place, names in OTHERS for method in names.parameters]
INTERFACES = [value for value in vars(learner_module).values() if isinstance(value, RenamedInterface)]


def load(place):
    module, name = place.split(":")
    return getattr(import_module(module), name)


def list_family(base):
    """Return a class and all of Hansa's subclasses of it that have been imported."""
    family = [base]
    for subclass in base.__subclasses__():
        if subclass.__module__.startswith("hansa."):
            family += list_family(subclass)
    return family


def subclass(bases, **namespace):
    return type(bases[0])("Own", bases, {"__module__": __name__, **namespace})


def instantiate(kind):
    """Return an instance without running its constructor, even if the class is abstract."""
    if issubclass(kind, msgspec.Struct):
        return kind(**get_required(kind))
    kind.__abstractmethods__ = frozenset()
    return object.__new__(kind)


def get_required(kind, without=""):
    parameters = inspect.signature(kind).parameters.values()
    return {one.name: object() for one in parameters if one.default is one.empty and one.name != without}


def replace(record, **changes):
    if isinstance(record, msgspec.Struct):
        return msgspec.structs.replace(record, **changes)
    return dataclasses.replace(record, **changes)


def test_every_entry_of_the_table_is_used():
    entries = {name for name, value in vars(table).items() if isinstance(value, table.FormerNames)}
    assert {entry for _, _, entry in DECLARATIONS} == entries


# Fields


@pytest.mark.slow(except_for=["False-hansa.core.terms:Terms-timeout-wait"])
@pytest.mark.parametrize(("place", "standard", "former"), FIELDS)
@pytest.mark.parametrize("is_subclass", [False, True])
def test_a_field_is_given_read_and_replaced_under_either_name(place, standard, former, is_subclass):
    kind = load(place)
    required = get_required(kind, without=former)
    if is_subclass:
        kind = subclass((kind,), __annotations__={"extra": int}, extra=0, __post_init__=lambda self: None)
        if dataclasses.is_dataclass(kind):
            kind = dataclasses.dataclass(frozen=True)(kind)

    for given in (standard, former):
        record = kind(**required, **{given: "first"})
        assert getattr(record, standard) == getattr(record, former) == "first"

        for changed in (standard, former):
            copy = replace(record, **{changed: "second"})
            assert getattr(copy, standard) == getattr(copy, former) == "second"
            assert replace(copy, **{given: "first"}) == record


@pytest.mark.parametrize(("place", "standard", "former"), FIELDS)
def test_programs_see_a_fields_former_name_and_people_its_standard_one(place, standard, former):
    kind = load(place)
    record = kind(**get_required(kind, without=former), **{standard: "value"})

    asdict = msgspec.structs.asdict if isinstance(record, msgspec.Struct) else dataclasses.asdict
    assert asdict(record)[former] == "value"
    assert former in inspect.signature(kind).parameters

    assert f"{standard}='value'" in repr(record)
    assert not re.search(rf"\b{former}=", repr(record))
    assert re.search(rf"\b{standard}:", str(inspect.signature(kind)))
    assert not re.search(rf"\b{former}:", str(inspect.signature(kind)))


@pytest.mark.parametrize(("place", "standard", "former"), FIELDS)
def test_a_subclass_overrides_a_default_under_the_former_name(place, standard, former):
    base = load(place)
    namespace = {"__module__": __name__, "__annotations__": {former: str}, former: "own"}
    if issubclass(base, msgspec.Struct):
        kind = type(base)("Own", (base,), namespace, kw_only=True)
    else:
        kind = dataclasses.dataclass(frozen=True, kw_only=True)(type("Own", (base,), namespace))

    record = kind(**get_required(base, without=former))
    assert getattr(record, standard) == "own"
    assert getattr(replace(record, **{standard: "changed"}), former) == "changed"


def test_a_pickle_with_former_fields_loads():
    from hansa.auditing import AttackOutcome

    outcome = AttackOutcome("backdoor", "accuracy", {})
    vars(outcome).clear()
    vars(outcome).update(attack="backdoor", metric="accuracy", scores={}, opened={"mean": 0.9}, untaught=0.1)

    loaded = pickle.loads(pickle.dumps(outcome))
    assert loaded == AttackOutcome("backdoor", "accuracy", {}, {"mean": 0.9}, 0.1)


def test_terms_travel_under_their_former_names():
    terms = Terms(rounds=3, timeout=5.0, sampling="uniform", min_parties=2)
    sent = msgspec.to_builtins(terms)

    assert {"wait": 5.0, "drawing": "uniform", "needs": 2}.items() <= sent.items()
    assert not sent.keys() & table.TERMS.fields.keys()
    assert msgspec.convert(sent, Terms) == terms


def test_a_required_field_stays_required():
    with pytest.raises(TypeError, match="timeout"):
        Terms(3)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"rounds": 3}, Terms)


# Methods, properties and class variables


@pytest.mark.parametrize(("place", "standard", "former"), MEMBERS)
def test_every_built_in_class_has_a_member_under_both_names(place, standard, former):
    owners = [kind for kind in list_family(load(place)) if hasattr(kind, standard)]
    assert owners
    for kind in owners:
        assert getattr(kind, former) is getattr(kind, standard), kind


@pytest.mark.parametrize("place", LEARNERS)
def test_a_built_in_learner_has_each_method_under_both_names(place):
    pytest.importorskip(place.split(":")[0], exc_type=ImportError)
    for kind in list_family(load(place)):
        for standard, former in table.LEARNER.members.items():
            assert getattr(kind, former, None) is getattr(kind, standard, None), (kind, standard)


def test_every_registered_learner_keeps_the_former_names():
    from hansa.config import registry

    for name in registry.BUILT_IN["learners"]:
        try:
            kind = registry.find("learners", name)
        except hs.errors.ConfigError:  # its library is not installed
            continue
        for standard, former in table.LEARNER.members.items():
            assert hasattr(kind, standard) == hasattr(kind, former), (name, standard)


LEARNER_MEMBERS = [("hansa.learners:MLP", *pair) for pair in table.LEARNER.members.items()]


@pytest.mark.parametrize(("place", "standard", "former"), MEMBERS + LEARNER_MEMBERS)
def test_overrides_under_alternating_names_reach_each_other_through_super(place, standard, former):
    first = subclass((load(place),), **{standard: lambda self: ["first"]})
    second = subclass((first,), **{former: lambda self: [*getattr(super(second, self), former)(), "second"]})
    third = subclass((second,), **{standard: lambda self: [*getattr(super(third, self), standard)(), "third"]})

    for name in (standard, former):
        assert getattr(instantiate(second), name)() == ["first", "second"]
        assert getattr(instantiate(third), name)() == ["first", "second", "third"]


@pytest.mark.parametrize(("place", "standard", "former"), MEMBERS + LEARNER_MEMBERS)
def test_a_mixin_overrides_under_the_former_name(place, standard, former):
    mixin = type("Mixin", (), {"__slots__": (), former: property(lambda self: "mixin")})
    base = load(place)
    kind = type(base)("Own", (mixin, base), {"__module__": __name__})
    assert getattr(instantiate(kind), standard) == "mixin"


@pytest.mark.parametrize("slots", [False, True])
def test_a_stage_declares_a_former_name_as_a_class_variable_or_a_field(slots):
    @dataclasses.dataclass(frozen=True, slots=slots)
    class Own(ClientStage[Update, Update]):
        remembers: bool = False
        needs = "it goes first"

        def on_client(self, value, turn, memory):
            return value, memory

    assert Own.ordering_hint == Own().ordering_hint == "it goes first"
    assert not Own().is_stateful
    assert (Own(remembers=True) | hs.mean()).is_stateful


def test_a_stage_sets_a_former_name_on_its_instance():
    class Own(ClientStage):
        def __init__(self):
            self.needs = "it goes first"

        def on_client(self, value, turn, memory):
            return value, memory

    assert Own().ordering_hint == Own().needs == "it goes first"


# Parameters


@pytest.mark.parametrize(("place", "method"), PARAMETERS)
def test_every_built_in_method_lists_former_parameters_and_prints_standard_ones(place, method):
    base = load(place)
    owners = [kind for kind in list_family(base) if method in vars(kind)]
    assert owners

    for kind in owners:
        signature = inspect.signature(getattr(kind, method))
        for standard, former in base.__former_names__.parameters[method].items():
            assert former in signature.parameters, kind
            assert re.search(rf"\b{standard}\b", str(signature)), kind
            assert not re.search(rf"\b{former}\b", str(signature)), kind


@pytest.mark.parametrize("keywords", [("turn", "memory"), ("context", "state")])
@pytest.mark.parametrize("stage", [hs.clip(1.0), hs.screen()])
def test_a_stage_takes_either_keywords(stage, keywords):
    from hansa.core.params import Params
    from hansa.core.pipeline import StageContext
    from hansa.core.protocol import RoundContext
    from hansa.core.tensor import Tensor

    context = StageContext(RoundContext(1, b"", Params.of({"w": np.zeros(2)}), 1.0), None)
    update = Update(Tensor(np.array([3.0, 4.0])), 1.0, {})

    by_keyword, _ = stage.on_client(update, **dict(zip(keywords, (context, {}), strict=True)))
    by_position, _ = stage.on_client(update, context, {})
    assert repr(by_keyword) == repr(by_position)


def test_a_method_rejects_an_argument_under_both_names():
    assert hs.krum(1).least(faulty=1) == hs.krum(1).count_min_updates(n_byzantine=1) == 5
    with pytest.raises(TypeError, match="both 'n_byzantine' and its former name 'faulty'"):
        hs.krum(1).least(faulty=1, n_byzantine=1)


# Learners without a base class


def make_duck(interface, spell):
    """Return a class with each member of an interface, and each renamed method under the name that ``spell`` gives it."""
    names = [name for name in dir(interface) if not name.startswith("_")]
    return type("Duck", (), {spell(name): lambda self, name=name: name for name in names})


@pytest.mark.parametrize("interface", INTERFACES)
@pytest.mark.parametrize("spell", [str, lambda name: table.LEARNER.members.get(name, name)], ids=["standard", "former"])
def test_a_learner_implements_an_interface_under_either_name(interface, spell):
    duck = make_duck(interface, spell)
    renamed = [name for name in table.LEARNER.members if hasattr(interface, name)]
    assert renamed
    assert isinstance(duck(), interface)

    for standard in renamed:
        assert getattr(with_standard_names(duck()), standard)() == standard
        assert getattr(interface, table.LEARNER.members[standard]) is getattr(interface, standard)
        assert f"{standard}(self" in pydoc.render_doc(interface, renderer=pydoc.plaintext)

        incomplete = make_duck(interface, spell)
        delattr(incomplete, spell(standard))
        assert not isinstance(incomplete(), interface)


def test_every_renamed_method_of_learners_belongs_to_an_interface():
    for standard in table.LEARNER.members:
        assert any(hasattr(interface, standard) for interface in INTERFACES), standard


def test_a_users_interface_extends_one_with_a_renamed_method():
    @typing.runtime_checkable
    class Both(learner_module.SupportsNativeModel, typing.Protocol):
        def predict(self): ...

    assert isinstance(SimpleNamespace(restored=print, predict=print), Both)
    assert not isinstance(SimpleNamespace(predict=print), Both)
    assert issubclass(hs.learners.Sklearn, Both)
    assert not issubclass(hs.learners.Softmax, Both)


@pytest.mark.parametrize(("standard", "former"), table.LEARNER.members.items())
def test_a_wrapper_overrides_the_learner_to_which_it_delegates(standard, former):
    inner = SimpleNamespace(**{standard: lambda: "inner", former: lambda: "inner"})
    for name in (standard, former):
        wrapper = type(
            "Wrapper", (), {name: lambda self: "own", "__getattr__": lambda self, name: getattr(inner, name)}
        )
        assert getattr(with_standard_names(wrapper()), standard)() == "own"


def test_a_setting_with_a_methods_standard_name_does_not_hide_the_method():
    @dataclasses.dataclass(frozen=True)
    class Own(hs.learners.Softmax):
        output_type: str = "a setting"

    assert with_standard_names(Own()).output_type.__func__ is hs.learners.Softmax.output_type


@pytest.mark.slow
def test_hansa_calls_a_learners_renamed_methods_through_the_standard_view():
    """A direct call would fail on a learner that defines only the former name."""
    call = re.compile(rf"(?<![`\w.])(?:self\.|plan\.)?learner\.({'|'.join(table.LEARNER.members)})\b")
    only_built_in_learners = {"attacks/reconstruction/gradient_matching.py"}

    direct = []
    for path in SOURCE.rglob("*.py"):
        lines = [
            line for line in path.read_text(encoding="utf-8").splitlines() if "learner." in line and ">>>" not in line
        ]
        if any(map(call.search, lines)):
            direct.append(path.relative_to(SOURCE).as_posix())
    assert set(direct) <= only_built_in_learners


def test_a_run_calls_a_learner_and_a_rule_that_have_only_former_names(tmp_path):
    calls = set()
    softmax = hs.learners.Softmax()

    @dataclasses.dataclass(frozen=True)
    class Former:
        init = staticmethod(softmax.init)
        fit = staticmethod(softmax.fit)
        evaluate = staticmethod(softmax.evaluate)
        fit_many = staticmethod(softmax.fit_many)
        evaluate_many = staticmethod(softmax.evaluate_many)

        def chunk(self, params):
            calls.add("chunk")
            return 2

        def remark(self, params, example):
            calls.add("remark")
            return ""

        def restored(self, params):
            return "native"

    @dataclasses.dataclass(frozen=True)
    class First(Rule):
        def faulty(self, contributions):
            return 1

        def least(self, faulty):
            calls.add("least")
            return super().least(faulty=faulty) + faulty

        def combine(self, vectors, given):
            calls.add(f"combine with {given.faulty}")
            return Combined(vectors.chosen([0]).weighted_sum(np.ones(1)))

    x = np.random.default_rng(0).normal(size=(40, 3))
    data = hs.data.arrays(x, np.arange(40) % 2).partition(hs.data.IID(), parties=4)
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=4), Former(), First()), data, progress=False).raise_if_failed()

    assert calls == {"chunk", "remark", "least", "combine with 1"}
    assert run.model() == "native"


# Columns of answers


@pytest.mark.parametrize(
    ("stored", "printed"),
    [
        ("count mean deviation", "count mean std"),
        ("coefficient standard_error p_value low high", "coefficient standard_error p_value ci_lower ci_upper"),
        ("a:at_risk a:survival a:low a:high", "a:at_risk a:survival a:ci_lower a:ci_upper"),
        ("low medium high", "low medium high"),
    ],
)
def test_an_answer_stores_former_columns_and_prints_standard_ones(stored, printed):
    answer = Answer.of(["row"], {name: [index] for index, name in enumerate(stored.split())})

    assert str(answer).splitlines()[0].split() == printed.split()
    assert answer.names == list(answer.columns) == list(answer.table())[1:] == stored.split()
    assert [answer[name] for name in printed.split()] == [answer[name] for name in stored.split()]


# Names of classes


@pytest.mark.parametrize(
    ("place", "former"),
    [
        ("hansa.analytics:DataQuality", "Quality"),
        ("hansa.analytics:GroupComparison", "Comparison"),
        ("hansa.analytics:HeavyHitters", "FrequentValues"),
        ("hansa.decentralized:DecentralizedSGD", "DPSGD"),
        ("hansa.horizontal:FederatedGBDT", "Boosting"),
    ],
)
def test_a_class_keeps_its_former_name_where_programs_read_it(place, former):
    """The name of a query's class enters the plan of `Federation.ask`, and that of a protocol's `hansa explain --json`."""
    assert get_former_class_name(load(place)) == former
    assert get_former_class_name(subclass((load(place),))) == "Own"
