"""A joint prediction with the vertical model in a simulated run's folder."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode

from hansa import plan as plans
from hansa.artifacts.plan_text import apply_overrides
from hansa.artifacts.saved_run import SavedRun
from hansa.config.source_options import Use, get_use
from hansa.config.source_strings import Source
from hansa.config.toml import tables_of
from hansa.errors import ConfigError
from hansa.plan.data_spec import parse_role_sources
from hansa.plan.prediction import derive_prediction_plan
from hansa.plan.resolved import omit_defaults
from hansa.plan.role_options import ROLE_OPTIONS
from hansa.simulation.inputs import read_earlier_run
from hansa.simulation.plan_data import load_role_data
from hansa.simulation.run import Run
from hansa.simulation.simulate import simulate

_LOCATING_OPTIONS: Final = ("test", "sheet", "query", "query_file", "table")
"""The options that choose a table, and so do not carry over to another."""


def simulate_prediction(training: SavedRun, table: str, overrides: Sequence[str] = ()) -> Run:
    """Predict the guest's rows in the source ``table``. Each host reads the source on which it trained.

    ``overrides`` change the derived plan, as in ``protocol.align.duplicates=first``.

    Raises:
        ConfigError: the training's plan names no sources, or one of them cannot be read.
    """
    training_plan = omit_defaults(tables_of(training.plan))
    name = training.folder.resolve().name
    data = training_plan.get("data", {})
    if not data.get("roles"):
        raise ConfigError(
            f"the plan of {training.folder} has no [data.roles], so the hosts' tables are unknown; simulate a"
            f' joint_prediction with [inputs] model = "run:{name}"'
        )

    roles: dict[str, dict[str, Source]] = {}
    for role, sources in data["roles"].items():
        sources_by_party = parse_role_sources(role, sources)
        roles[role] = {party: _remove_stored_options(source) for party, source in sources_by_party.items()}
    guest_table = Source.parse(table)
    roles["guest"] = {party: _replace_table(source, guest_table) for party, source in roles["guest"].items()}
    texts = {role: {party: str(source) for party, source in sources.items()} for role, sources in roles.items()}

    tables = derive_prediction_plan(training_plan, "joint", "training")
    tables["data"] = {"roles": texts, "options": _select_unstored(data.get("options", {}))}
    apply_overrides(tables, overrides)

    plan, _ = plans.parse(plans.to_toml(tables), {}, f"the prediction with {training.folder}", Path())
    try:
        role_data = load_role_data(plan)
    except ConfigError as error:
        raise ConfigError(
            f"{error}. Each host reads its source in the training's plan, relative to the working directory; name"
            " another with --set data.roles.host.NAME=SOURCE"
        ) from None

    model = read_earlier_run(plan, "model", training.folder, role_data={})
    return simulate(plan, role_data, inputs={"model": model}, progress=False)


def _select_unstored(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that locate, parse and identify rows. The model stores the others."""
    return {option: value for option, value in options.items() if option == "ids" or option not in ROLE_OPTIONS}


def _remove_stored_options(source: Source) -> Source:
    return _replace_options(source, _select_unstored(source.options_with_blanks))


def _replace_table(training_source: Source, table: Source) -> Source:
    """Return the source ``table`` with the training's ID columns, and its spelling if both are files of one format."""
    inherited = {}
    for option, value in training_source.options_with_blanks.items():
        is_spelling = get_use(table.scheme, option, value) is Use.OWNER and option not in _LOCATING_OPTIONS
        if option == "ids" or (is_spelling and table.scheme == training_source.scheme):
            inherited[option] = value
    return _replace_options(table, inherited | table.options_with_blanks)


def _replace_options(source: Source, options: Mapping[str, str]) -> Source:
    return replace(source, query=urlencode(options, safe=",", quote_via=quote))
