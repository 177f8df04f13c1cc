"""What each party can learn in one run, in plain words and with the worst first.

Protocols, queries and stages declare what they reveal in their threat models. :func:`describe_exposure` combines that with the
plan's secure sum, its number of sites and its DP claims. The privacy statement stores the sentences, so an owner's review,
``hansa init``, the report and the model card all say the same.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from hansa.core.capabilities import get_learner_facts, get_stage_facts
from hansa.core.introspection import get_field_values
from hansa.core.pipeline import stages
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.threat_model import EACH_HOST, THE_SERVER, Harm, Leak, Noise, SiteOutput, Situation
from hansa.core.protocol import Aggregation, Protocol, get_protocol_facts
from hansa.core.site import list_programs
from hansa.plan import Plan
from hansa.plan.language_models import ModelKind, find_model_kind, trains_language_model, trains_model
from hansa.privacy.claims import has_central_noise, has_distributed_noise, needs_client_metrics
from hansa.privacy.rating import rate_guarantee
from hansa.privacy.threat_models import list_revealed

_UNDECLARED: Final = (
    "the protocol does not declare what it reveals, so assume that whoever receives a message or the result can read"
    " individual people's records"
)
_SURVEYS: Final = (
    "the hub's operator sees each site's own frequent categories and noisy histograms of its numeric columns. No"
    " secure sum hides these, but the same differential privacy covers them"
)
TWO_SITES: Final = "with only two sites in a sum, each can subtract its own part from a result, and see the other's"
"""The exposure that a statement also has if the number of sites is not known, and may be two."""
_OTHER_QUERY: Final = (
    "a query is not Hansa's own, so assume that the server's operator can read single people's records"
)
_TOY_KEYS: Final = (
    "whoever receives a ciphertext can break its toy key, and read individual people's outcomes or values"
)
_OTHER_CODE: Final = (
    "can read whatever the training code chooses to send, even whole records, so every protection relies on that code"
)
_REPEATS_RECORDS: Final = "repeat a record word for word, by typing its first words"


def describe_exposure(plan: Plan, claims: Sequence[DPClaim], cohort: int | None) -> tuple[list[str], str]:
    """Return what each party can learn in a run, as clauses with the worst first, and the remedy, which may be empty.

    Args:
        plan: the plan.
        claims: its DP claims.
        cohort: the number of parties in a sum; None if it is not known.
    """
    # A subclass can send anything, so it does not inherit the declarations of its base class's module.
    if not list_revealed(type(plan.protocol).__module__):
        return [_UNDECLARED], ""

    leaks = []
    facts = get_protocol_facts(plan.protocol)
    if facts.key_level is not None and facts.key_level[1] == "toy":
        leaks.append(Leak(_TOY_KEYS, Harm.RECORDS))
    if _runs_other_code(plan):
        reader = THE_SERVER if "aggregation" in plan.protocol.uses else "whoever receives a message"
        leaks.append(Leak(f"{reader} {_OTHER_CODE}", Harm.RECORDS))

    # A report shows only the first leak, and every site can exploit this one, with no skill and no malicious code.
    if memorization := describe_memorization(plan, claims):
        position = 0 if trains_language_model(plan) else len(leaks)
        leaks.insert(position, Leak(memorization, Harm.RECORDS))

    leaks += _list_views(plan, plan.protocol, plan.aggregation, claims, cohort)
    for analysis, aggregation in plan.protocol.list_analyses(plan.aggregation):
        leaks += _list_views(plan, analysis, aggregation, analysis.dp_claims, cohort)

    if plan.private_setup is not None:
        leaks.append(Leak(_SURVEYS, Harm.LIMITED))
    if facts.vertical.alignment is not None:
        leaks.append(
            Leak("the parties can learn which people in their data are also in the other parties' data", Harm.INFERENCE)
        )
        if get_field_values(facts.vertical.alignment).get("duplicates") == "guest":
            leaks.append(Leak(f"{EACH_HOST} learns how many rows the guest has for each shared person", Harm.INFERENCE))
    leaks += _list_gaps_of_noise(plan, claims)
    leaks.append(_describe_result(plan, claims))

    leaks.sort(key=lambda leak: leak.harm)
    return list(dict.fromkeys(leak.text for leak in leaks)), _name_remedy(plan, claims)


def describe_memorization(plan: Plan, claims: Sequence[DPClaim]) -> str:
    """Return a clause on what a language model gives away; empty if the plan has strong DP, or shows no sign of one."""
    kind = find_model_kind(plan)
    if kind is ModelKind.OTHER or any(map(_is_strong, claims)):
        return ""

    readers = _name_result_readers(plan)
    if kind is ModelKind.LANGUAGE_MODEL:
        return f"{readers} can make the language model {_REPEATS_RECORDS}"

    # Only the user's code decides whether it tunes a pretrained model to generate text.
    tunes_checkpoint = _runs_other_code(plan) and bool(plan.checkpoints)
    if trains_language_model(plan) or tunes_checkpoint:
        return f"if the model generates text, {readers} can make it {_REPEATS_RECORDS}"
    return ""


def has_plugin_query(protocol: Protocol) -> bool:
    """Return whether a protocol runs a query that is not Hansa's own."""
    return any(not type(query).__module__.startswith("hansa.") for query in _list_queries(protocol))


def _list_queries(protocol: Protocol) -> list[object]:
    queries = [protocol.question, *get_protocol_facts(protocol).analysis.list_subqueries()]
    return [query for query in queries if query is not None]


def _runs_other_code(plan: Plan) -> bool:
    return plan.bundles_learner or bool(list_programs(plan.learner) or get_learner_facts(plan.learner).entry_point)


def _is_strong(claim: DPClaim) -> bool:
    """Return whether a claim has small parameters for the whole run, whatever its unit."""
    rating = rate_guarantee([claim])
    return not rating.warnings if claim.unit == "label" else rating.is_strong


def _find_claim_against_receivers(plan: Plan, claims: Sequence[DPClaim]) -> DPClaim | None:
    """Return the strong claim that holds against the receivers of a site's messages with the least trust, if there is one."""
    has_helper = plan.protocol.terms().has_devices  # which adds a fleet's central noise in place of the server
    holding = [claim for claim in claims if _is_strong(claim) and (has_helper or not has_central_noise(claim))]
    return min(holding, key=has_distributed_noise, default=None)


def _list_views(
    plan: Plan, protocol: Protocol, aggregation: Aggregation[Any, Any], claims: Sequence[DPClaim], cohort: int | None
) -> Iterator[Leak]:
    """Yield what the parties learn from the messages of a protocol, which is the plan's or one that its driver runs."""
    pipeline = stages(aggregation) if "aggregation" in protocol.uses else []
    is_secure = bool(pipeline) and aggregation.is_secure and not plan.protocol.exposes and cohort != 1

    claim = _find_claim_against_receivers(plan, claims)
    noise: Noise = "none"
    if claim is not None:
        noise = "others" if has_distributed_noise(claim) or has_central_noise(claim) else "own"

    if has_plugin_query(protocol):
        yield Leak(_OTHER_QUERY, Harm.RECORDS)

    for component in (protocol, *_list_queries(protocol), *pipeline):
        situation = Situation(component, plan.learner, is_secure, cohort, plan.bundles_learner, noise)
        for revealed in list_revealed(type(component).__module__):
            if not situation.meets(revealed.when):
                continue
            if isinstance(revealed, Leak):
                yield revealed
            else:
                yield _describe_contribution(revealed, is_secure, claim)

    if pipeline and noise != "own" and not protocol.terms().has_devices:
        yield from _list_gaps_of_sum(protocol, aggregation, is_secure, cohort)


def _describe_contribution(sent: SiteOutput, is_secure: bool, claim: DPClaim | None) -> Leak:
    """Describe what the receiver of the sites' contributions learns, given the claim that holds against it."""
    if claim is None and is_secure:
        text = (
            f"{sent.reader} {sent.reading} from the summed {sent.noun}. The secure sum does not prevent this: at best,"
            " it hides which site holds those people's data"
        )
        return Leak(text, sent.harm)
    if claim is None:
        return Leak(f"{sent.reader} {sent.reading} from each site's own {sent.noun}", sent.harm)

    whose = "the summed" if is_secure else "each site's"
    unit = "one site's data" if claim.unit == "client" else "one record"
    text = f"{sent.reader} can see {whose} {sent.noun} only with noise, so differential privacy limits what they reveal about {unit}"
    if has_distributed_noise(claim):
        text += ", provided that the other sites are real and add their shares of the noise"
        if claim.sampling and claim.unit == "client":
            text += "; sampling the sites gives no protection against this receiver"
    return Leak(text, Harm.LIMITED)


def _list_gaps_of_sum(
    protocol: Protocol, aggregation: Aggregation[Any, Any], is_secure: bool, cohort: int | None
) -> Iterator[Leak]:
    """Yield the ways in which a sum fails to hide one site among all others."""
    allows_two = not is_secure or any(get_stage_facts(stage).allows_two_parties for stage in stages(aggregation))
    if cohort == 2 or (cohort is None and allows_two):
        yield Leak(TWO_SITES, Harm.SITE)

    if is_secure and protocol.coalitions is not None:
        yield Leak(
            f"{THE_SERVER} can isolate one site's contribution, by comparing sums with and without it", Harm.SITE
        )
    if is_secure and aggregation.group_size is not None:
        yield Leak(
            f"{THE_SERVER} sees separate sums over groups of as few as {aggregation.group_size} sites", Harm.SITE
        )


def _list_gaps_of_noise(plan: Plan, claims: Sequence[DPClaim]) -> Iterator[Leak]:
    """Yield what a reader would wrongly expect of the plan's differential privacy."""
    if not claims:
        return

    claim = _find_claim_against_receivers(plan, claims)
    if not any(map(_is_strong, claims)):
        yield Leak(
            "the plan's noise does not rule out these risks, because its privacy guarantee is weak or unknown",
            Harm.INFERENCE,
        )
    elif claim is None:
        text = "differential privacy does not hold against the aggregating party, which adds the noise itself"
        yield Leak(text, Harm.INFERENCE)
    elif claim.unit == "label":
        text = "differential privacy limits what the hosts learn about one outcome, and protects no other column"
        yield Leak(text, Harm.LIMITED)

    if plan.dp_unit and "learner" in plan.protocol.uses and needs_client_metrics(plan):
        text = "whoever collects the sites' test metrics sees them exactly, because differential privacy covers only the training"
        yield Leak(text, Harm.INFERENCE)


def _describe_result(plan: Plan, claims: Sequence[DPClaim]) -> Leak:
    """Describe what the receivers of the result learn. A party that sees the messages learns no less, so this comes later."""
    protocol = plan.protocol
    if not protocol.uses:
        return Leak("whoever reads the run's report sees its counts and metrics", Harm.LIMITED)

    has_devices = protocol.terms().has_devices
    readers = _name_result_readers(plan)
    units = {claim.unit for claim in claims if _is_strong(claim)}
    has_exact_queries = any(not analysis.dp_claims for analysis, _ in protocol.list_analyses(plan.aggregation))
    if units and not has_exact_queries:
        contributor = "one device's data" if has_devices else "one site's data"
        unit = "one record" if "example" in units else contributor
        return Leak(f"{readers} can learn no more about {unit} than differential privacy allows", Harm.LIMITED)

    if trains_model(plan):
        text = "may be able to tell from the model whose records were used, and infer some of their values"
    else:
        text = (
            "may be able to work out one person's values, by combining the result with other results or with outside"
            " knowledge"
        )
    return Leak(f"{readers} {text}", Harm.INFERENCE)


def _name_result_readers(plan: Plan) -> str:
    has_devices = plan.protocol.terms().has_devices
    return "whoever gets the result" if has_devices else "the other sites and whoever gets the result"


def _name_remedy(plan: Plan, claims: Sequence[DPClaim]) -> str:
    """Name what would protect the records from every party; empty if the plan has it, or its job offers none."""
    if _find_claim_against_receivers(plan, claims) is not None or plan.protocol.terms().has_devices:
        return ""

    remedy = "differential privacy at each site"
    if plan.protocol.question is not None:
        return f"{remedy} (record_level_dp, if the query supports it)"
    if not trains_model(plan):
        return ""
    if _runs_other_code(plan) or plan.protocol.driver or trains_language_model(plan):
        return f"{remedy} (a [privacy] table in the plan)"
    if plan.embeddings:
        return f"{remedy} (hansa init --private)"
    return f"{remedy} (for tables: hansa init --private)"
