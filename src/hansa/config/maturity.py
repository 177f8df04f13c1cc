"""Which constructions a plan's components use, and the settings that select published constructions.

A *construction* is a cryptographic or DP building block, with its maturity; see :mod:`hansa.core.privacy.construction`.
A plugin lists its own in its facts, as ``constructions``. Those of the built-in components are in their
registry tables, or, as far as they depend on a setting, in their facts or here.

The lists are upper bounds: where the parties choose a construction at run time, all candidates are listed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import fields, replace
from typing import Any, Final

from msgspec import structs

from hansa.config import registry, schema
from hansa.config.built_in_entries import COMPONENTS
from hansa.core.capabilities import get_stage_facts
from hansa.core.introspection import get_field_values
from hansa.core.learner import Learner, uses_dp_sgd
from hansa.core.pipeline import stages
from hansa.core.privacy import construction as c
from hansa.core.privacy.construction import Construction
from hansa.core.privacy.events import Mechanism
from hansa.core.protocol import Aggregation, Protocol, get_protocol_facts

_SCHEMES: Final[dict[str | None, tuple[Construction, ...]]] = {
    "paillier": (c.SHORT_EXPONENT_PAILLIER,),
    "textbook-paillier": (c.PAILLIER,),
    "okamoto-uchiyama": (c.OKAMOTO_UCHIYAMA,),
    "oblivious_transfer": (c.OT_HISTOGRAMS, c.OT_EXTENSION),
    None: (c.OT_HISTOGRAMS, c.OT_EXTENSION, c.OKAMOTO_UCHIYAMA),
}
"""The constructions for each value of a protocol's ``scheme``. With None, the parties choose at run time."""


def list_constructions(
    protocol: Protocol, learner: Learner, aggregation: Aggregation[Any, Any], inputs: Collection[str] = ()
) -> tuple[Construction, ...]:
    """Return the constructions that a plan with these components and input names can use.

    >>> import hansa as hs
    >>> plan = hs.Plan(hs.vertical.JointCorrelation(align=hs.vertical.PSI(method="ecdh")))
    >>> [(used.name, used.maturity) for used in list_constructions(plan.protocol, plan.learner, plan.aggregation)]
    [('ECDH-PSI', 'adapted'), ('Paillier with short exponents', 'own')]
    """
    used = list(_list_for_protocol(protocol, inputs))
    if "learner" in protocol.uses and uses_dp_sgd(learner):
        used += (c.DP_SGD, c.ADDITIVE_NOISE, c.ACCOUNTING)
    if protocol.allowance is not None and protocol.allowance.shares_noise:
        used += (c.SHARED_NOISE, c.SECAGG)

    if "aggregation" in protocol.uses:
        for stage in stages(aggregation):
            used += _list_for_stage(stage)

        # The other secure sums are bound to the training rounds, so sites use `secure_sum` for any further sum: the
        # columns' moments, a noised evaluation, or a driver's metrics and queries.
        is_secure = isinstance(aggregation, Aggregation) and aggregation.is_secure  # a single stage may be passed
        if is_secure and not get_protocol_facts(protocol).fleet.population:
            used += (c.SECAGG, c.SESSION_KEYS)

    return tuple(dict.fromkeys(used))


def list_component_constructions(component: Any) -> list[Construction]:
    """Return the constructions of one protocol or stage."""
    return list(_list_for_protocol(component, ()) if isinstance(component, Protocol) else _list_for_stage(component))


def describe_unpublished(constructions: Iterable[Construction], parties: int) -> str:
    """Name each unpublished construction that a run with this many data owners can use, and how to avoid it.

    Supplementary constructions are left out: removing one could only reveal more.
    """
    names_by_remedy: dict[str, list[str]] = {}
    for construction in constructions:
        if construction.published or construction.supplementary or parties < construction.min_parties:
            continue
        remedy = construction.alternative or "use another component"
        names_by_remedy.setdefault(remedy, []).append(construction.name)

    return "; ".join(f"{' and '.join(names)}: {remedy}" for remedy, names in names_by_remedy.items())


def exempt_okamoto_uchiyama(constructions: Collection[Construction]) -> tuple[Construction, ...]:
    """Return the constructions of a plan that must still be published under a policy's ``allow_okamoto_uchiyama``.

    The exemption is for SecureBoost and for Beaver triples. Their key holders send no decrypted value back, as most
    others do; see ``specs/okamoto-uchiyama.md``.
    """
    if c.SECUREBOOST not in constructions and c.ENCRYPTED_TRIPLES not in constructions:
        return tuple(constructions)
    return tuple(used for used in constructions if used.name != c.OKAMOTO_UCHIYAMA.name)


def select_okamoto_uchiyama(component: Any) -> Any:
    """Do as :func:`select_published`, except that SecureBoost's default scheme becomes Okamoto-Uchiyama."""
    if _find_builtin_name(component, "protocols") == "secureboost" and component.scheme is None:
        component = replace(component, scheme="okamoto-uchiyama")
    return select_published(component)


def select_published(component: Any) -> Any:
    """Return a protocol or stage whose default settings are changed to select published constructions.

    The alternatives have the same threat model, except that ``encrypted_sum`` then needs a trusted dealer and a
    semi-honest server. A setting that differs from its default is kept, except that Paillier gets full-length randomizers.
    """
    protocol_name = _find_builtin_name(component, "protocols")
    stage_name = _find_builtin_name(component, "stages")

    changes: dict[str, Any] = {}
    if stage_name == "secure_sum":
        changes["complete_graph"] = True
    if stage_name == "skellam":
        changes["rdp_only"] = True
    if stage_name == "encrypted_sum" and component.scheme is None:
        changes["scheme"] = "paillier"
    if protocol_name == "psi" and component.method is None:
        changes["method"] = "ecdh"
    if protocol_name and (alignment := get_protocol_facts(component).vertical.alignment) is not None:
        changes["align"] = select_published(alignment)
    if protocol_name and _has_default_or_paillier_scheme(component):
        changes["scheme"] = "textbook-paillier"

    return replace(component, **changes) if changes else component


def _has_default_or_paillier_scheme(protocol: Any) -> bool:
    """Return whether a protocol has the setting ``scheme``, and it is at its default or ``"paillier"``."""
    for field in fields(protocol):
        if field.name == "scheme":
            return protocol.scheme in (field.default, "paillier")
    return False


def _find_builtin_name(component: object, group: str) -> str:
    """Return the registered name of the built-in class that a component is or extends; empty if there is none."""
    for kind in type(component).__mro__:
        if kind.__module__.startswith("hansa.") and registry.name_of(group, kind):
            return schema.type_name(kind) or ""
    return ""


def _list_registered(group: str, name: str) -> list[Construction]:
    """Return the constructions in a built-in component's registry table; none for any other name."""
    component = COMPONENTS[group].get(name)
    return [getattr(c, constant) for constant in component.constructions] if component else []


def _list_undeclared(component: object) -> tuple[Construction, ...]:
    """Return a placeholder for a plugin's component that does not say which constructions it uses."""
    return (Construction(type(component).__name__, "undeclared", alternative="use a built-in component"),)


def _list_for_stage(stage: Any) -> Iterator[Construction]:
    """Yield the constructions of an aggregation stage. A stage that protects nothing, such as a codec, has none."""
    name = _find_builtin_name(stage, "stages")
    declared = get_stage_facts(stage).constructions
    if declared is not None:
        yield from declared
    elif name == "skellam" and stage.rdp_only:
        yield from (c.DISCRETE_NOISE, c.SKELLAM_RDP)
    elif name == "encrypted_sum" and stage.scheme == "paillier":
        yield from (c.PAILLIER_SUM, c.PAILLIER_COMMITMENTS, c.RANDOM_CARRIES)
    elif registered := _list_registered("stages", name):
        yield from registered
    elif isinstance(stage, Mechanism) or (isinstance(stage, Aggregation) and stage.is_secure):
        yield from _list_undeclared(stage)

    if name == "secure_sum" and not stage.complete_graph:
        yield c.SPARSE_GRAPH

    # A group's graph is sparse once it has too many clients, so the threshold grows with the number of groups.
    if name == "secure_groups":
        max_complete = c.SPARSE_GRAPH.min_parties - 1
        yield structs.replace(
            c.SPARSE_GRAPH,
            alternative=f"raise groups until each has at most {max_complete} clients",
            min_parties=max_complete * stage.groups + 1,
        )


def _list_for_protocol(protocol: Protocol, inputs: Collection[str]) -> Iterator[Construction]:
    """Yield the constructions of a protocol itself, without those of its learner and its aggregation."""
    name = _find_builtin_name(protocol, "protocols")
    declared = get_protocol_facts(protocol).constructions

    if name:
        yield from _list_for_builtin_protocol(protocol, name, inputs)
    elif declared is None and "aggregation" not in protocol.uses:  # a plugin that exchanges data in its own way
        yield from _list_undeclared(protocol)
    yield from declared or ()


def _list_for_builtin_protocol(protocol: Protocol, name: str, inputs: Collection[str]) -> Iterator[Construction]:
    """Yield the constructions of a built-in protocol's registry entry, and of the settings that several protocols share."""
    facts = get_protocol_facts(protocol)
    psi = protocol if name == "psi" else facts.vertical.alignment
    if psi is not None:
        yield from _list_for_psi(psi, inputs)

    yield from _list_registered("protocols", name)

    settings = get_field_values(protocol)
    if "scheme" in settings:
        yield from _SCHEMES[settings["scheme"]]
    if facts.vertical.label_epsilon is not None:
        yield c.RANDOMIZED_RESPONSE
    if facts.adds_noise:
        yield c.ADDITIVE_NOISE


def _list_for_psi(psi: Any, inputs: Collection[str]) -> Iterator[Construction]:
    """Yield the constructions that align the parties' rows. An input ``ids`` selects unbalanced PSI."""
    if "ids" in inputs:
        yield c.UNBALANCED_PSI
        return

    if psi.method != "kkrt":
        yield c.ECDH_PSI
    if psi.may_use_kkrt:
        yield from (c.KKRT_PSI, c.OT_EXTENSION)
