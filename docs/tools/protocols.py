"""Generates one page per protocol during the docs build, from the protocol's code and a simulated run.

Roles, messages, disclosures and the threat model are the same as in ``hansa explain``. The sequence diagram comes from
the message log of two rounds with four parties; a vertical protocol has a guest and two hosts. The docs are built
without Flower, so the page of ``flower`` has no run.
``python -m docs.tools.protocols`` writes the diagrams' text to ``tests/docs/golden``, where a test compares them, so that a
new message or disclosure shows up in review.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import MISSING, Field, dataclass, fields
from functools import cache
from html import escape
from pathlib import Path
from typing import Any, Final

import numpy as np
from markdown.extensions.toc import slugify

import hansa as hs
from docs.tools.docstrings import convert_inline_markup
from docs.tools.maturity import describe_maturity
from docs.tools.reference import find_definition, list_entries
from hansa.cli.plan_summary import Explanation, explanation
from hansa.config import registry, schema
from hansa.config.stability import find_evidence
from hansa.core import pipeline
from hansa.core.protocol import OBSERVER, Role
from hansa.privacy.statement import Disclosure
from hansa.privacy.threat_models import THREAT_MODEL, threat_model
from hansa.simulation.engine.message_log import Entry
from hansa.vertical import PredictionRequest

ROOT: Final = Path(__file__).resolve().parents[2]
GOLDEN: Final = ROOT / "tests" / "docs" / "golden"
PARTIES: Final = 4
TESTED: Final = ("horizontal", "fleet/protocols", "decentralized", "vertical", "distillation", "analytics", "driver")
"""The folders of ``tests`` whose test names a page lists."""
_MAX_PROTOCOLS: Final = 3
"""A test that uses more protocols than this checks a general invariant, and is not listed."""


def train_and_evaluate(fed: hs.driver.Driver) -> hs.Params:
    """Drive the run in the diagram of ``driver``: FedAvg, and an evaluation of the final model."""
    model = fed.initial_model()
    for _ in range(fed.rounds):
        model = fed.train(model).model

    fed.evaluate(model)
    return model


SETTINGS: Final[Mapping[str, Any]] = {
    "mu": 0.1,
    "server_learning_rate": 0.1,
    "edges": {"north": ("client-0", "client-1"), "south": ("client-2", "client-3")},
    "codec": hs.quantize(8),
    "gamma": 1.0,
    "population": "phones",
    "query": hs.analytics.Statistics(("x",)),
}
"""The values of required settings in the diagrams' runs."""
SMALL: Final[Mapping[str, Any]] = {
    "rounds": 2,
    "cohort": PARTIES,
    "concurrency": PARTIES,
    "buffer_size": 2,
    "min_separation": 1,
    "epochs": 2,
    "security_level": "toy",
    "reveal_histograms": True,
    "alternating_tensors": ("weight", "bias"),
    "synthetic_examples": 5,
    "scale": 1.0,
    "means": {"x": (-1.0, 1.0)},
    "trees": hs.learners.GradientBoosting(rounds=2, max_depth=2, min_samples_leaf=5),
}
"""Overrides of defaults that keep a diagram small and its run fast."""

ONE_HOST: Final = ("transfer_learning",)
"""The vertical protocols that support only one host."""
PREDICTING: Final = ("joint_prediction", "online_prediction", "prediction_service")
"""The protocols that take the trees of an earlier run as input."""


def adapted() -> Any:
    """Return a linear classifier of two features with an adapter."""
    from torch import nn

    class Adapted(nn.Module):
        def __init__(self) -> None:
            nn.Module.__init__(self)
            self.base_layer, self.lora_A, self.lora_B = nn.Linear(2, 2), nn.Linear(2, 1, False), nn.Linear(1, 2, False)
            nn.init.zeros_(self.lora_B.weight)

        def forward(self, x: Any) -> Any:
            return self.base_layer(x) + self.lora_B(self.lora_A(x))

    return Adapted()


ADAPTED: Final = hs.learners.Torch(model=adapted, optimizer=hs.SGD(0.1), batch_size=4)
LAYERED: Final = hs.learners.MLP((3,), optimizer=hs.SGD(0.1), batch_size=4)
SOFTMAX: Final = hs.learners.Softmax(optimizer=hs.SGD(0.1), batch_size=4)
LEARNERS: Final[Mapping[str, Any]] = {
    "fedper": LAYERED,
    "fedrep": LAYERED,
    "moon": LAYERED,
    "fedbabu": LAYERED,
    "lg_fedavg": LAYERED,
    "boosting": hs.learners.BoostedTrees(max_depth=2, max_bins=4, min_samples_leaf=5),
    "fedbn": hs.learners.Torch(model="torch.nn:LazyBatchNorm1d", optimizer=hs.SGD(0.1), batch_size=4),
    "fedex_lora": ADAPTED,
    "flora": ADAPTED,
    "hetlora": ADAPTED,
}
"""The learners of protocols that need layers or trees; the others train a softmax regression."""


@dataclass(frozen=True)
class Shown:
    """A protocol's plan, explanation and example run, if it has one."""

    name: str
    plan: hs.Plan
    run: hs.Run | None
    explanation: Explanation
    roles: Mapping[str, Role]


def names() -> list[str]:
    """Return the protocols that come with Hansa."""
    return list(registry.BUILT_IN["protocols"])


def show(name: str) -> Shown:
    """Run the protocol ``name`` for two rounds over four parties.

    Raises:
        ValueError: it has a setting without a default that :data:`SETTINGS` does not know.
    """
    if name == "driver":
        return _run(name, hs.Plan(hs.Driven(main=train_and_evaluate, rounds=2, cohort=PARTIES), SOFTMAX, name=name))
    if name == "flower":
        return _show_flower()

    kind = registry.find("protocols", name)
    required = [
        field.name for field in fields(kind) if field.init and not _has_default(field) and field.name not in SMALL
    ]
    unknown = [setting for setting in required if setting not in SETTINGS]
    if unknown:
        raise ValueError(f"docs/tools/protocols.py: add a value for {name}'s required setting {unknown[0]} to SETTINGS")
    rows = np.linspace(-1.0, 1.0, 40)
    small = {field.name: SMALL[field.name] for field in fields(kind) if field.name in SMALL}
    if name == "hierarchical":  # its edges already say who takes part
        del small["cohort"]
    if name == "mpc_regression":  # with a dealer it has no keys
        del small["security_level"]
    protocol = kind(**{setting: SETTINGS[setting] for setting in required}, **small)
    if is_vertical(name):
        ids, classes = np.arange(40), (rows > 0).astype(np.int64)
        hosts = {
            f"host-{power}": hs.data.arrays(rows[:, None] ** power, None, ids=ids)
            for power in (2, 3)[: 1 if name in ONE_HOST else 2]
        }
        data: dict[str, hs.data.Dataset | hs.data.FederatedData] = {
            "guest": hs.data.arrays(rows[:, None], classes, ids=ids),
            "host": hs.data.Columns(hosts),
        }
        earlier = show("secureboost").run if name in PREDICTING else None
        model = {} if earlier is None else {"model": earlier}
        plan = hs.Plan(protocol, name=name, inputs={key: f"run:{run.plan.name}" for key, run in model.items()})
        requests = {"guest": [PredictionRequest(1, [["7"]])]} if name == "prediction_service" else None
        run = hs.simulate(plan, data, inputs=model, asked=requests)
    else:
        learner = LEARNERS.get(name, SOFTMAX)
        plan = hs.Plan(protocol, learner, name=name) if "learner" in protocol.uses else hs.Plan(protocol, name=name)
        return _run(name, plan)
    return Shown(name, plan, run, explanation(plan), plan.protocol.roles(plan.learner, plan.aggregation))


def _show_flower() -> Shown:
    """Return the plan of a Flower app. Explaining it imports neither the app nor Flower."""
    protocol = hs.driver.FlowerServer(app="project.server_app:app")
    plan = hs.Plan(protocol, hs.learners.Flower(app="project.client_app:app"), name="flower")
    return Shown("flower", plan, None, explanation(plan), protocol.roles(plan.learner, plan.aggregation))


def _run(name: str, plan: hs.Plan) -> Shown:
    rows = np.linspace(-1.0, 1.0, 40)
    table = hs.data.arrays(np.stack([rows, rows**2], axis=1), (rows > 0).astype(np.int64), features=["x", "square"])

    # The diagram shows the messages of a deployment, which an emulated secure sum would omit.
    run = hs.simulate(plan, table.partition(hs.data.IID(), parties=PARTIES), emulate_secure_sums=False)
    return Shown(name, plan, run, explanation(plan), plan.protocol.roles(plan.learner, plan.aggregation))


SUMS: Final = ("secure_sum", "two_server_sum", "encrypted_sum", "verifiable_sum")
"""The secure aggregation stages."""


def show_sum(name: str, **settings: Any) -> Shown:
    """Run one round of FedAvg with the secure aggregation stage ``name``."""
    protocol = hs.FedAvg(rounds=1, cohort=PARTIES, evaluation=hs.Evaluation(parties=0))
    return _run(name, hs.Plan(protocol, SOFTMAX, hs.clip(1.0) | registry.find("stages", name)(**settings), name=name))


def is_vertical(name: str) -> bool:
    """Return whether a protocol is for vertical federated learning."""
    return registry.names("protocols")[name].startswith("hansa.vertical")


def diagram(shown: Shown) -> str:
    """Return a protocol's sequence diagram in Mermaid, with each message type's disclosure as a comment."""
    comments = [
        f"    %% {disclosure.message}, {_senders(shown, disclosure)} to {disclosure.receiver}: {disclosure.discloses}"
        for disclosure in shown.explanation.disclosures
    ]
    messages = "sequenceDiagram" if shown.run is None else shown.run.diagram(parties=PARTIES + 1, lines=1000)
    return "\n".join([messages, *comments]) + "\n"


_WIDTH: Final = 170
_STEP: Final = 26
_COLOURS: Final = ("#1f5f99", "#a8480f", "#2f7a38", "#8a2c8a", "#6b5a10", "#555555")


def picture(shown: Shown) -> str:
    """Return the sequence diagram as an inline SVG, which needs no script."""
    assert shown.run is not None
    entries = shown.run.log.entries
    parties = {f"client-{number}" for number in range(PARTIES)}
    names_in_log = sorted(
        {name for e in entries for name in (e.sender, e.to)} - {OBSERVER}, key=lambda n: (n in parties, n)
    )
    x = {name: _WIDTH // 2 + position * _WIDTH for position, name in enumerate(names_in_log)}
    kinds = list(dict.fromkeys(e.kind for e in entries if e.to != OBSERVER))
    colour = {kind: _COLOURS[position % len(_COLOURS)] for position, kind in enumerate(kinds)}
    height = 60 + _STEP * len(entries)
    width = _WIDTH * len(x)
    elements = [
        (
            f'<svg viewBox="0 0 {width} {height}" width="{width}" style="max-width:100%;height:auto" role="img" '
            f'font-family="sans-serif" font-size="12" xmlns="http://www.w3.org/2000/svg">'
        ),
        f"<title>{escape(shown.name)}: every message, in order</title>",
        "<defs>" + "".join(_head(position, colour[kind]) for position, kind in enumerate(kinds)) + "</defs>",
        f'<rect width="{width}" height="{height}" fill="#ffffff"/>',
    ]
    for name, at in x.items():
        elements.append(f'<line x1="{at}" y1="34" x2="{at}" y2="{height}" stroke="#cccccc"/>')
        elements.append(
            f'<text x="{at}" y="22" text-anchor="middle" font-weight="bold" fill="#222222">{escape(name)}</text>'
        )
    reported = iter(shown.run.history)
    for position, entry in enumerate(entries):
        y = 60 + _STEP * position
        if entry.to == OBSERVER:
            elements += _report(y, width, next(reported).round, x[entry.sender])
        else:
            elements += _arrow(y, x[entry.sender], x[entry.to], entry, colour[entry.kind], kinds.index(entry.kind))
    return "\n".join([*elements, "</svg>"])


def _head(position: int, colour: str) -> str:
    return (
        f'<marker id="head{position}" viewBox="0 0 8 8" refX="8" refY="4" markerWidth="8" markerHeight="8" orient="auto">'
        f'<path d="M0,0 L8,4 L0,8 z" fill="{colour}"/></marker>'
    )


def _arrow(y: int, start: int, end: int, entry: Entry, colour: str, position: int) -> list[str]:
    # Place the label next to the sender, with a white outline so that lifelines do not cut through it.
    right = end > start
    at, anchor = (start + 8, "start") if right else (start - 8, "end")
    text = f"{entry.kind} {entry.nbytes} B"
    return [
        f'<line x1="{start}" y1="{y}" x2="{end}" y2="{y}" stroke="{colour}" marker-end="url(#head{position})"/>',
        (
            f'<text x="{at}" y="{y - 5}" text-anchor="{anchor}" fill="{colour}" stroke="#ffffff" stroke-width="3" '
            f'paint-order="stroke">{escape(text)}</text>'
        ),
    ]


def _report(y: int, width: int, number: int, at: int) -> list[str]:
    text = "the model before training is reported" if number == 0 else f"round {number} is reported"
    return [
        f'<line x1="0" y1="{y}" x2="{width}" y2="{y}" stroke="#999999" stroke-dasharray="3 4"/>',
        (
            f'<text x="{max(at - 40, 4)}" y="{y - 5}" fill="#666666" stroke="#ffffff" stroke-width="3" '
            f'paint-order="stroke">{text}</text>'
        ),
    ]


_SECTION = re.compile(r"^(Args|Returns|Raises|Attributes):$", re.MULTILINE)


def page(shown: Shown) -> str:
    """Return the Markdown of one protocol's page."""
    kind = type(shown.plan.protocol)
    home = sys.modules[kind.__module__]
    prose = _SECTION.split(inspect.getdoc(kind) or "")[0]
    sections = [
        f"# {kind.__name__}",
        describe_maturity("protocols", shown.name),
        _markdown(_without_threat_model(inspect.getdoc(home) or "")),
        f"## What it does\n\n{_markdown(_without_doctest(prose))}",
        f'In a plan: `name = "{shown.name}"`. In Python: [`{kind.__name__}`][{_address(kind)}].',
        "## Settings\n\n" + _settings(kind),
        "## Roles\n\n" + _roles(shown.roles),
        "## Who learns what\n\n" + _disclosures(shown),
        "## Threat model\n\n" + _threat_models(shown),
        f"The guarantee of this page's plan, {_aggregated(shown)}: {_markdown(shown.explanation.guarantee)}.",
        *_proven(shown),
        *_describe_run(shown),
    ]
    return "\n\n".join(sections) + "\n"


def _describe_run(shown: Shown) -> list[str]:
    """Return the paragraphs on the example run, if there is one."""
    if shown.run is None:
        return []

    return [
        f"## {'A small run' if is_vertical(shown.name) else 'Two rounds of four parties'}\n\n" + _caption(shown),
        f'<div style="overflow-x:auto">\n{picture(shown)}\n</div>',
        (
            "The same diagram in Mermaid, as [`Run.diagram`][hansa.Run] returns it for any run:\n\n"
            f"```text\n{shown.run.diagram(parties=PARTIES + 1, lines=1000)}\n```"
        ),
    ]


@cache
def _tests() -> list[tuple[str, str, frozenset[str]]]:
    """Return each test's name, its file and the identifiers that it uses."""
    return [
        (name[1], path.relative_to(ROOT).as_posix(), frozenset(re.findall(r"\w+", block)))
        for folder in TESTED
        for path in sorted((ROOT / "tests" / folder).rglob("test_*.py"))
        for block in path.read_text(encoding="utf-8").split("\n\n\n")  # the blank lines between two functions
        if (name := re.search(r"^def (test_\w+)", block, re.MULTILINE))
    ]


def laws(protocol: str, protocols: Collection[str]) -> Mapping[str, str]:
    """Return the readable names of the tests that use a protocol's class, each with its file.

    A test that uses FedAvg next to another protocol counts only for the other; FedAvg is the baseline there.

    >>> laws("Ditto", ["Ditto", "FedAvg"])["Ditto minimizes its personalized objective"]
    'tests/horizontal/test_personalization.py'
    """
    properties = {}
    for name, file, used in _tests():
        subjects = used.intersection(protocols)
        subjects = subjects - {"FedAvg"} or subjects
        if protocol in subjects and len(subjects) <= _MAX_PROTOCOLS:
            properties[name.removeprefix("test_").replace("_", " ").capitalize()] = file
    return properties


def measured(protocol: str) -> list[str]:
    """Return the headings of the sections of ``bench/accuracy.md`` that mention a protocol.

    >>> "Personalization" in measured("Ditto")
    True
    """
    parts = re.split(
        r"^## (.+)$",
        (ROOT / "bench" / "accuracy.md").read_text(encoding="utf-8"),
        flags=re.MULTILINE,
    )
    word = re.compile(rf"\b{re.escape(protocol)}\b", re.IGNORECASE)
    return [title for title, text in zip(parts[1::2], parts[2::2], strict=True) if word.search(text)]


def _proven(shown: Shown) -> list[str]:
    """Return the sections on tested properties and benchmarks, if there are any."""
    kinds = {name: registry.find("protocols", name).__name__ for name in names()}
    properties, results = laws(kinds[shown.name], kinds.values()), measured(kinds[shown.name])
    sections = []
    if properties:
        sections.append(
            "## Tested properties\n\n" + "\n".join(f"- {law} (`{file}`)." for law, file in properties.items())
        )
    if results:
        links = ", ".join(f"[{title}](../../../bench/accuracy.md#{slugify(title, '-')})" for title in results)
        sections.append(f"## Benchmarks\n\n{links}.")
    return sections


def _threat_models(shown: Shown) -> str:
    paragraphs = [_markdown(text) for text in threat_model(type(shown.plan.protocol).__module__)]
    stages = pipeline.stages(shown.plan.aggregation) if shown.explanation.protections else []
    if shown.plan.protocol.terms().has_devices:  # the aggregation's threat model covers clipping and noise
        stages = [stage for stage in stages if stage_name(stage) == "helper_sum"]
    for stage in stages:
        paragraphs += [
            f"The stage `{stage_name(stage)}`: {_markdown(text)}" for text in threat_model(type(stage).__module__)
        ]
    return "\n\n".join(paragraphs)


def _aggregated(shown: Shown) -> str:
    names = [f"`{name}`" for name, _ in shown.explanation.protections]
    return f"which aggregates with {' and '.join(names)} only" if names else "which has no aggregation"


def stage_name(stage: Any) -> str:
    """Return the name of a stage in a plan."""
    return schema.display_name(type(stage))


def _caption(shown: Shown) -> str:
    settings = ", ".join(
        f"{key} = {value}" for key, value in shown.explanation.settings.items() if key in {*SETTINGS, *SMALL}
    )
    return (
        f"Generated from the message log of a simulated run{settings and f', with {settings}'}; a dashed line is a report to the"
        " run's owner."
    )


def _settings(kind: type[Any]) -> str:
    descriptions: dict[str, str] = {}
    for base in reversed(kind.__mro__):
        descriptions |= _arguments(inspect.getdoc(base) or "") if base is not object else {}
    rows = ["| setting | default | |", "|---|---|---|"]
    for field in fields(kind):
        if field.init:
            default = f"`{_default(field)}`" if _has_default(field) else "required"
            name = field.name
            rows.append(f"| `{name}` | {default} | {_markdown(descriptions.get(name, ''))} |".replace("\n", " "))
    return "\n".join(rows)


def _arguments(text: str) -> dict[str, str]:
    """Return what the section ``Args`` of a docstring says of each argument.

    >>> _arguments("A.\\n\\nArgs:\\n    x, y: two\\n        numbers.\\n    z: one.\\n\\nMore.")
    {'x': 'two numbers.', 'y': 'two numbers.', 'z': 'one.'}
    """
    parts = _SECTION.split(text)
    section = next((body for title, body in zip(parts[1::2], parts[2::2], strict=True) if title == "Args"), "")
    descriptions: dict[str, str] = {}
    for match in re.finditer(r"^    (\w[\w, ]*): (.*(?:\n {5,}.*)*)", section, re.MULTILINE):
        descriptions |= dict.fromkeys(match[1].split(", "), " ".join(match[2].split()))
    return descriptions


def _roles(roles: Mapping[str, Role]) -> str:
    rows = ["| role | who | runs | keeps |", "|---|---|---|---|"]
    for name, role in roles.items():
        who = "one or more parties" if role.multi_party else "one party"
        if role.owns_data:
            who = "each party that owns data"
        runs = "from the beginning" if role.starts else "when invited by " + _list(role.invitations)
        rows.append(f"| {name} | {who} | {runs} | {f'`{role.saves.__name__}`' if role.saves else 'nothing'} |")
    return "\n".join(rows)


def _disclosures(shown: Shown) -> str:
    traffic = {} if shown.run is None else shown.run.traffic
    rows = ["| message | from | to | discloses | here |", "|---|---|---|---|---|"]
    for disclosure in shown.explanation.disclosures:
        sent = traffic.get(disclosure.message)
        here = f"{sent.messages} sent, {sent.nbytes} B" if sent else "none sent"
        if shown.run is None:
            here = "depends on the app"
        if disclosure.receiver == OBSERVER:
            here = "to the run's owner, not counted"
        rows.append(
            f"| `{disclosure.message}` | {_senders(shown, disclosure)} | {disclosure.receiver} | {disclosure.discloses} | {here} |"
        )
    return "\n".join(rows)


def _senders(shown: Shown, disclosure: Disclosure) -> str:
    """Return the roles that send a message type. Only self-starting roles report to the run's owner."""
    starting = [name for name, role in shown.roles.items() if role.starts]
    return " or ".join(starting) if disclosure.receiver == OBSERVER else disclosure.senders


def _list(kinds: Sequence[type[Any]]) -> str:
    return " or ".join(f"`{kind.__name__}`" for kind in kinds)


def _has_default(field: Field[Any]) -> bool:
    return field.default is not MISSING or field.default_factory is not MISSING


def _default(field: Field[Any]) -> str:
    value = field.default_factory() if field.default_factory is not MISSING else field.default
    return repr(value)


def _address(kind: type[Any]) -> str:
    """Return the protocol's identifier in the API reference."""
    entries = [entry for entry in list_entries() if entry.name == kind.__name__]
    (anchor,) = [entry.anchor for entry in entries if find_definition(entry.module, entry.name) == kind.__module__]
    return anchor


def _markdown(text: str) -> str:
    return convert_inline_markup(text.replace("``", "`")).strip()


def _first(text: str) -> str:
    """Return the first paragraph, in one line."""
    return " ".join(text.split("\n\n", maxsplit=1)[0].split())


def _without_doctest(text: str) -> str:
    return "\n\n".join(part for part in text.split("\n\n") if not part.startswith(">>> "))


def _without_threat_model(text: str) -> str:
    """Return the text but its threat model, which has a section of its own."""
    return re.sub(r"\n{3,}", "\n\n", THREAT_MODEL.sub("\n\n", text)).strip()


def index(all_shown: Sequence[Shown]) -> str:
    """Return the page that lists the protocols."""
    rows = ["| protocol | in a plan | maturity | |", "|---|---|---|---|"]
    homes = [type(shown.plan.protocol).__module__ for shown in all_shown]
    for shown in sorted(all_shown, key=lambda shown: _get_maturity(shown) != "stable"):
        kind = type(shown.plan.protocol)
        home = kind.__module__
        # Use the module docstring if the module has one protocol, and the class docstring otherwise.
        docstring = inspect.getdoc(sys.modules[home] if homes.count(home) == 1 else kind) or ""
        summary = _markdown(_first(docstring))
        rows.append(f"| [{kind.__name__}]({shown.name}.md) | `{shown.name}` | {_get_maturity(shown)} | {summary} |")
    return (
        "# Protocols\n\nThese are the built-in protocols, with the [stable](../maturity.md) ones first. Each page is"
        " generated from the protocol's docstrings, its classes and a simulated run. `hansa list protocols` also shows those of installed plugins.\n\n"
        + "\n".join(rows)
        + "\n"
    )


def _get_maturity(shown: Shown) -> str:
    evidence = find_evidence("protocols", shown.name)
    assert evidence is not None
    return evidence.maturity


def sums(all_shown: Sequence[Shown]) -> str:
    """Return the page that shows one round of each secure aggregation protocol."""
    sections = [
        "# Secure aggregation protocols",
        f"A round of FedAvg with {PARTIES} parties, for each secure aggregation stage. [Secure aggregation protocols](../../protect/secure-aggregation.md#secure-aggregation-protocols) compares them.",
    ]
    for shown in all_shown:
        (stage,) = (
            candidate for candidate in pipeline.stages(shown.plan.aggregation) if stage_name(candidate) == shown.name
        )
        scheme = getattr(stage, "scheme", None)
        sections += [
            f'## `{shown.name}` with `scheme = "{scheme}"`' if scheme else f"## `{shown.name}`",
            _markdown(threat_model(type(stage).__module__)[-1]),
            _disclosures(shown),
            f'<div style="overflow-x:auto">\n{picture(shown)}\n</div>',
        ]
    return "\n\n".join(sections) + "\n"


def pages() -> dict[str, str]:
    """Return the text of each page by its address."""
    all_shown = [show(name) for name in names()]
    overview = {
        "reference/protocols/index.md": index(all_shown),
        "reference/protocols/sums.md": sums([*map(show_sum, SUMS), show_sum("encrypted_sum", scheme="paillier")]),
    }
    return overview | {f"reference/protocols/{shown.name}.md": page(shown) for shown in all_shown}


def navigation() -> list[dict[str, Any]]:
    """Return the entries of the reference section."""
    entries: list[Any] = [
        {"All": "reference/protocols/index.md"},
        {"Secure aggregation": "reference/protocols/sums.md"},
    ]
    entries += [{name: f"reference/protocols/{name}.md"} for name in names()]
    return [{"Protocols": entries}]


def write() -> None:
    """Write every diagram to :data:`GOLDEN`."""
    GOLDEN.mkdir(parents=True, exist_ok=True)
    for name in names():
        (GOLDEN / f"{name}.mmd").write_text(diagram(show(name)), encoding="utf-8")


if __name__ == "__main__":
    write()
