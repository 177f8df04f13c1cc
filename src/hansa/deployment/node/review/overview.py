"""The first screen of a review: who asks, why, which data, what leaves and the risk that remains.

The other sections are shown only on request, so no warning may stay in them. Every item with a tone moves to the remaining
risk. What holds for any ordinary run is stated there without a tone, or owners would learn to ignore the warnings. The
exception is the lack of differential privacy, which is a missing protection however common it is.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from hansa.core.escaping import printable, unmistakable
from hansa.core.privacy.construction import OKAMOTO_UCHIYAMA, SECUREBOOST
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST, THE_SERVER
from hansa.core.terms import DEFAULT_ROWS_PER_DAY, DEFAULT_SCORES_PER_ID, SCORE_WINDOW_DAYS
from hansa.deployment.guard.run_facts import RoleFacts, RunFacts, reads_option
from hansa.deployment.identity.names import HUB
from hansa.deployment.node.owner_messages import PendingRun
from hansa.deployment.node.review import flows
from hansa.deployment.node.review.definitions import describe_optional_columns
from hansa.deployment.node.review.guarantee import explain_epsilons
from hansa.deployment.node.review.model import Item, Section, as_sentence, escape, name_machines
from hansa.deployment.node.review.sections import SITE_COLUMN, review_run
from hansa.deployment.node.review.sites import summarize_sites
from hansa.privacy.claims import has_distributed_noise
from hansa.privacy.query_text import format_study
from hansa.privacy.statement_record import HUB_OPERATOR, Statement

_SUMMARIZED: Final = ("who", "data", "definitions", "leaves", "audience", "guarantee", "cost", "policy")
"""The sections that the overview sums up. Any other one is a warning as a whole."""
_SUBJECTS: Final = {"server": THE_SERVER, "guest": THE_GUEST, "host": EACH_HOST, "dealer": "the dealer"}
_NOT_RECORDED: Final = (
    "the node has no record of what this request reveals, so assume that whoever receives a"
    " message can read individual people's records"
)


def split_review(request: PendingRun) -> tuple[list[Section], list[Section]]:
    """Return the sections of a request's first screen, and those that are folded."""
    statement = request.statement
    facts = request.facts
    sections = {section.key: section for section in review_run(request)}
    worst, *others = (*_warn_of_dealing_hub(facts), *_list_exposure(statement, facts))
    risks = [Item("Also", points=tuple(others))] if others else []
    risks += [*_collect_warnings(sections), *_describe_protection(statement, facts, sections)]
    overview = [
        _recall_rejections(_summarize_request(sections["who"], statement, facts), request.rejections),
        Section("why", "Why", quote_purpose(statement.purpose)),
        replace(sections["data"], items=tuple(_summarize_data(facts))),
        flows.list_outflow(statement, facts, unmistakable(request.submitter)),
        Section("risk", "Remaining risk", worst, tuple(risks)),
    ]

    titles = {"who": "The request in full", "data": "The data in full", "leaves": "Every message"}
    folded = []
    for key, section in sections.items():
        if key in _SUMMARIZED:
            items = tuple(item for item in section.items if not item.tone)
            folded.append(Section(key, titles.get(key, section.title), section.lead, items))

    return overview, folded


def quote_purpose(purpose: str) -> str:
    """Return a plan's purpose as a quotation on one line, so that it cannot pass for a statement of the node."""
    words = " ".join(purpose.replace('"', "'").split())
    if not words:
        return "The plan states no purpose."
    return f'The submitter writes: "{printable(words, len(words))}"'


def _summarize_request(section: Section, statement: Statement, facts: RunFacts) -> Section:
    """Keep what the run computes, with which sites, and whose approval it has. A study's analyses are only counted."""
    labels = (
        "Query",
        "Method",
        "Model",
        "Weights",
        "Compared with",
        "Origin",
        "Subgroups",
        "Pretrained models",
        "Builds on",
        "Approved by",
        "Waits for",
    )
    items = [item for item in section.items if item.label in labels and not item.tone]
    items += summarize_sites(facts.other_sites)

    protocol = statement.settings.get("protocol", {})
    if protocol.get("days"):
        quota = protocol.get("max_rows_per_day", DEFAULT_ROWS_PER_DAY)
        text = f"{protocol['days']:g} days, for up to {quota:,} rows a day, always on this site's current rows"
        items.insert(0, Item("Period", text))

    # The submitter names the analyses, so only their kinds say what they do.
    query = statement.settings.get("protocol", {}).get("query") or {}
    analyses = [text for name, text in format_study(query).items() if name in query["analyses"]]
    kinds = Counter(escape(text.partition(":")[0]) for text in analyses)
    if kinds:
        counts = [kind if count == 1 else f"{kind} ({count})" for kind, count in kinds.most_common()]
        items.insert(0, Item("Analyses", ", ".join(counts)))
    return replace(section, items=tuple(items))


def _recall_rejections(section: Section, rejections: tuple[str, ...]) -> Section:
    """Begin a section with the owner's earlier rejections, so that a resumed run does not look like a new one."""
    if not rejections:
        return section
    return replace(section, items=(Item("Rejected before", points=rejections, tone="open"), *section.items))


def _summarize_data(facts: RunFacts) -> Iterator[Item]:
    """Yield the data's version, the site's own columns that the run reads, and the plan's cohort and variables."""
    data = facts.data
    if data is None:
        return
    if data.version:
        yield Item("Data version", data.version)

    definitions = facts.definitions.definitions if facts.definitions else None
    defined = definitions.items if definitions else ()
    criteria = [escape(item.text) for item in defined if item.kind == "criterion"]
    selections = [escape(item.text) for item in defined if item.kind == "selection"]
    variables = [item.name for item in defined if item.kind == "variable"]

    # The submitter names the variables, so only the columns behind them say what is read.
    columns = [name for name in data.columns if name not in (*variables, SITE_COLUMN)]
    if definitions:
        columns += definitions.columns
    for option, names in data.options.items():
        if reads_option(option, is_query=facts.is_query, is_vertical=facts.is_vertical):
            columns.append(names)

    if columns and (data.columns or facts.is_query or facts.is_vertical):
        more = f", and {data.unnamed:,} more" if data.unnamed else ""
        yield Item("Columns", ", ".join(map(escape, dict.fromkeys(columns))) + more)
    if criteria:
        yield Item("Study cohort", "; ".join(criteria))
    if selections:
        yield Item("Subsets", "; ".join(selections))
    if variables:
        yield Item("Variables", f"{', '.join(map(escape, variables))}. Read their definitions before you approve.")
    if definitions and definitions.optional_columns:
        yield Item("Optional columns", describe_optional_columns(definitions.optional_columns))


def _collect_warnings(sections: Mapping[str, Section]) -> Iterator[Item]:
    """Yield the warnings of all sections."""
    for key, section in sections.items():
        if key in _SUMMARIZED:
            yield from (item for item in section.items if item.tone)
            continue

        points = []
        for item in section.items:
            if item.text:
                points.append(f"{item.label}: {item.text}")
            points += item.points
        yield Item(section.title, section.lead, tuple(points), tone=section.tone)


def _warn_of_dealing_hub(facts: RunFacts) -> Iterator[str]:
    """Yield the condition on which all else rests if the hub deals, since one of two companies often operates it."""
    dealer = facts.roles.get("dealer")
    if dealer is not None and HUB in dealer.machines:
        yield (
            "Approve only if no company in this run operates the hub. The hub is the dealer, so a company that"
            " operates it can unmask the other company's data. If one of them does operate the hub, ask for a plan"
            " with encryption, which needs no dealer."
        )


def _list_exposure(statement: Statement, facts: RunFacts) -> list[str]:
    """Return what each party can learn, with the machines that have the roles. What this site itself learns comes last."""
    clauses = statement.exposure or [_NOT_RECORDED]

    # The statement follows from the plan alone, which need not fix the number of sites.
    clients = facts.roles.get("client")
    has_cohort = statement.settings.get("protocol", {}).get("cohort") is not None
    if clients and not has_cohort and len(clients.machines) + clients.unnamed + int(clients.here) > 2:
        clauses = statement.exposure_among_many or [_NOT_RECORDED]

    # An owner can judge the risk of a collusion only by knowing who deals.
    if "dealer" in facts.roles:
        dealer = _name_subject("dealer", facts.roles["dealer"])
        clauses = [clause.replace(f"with {_SUBJECTS['dealer']}", f"with {dealer}") for clause in clauses]

    about_others = []
    about_this_site = []
    for clause in clauses:
        role = next((role for role in facts.roles if role in _SUBJECTS and clause.startswith(_SUBJECTS[role])), None)
        if role is None:
            about_others.append(clause)
            continue

        placed = facts.roles[role]
        predicate = clause.removeprefix(_SUBJECTS[role])
        subject = _name_subject(role, placed)
        if subject == HUB_OPERATOR:  # a later sentence may name the operator again
            predicate = predicate.replace(THE_SERVER, HUB_OPERATOR)

        named = subject + predicate
        if placed.machines or placed.unnamed or predicate.startswith(" and "):
            about_others.append(named)
        else:
            about_this_site.append(named)

    return [as_sentence(clause) for clause in (*about_others, *about_this_site)]


def _name_subject(role: str, placed: RoleFacts) -> str:
    if role == "server" and placed.machines == (HUB,):
        return HUB_OPERATOR

    places = ["this site"] if placed.here else []
    if placed.machines or placed.unnamed:
        places.append(name_machines(placed))
    return f"{_SUBJECTS[role]} ({', '.join(places)})"


def _describe_protection(statement: Statement, facts: RunFacts, sections: Mapping[str, Section]) -> Iterator[Item]:
    """Yield what the run's protections leave open, and what it costs."""
    has_open_sums = facts.risks.has_open_sums
    if has_open_sums:
        contribution = "sums" if facts.is_query or facts.scored_weights else "updates"
        text = (
            f"This site's own {contribution} are not hidden among those of other sites. If you approve, you accept"
            " that."
        )
        yield Item("Open sums", text, tone="open")

    if facts.risks.repeats_records:
        text = (
            "A language model that is trained without strong differential privacy ([privacy] in the plan) can repeat"
            " this site's records word for word. If you approve, you accept that."
        )
        yield Item("Memorization", text, tone="open")

    yield from _describe_encryption(statement)
    yield from _describe_repeated_scores(statement)

    # An owner who read this before every monthly training would learn to ignore it.
    if facts.has_new_data and not facts.is_model_compared and not statement.dp and "differencing" not in sections:
        text = (
            "A related run used another version of this data. Together, the two results can reveal who was added,"
            " changed or removed."
        )
        yield Item("Changed data", text)

    has_secure_sum = statement.protects and statement.hides_updates
    lacks_dp = statement.denies_dp and not statement.dp
    if lacks_dp and (has_secure_sum or has_open_sums):
        yield Item("No differential privacy", _explain_exact_result(facts), tone="bad")
    else:
        guarantee = sections["guarantee"]
        yield Item("Guarantee", guarantee.lead, tone="bad" if lacks_dp else guarantee.tone)
        yield from explain_epsilons(statement, facts)
        yield from _describe_shared_noise(statement)

    if statement.remedy and facts.data is not None:
        text = (
            f'Ask the submitter for {statement.remedy}. To require a budget, set profile = "private" and max_epsilon.'
        )
        yield Item("Remedy", text)

    # A promise that comes without the exposure may describe the policy, and not this run.
    if facts.risks.promise and statement.exposure:
        label, _, text = facts.risks.promise.partition(": ")
        yield Item(label, as_sentence(text))

    budget = facts.budget
    if budget is not None and (budget.cost is not None or budget.before):
        yield Item("Budget", sections["cost"].lead, tone=sections["cost"].tone)
    if facts.weaker_settings:
        settings = ", ".join(f"{setting.name} = {setting.value}" for setting in facts.weaker_settings)
        yield Item("Weaker settings", as_sentence(f"unlike a new node, this one has {settings}"))


def _describe_repeated_scores(statement: Statement) -> Iterator[Item]:
    """Yield how closely the guest of a prediction service can follow one person, and who enforces that."""
    protocol = statement.settings.get("protocol", {})
    if protocol.get("name") != "prediction_service":
        return

    max_scores = protocol.get("max_scores_per_id", DEFAULT_SCORES_PER_ID)
    text = (
        f"Each host scores one person on at most {max_scores:,} of its exports in {SCORE_WINDOW_DAYS} days, and enforces"
        " that itself. The guest still sees how anybody's score changes between those exports, which can show an event"
        " such as a new delinquency, and can test every day whether a host has the person. Each further service or batch"
        " prediction that you approve gives it more scores."
    )
    yield Item("Repeated scores", text)


def _describe_shared_noise(statement: Statement) -> Iterator[Item]:
    """Yield whom the guarantee trusts, if the sites share the noise of DP-SGD."""
    for claim in statement.dp:
        if claim.unit == "example" and has_distributed_noise(claim):
            trust, *_ = claim.assumptions
            yield Item("Shared noise", f"This site adds only a share of the noise, so ε assumes that {trust}.")


def _describe_encryption(statement: Statement) -> Iterator[Item]:
    """Yield what an owner accepts with Okamoto-Uchiyama encryption, if the run can use it."""
    names = {used.name for used in statement.constructions}
    if OKAMOTO_UCHIYAMA.name not in names:
        return

    if SECUREBOOST.name in names:
        trusted = "host"
        loss = "the guest's key, and so read the outcomes"
    else:
        trusted = "party"
        loss = "another party's key, and so read everything that this key encrypts"

    text = (
        "An unreviewed variant of Okamoto-Uchiyama, which rests on the p-subgroup assumption with short exponents."
        f" Each {trusted} must follow the protocol (semi-honest): one that forges its sums may recover {loss}."
    )
    yield Item("Encryption", text)


def _explain_exact_result(facts: RunFacts) -> str:
    """Say what the lack of noise means."""
    if facts.scored_weights:
        return "The figures are exact, even if the model was trained with differential privacy."

    text = "Nothing bounds what this run reveals about one person."
    if facts.is_query and facts.risks.shows_small_counts and not facts.risks.has_open_sums:
        text += " The server sees the small counts that the answer hides."
    return text
