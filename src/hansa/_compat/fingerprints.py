"""The fingerprints in checkpoints of 0.1.0, 0.2.0 and 0.3.0, which had no manifest.

A fingerprint identifies the simulation that a checkpoint belongs to, so that no other one resumes from it. That of
0.3.0 is a SHA-256 of the plan, the data's sizes and the simulation settings. The two
earlier releases wrote ``PLAN/PARTIES/EXAMPLES/repr(faults)/repr(devices)``; 0.2.0 appends the public data's source and
``/repr(attacks)``.

Today's release cannot simply compute that text again. ``PLAN`` is a digest, which depends on how the plan was spelled,
so several spellings are tried. A ``repr`` lists every field that its release had, so it is parsed and compared by value.
"""

from __future__ import annotations

import ast
import contextlib
import dataclasses
import json
import math
from collections.abc import Mapping
from hashlib import sha256
from typing import Any

from hansa import plan as plans
from hansa.config import schema
from hansa.config.spellings import get_former_class_name
from hansa.config.toml import tables_of
from hansa.data import FederatedData
from hansa.errors import ConfigError
from hansa.plan.digests import digest_table, former_table, list_former_device_tables
from hansa.simulation.plan_data import list_readings
from hansa.simulation.settings import Simulation


def matches(stored: str, stored_plan: str, plan: plans.Plan, data: FederatedData, settings: Simulation) -> bool:
    """Return whether a fingerprint of an earlier release describes this simulation.

    Args:
        stored: the checkpoint's fingerprint.
        stored_plan: the text of the ``plan.toml`` beside the checkpoint.
        plan, data, settings: of the simulation that resumes.
    """
    if "/" not in stored:
        return stored in _list_fingerprints_of_0_3(plan, data, settings)

    digest, _, rest = stored.partition("/")
    sizes = f"{len(data)}/{int(data.sizes.sum())}/"

    return (
        rest.startswith(sizes)
        and _plan_matches(digest, stored_plan, plan)
        and _settings_match(rest.removeprefix(sizes), settings)
    )


def _list_fingerprints_of_0_3(plan: plans.Plan, data: FederatedData, settings: Simulation) -> list[str]:
    """Return the fingerprint that covers the number of examples, and for a query also the one that covers its cells."""
    content = {
        "plan": _without_stopping(plans.plain(plan)),
        "parties": len(data),
        "examples": data.source_examples,
        "faults": schema.write(settings.faults),
        "devices": schema.write(settings.devices),
        "public": settings.public,
        "attacks": [_describe_attack(attack) for attack in settings.attacks],
    }
    contents = [content]
    if plan.protocol.question is not None:
        contents.append(content | {"examples": None, "tables": _digest_tables(plan, data)})
    for table in list_former_device_tables(_without_stopping(plans.plain(plan))):
        contents.append(content | {"plan": table})

    return [sha256(json.dumps(content, sort_keys=True).encode()).hexdigest() for content in contents]


def _describe_attack(attack: object) -> dict[str, Any]:
    """Return an attack as 0.3.0 wrote it, which did not tell an explicit ``knows="corrupt"`` from the default."""
    table = {"name": type(attack).__name__, **schema.write(attack)}
    if table.get("knows") == "corrupt":
        del table["knows"]
    return table


def _digest_tables(plan: plans.Plan, data: FederatedData) -> str:
    """Return the SHA-256, in hex, of the cells that the plan's queries read."""
    digest = sha256()
    for shard, reading in list_readings(plan, data):
        digest.update(repr(reading.orders).encode())
        if shard.table is None:
            continue

        for name in sorted(reading.columns):
            if name not in shard.table:  # the site's name, which a query reads like a column
                continue
            column = shard.table[name]
            digest.update(repr((column.kind, column.categories)).encode())
            digest.update(column.valid.tobytes() + column.values[column.valid].tobytes())

    return digest.hexdigest()


def _without_stopping(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return a plan's table without the settings that only decide when the run ends; a resumed run may change these."""
    protocol = {key: value for key, value in table["protocol"].items() if key != "rounds"}
    stop = {key: value for key, value in protocol.pop("stop", {}).items() if key not in ("target", "patience")}
    return {**table, "protocol": protocol, "stop": stop}


def _plan_matches(digest: str, stored_plan: str, plan: plans.Plan) -> bool:
    """Return whether ``digest`` is that of ``plan``, in any form in which an earlier release may have hashed it."""
    minimal_table = former_table(plans.plain(plan))
    full_table = former_table(plans.plain(plan, defaults=True))
    candidates = [plans.plain(plan), minimal_table, *list_former_device_tables(minimal_table)]

    # The stored text has the order of settings and the spelling of numbers (30 or 30.0) that were digested.
    with contextlib.suppress(ConfigError, KeyError, AttributeError):
        stored_table = tables_of(stored_plan)
        if _means_same_plan(stored_table, minimal_table, full_table):
            candidates.append(stored_table)

    return any(digest in _compute_former_digests(table) for table in candidates)


def _means_same_plan(
    stored_table: Mapping[str, Any], minimal_table: Mapping[str, Any], full_table: Mapping[str, Any]
) -> bool:
    """Return whether a stored plan has all explicit settings of a plan, and otherwise only its defaults.

    Args:
        stored_table: the plan as an earlier release wrote it.
        minimal_table, full_table: the plan that resumes, without and with its defaults.
    """
    stored_settings = _without_stopping(former_table(stored_table))
    if _names_estimator_instance(stored_table, minimal_table):
        stored_settings["learner"] = {**stored_table["learner"], **_get_estimator_settings(minimal_table)}

    has_explicit_settings = _is_subset(_without_stopping(minimal_table), stored_settings)
    return has_explicit_settings and _is_subset(stored_settings, _without_stopping(full_table))


def _compute_former_digests(table: Mapping[str, Any]) -> tuple[str, str]:
    """Return the two digests that earlier releases took of a plan: of all its settings, and without the stopping ones."""
    return digest_table(table), sha256(repr(_without_stopping(table)).encode()).hexdigest()


def _names_estimator_instance(written: Mapping[str, Any], table: Mapping[str, Any]) -> bool:
    """Return whether 0.1.0 wrote this plan's scikit-learn estimator from an instance: by its private module, without settings."""
    module, _, name = str(written.get("learner", {}).get("estimator")).partition(":")
    return "._" in module and str(_get_estimator_settings(table).get("estimator")).endswith(f":{name}")


def _get_estimator_settings(table: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in table.get("learner", {}).items() if key in ("estimator", "params")}


def _is_subset(part: Any, whole: Any) -> bool:
    """Return whether ``part`` equals ``whole``, except that its nested tables may lack keys."""
    if isinstance(part, Mapping) and isinstance(whole, Mapping):
        return all(key in whole and _is_subset(value, whole[key]) for key, value in part.items())
    if isinstance(part, list) and isinstance(whole, list):
        return len(part) == len(whole) and all(map(_is_subset, part, whole, strict=True))
    return bool(part == whole)


def _settings_match(text: str, settings: Simulation) -> bool:
    """Return whether ``text``, the rest of a fingerprint from ``repr(faults)`` on, describes ``settings``."""
    values: list[object] = [settings.faults, settings.devices]
    if settings.attacks:
        attacks = f"/{settings.attacks!r}"
        if text.endswith(attacks):  # the repr of a user's own attack need not be an expression
            text = text.removesuffix(attacks)
        else:
            values.append(settings.attacks)

    # The public data's source directly follows the closing parenthesis of repr(devices), and is no expression.
    if settings.public:
        before, separator, after = text.rpartition(f"){settings.public}")
        if not separator:
            return False
        text = f"{before}){after}"

    try:
        return _describes_all(ast.parse(text, mode="eval").body, values)
    except SyntaxError, ValueError, RecursionError:
        return False


def _describes_all(node: ast.expr, values: list[object]) -> bool:
    """Compare ``a/b/c``, which parses as divisions, with the values."""
    if len(values) == 1:
        return _describes(node, values[0])
    if not isinstance(node, ast.BinOp):
        return False

    # Division associates to the left, so the right operand is the last value.
    return _describes(node.right, values[-1]) and _describes_all(node.left, values[:-1])


def _describes(node: ast.expr, value: Any) -> bool:
    """Return whether a parsed ``repr`` equals a value; fields that it lacks must have their defaults."""
    match node:
        case ast.Call(func=ast.Name(id=name), args=[], keywords=keywords) if dataclasses.is_dataclass(value):
            return _describes_dataclass(name, keywords, value)
        case ast.Call(func=ast.Attribute(value=ast.Name(id="np")), args=[number]):  # np.float64(0.5)
            return _describes(number, value)
        case ast.Tuple(elts=items) | ast.List(elts=items) if isinstance(value, tuple | list):
            return len(items) == len(value) and all(map(_describes, items, value, strict=True))
        case ast.Dict(keys=keys, values=items) if isinstance(value, Mapping):
            names = [None if key is None else ast.literal_eval(key) for key in keys]
            return set(names) == set(value) and all(
                map(_describes, items, (value[name] for name in names), strict=True)
            )
        case ast.Name(id="inf"):
            return bool(value == math.inf)

    return bool(ast.literal_eval(node) == value)


def _describes_dataclass(class_name: str, keywords: list[ast.keyword], value: Any) -> bool:
    """Return whether the parsed ``repr`` of a dataclass, ``class_name(keywords)``, equals a dataclass instance."""
    stored_fields = {str(keyword.arg): keyword.value for keyword in keywords}
    repr_fields = {field.name for field in dataclasses.fields(value) if field.repr}
    if class_name != get_former_class_name(type(value)):
        return False

    non_default_fields = repr_fields & schema.write(value).keys()
    if not non_default_fields <= stored_fields.keys() <= repr_fields:
        return False
    return all(_describes(item, getattr(value, key)) for key, item in stored_fields.items())
