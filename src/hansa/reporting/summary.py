"""The summary with which a report opens: what was computed, on whose data, and what was disclosed to whom.

The result follows it, and both must fit on the first printed page. So each list of names here has a limit, and the later
sections have the rest. What was disclosed is quoted from the run's privacy statement, and is never shortened.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from typing import Final

from markupsafe import Markup

from hansa.artifacts import metric_series, result_table
from hansa.artifacts.saved_run import SavedRun
from hansa.config.source_strings import Source
from hansa.core.plurals import format_count
from hansa.core.privacy.threat_model import THE_SERVER
from hansa.errors import join_names
from hansa.presentation.plain_words import PlainWords
from hansa.presentation.templating import render
from hansa.privacy.statement_record import HUB_OPERATOR, Statement
from hansa.reporting import disclosures, facts, fleet, quality
from hansa.reporting.facts import get_table

_MAX_LIST_CHARS: Final = 240
"""The room for a list of names, which is about three printed lines."""
_CLASS_NAME: Final = re.compile(r"^\w+: (?=[A-Z])")
"""The name with which a statement's description of a component may begin."""
_BEFORE_START: Final = (
    "A site that accepted it told the hub only its data's version and format, the names that its owner shares, and any"
    " constant features or noised survey."
)
_NOT_RECORDED: Final = (
    "the run has no record of what the parties could infer, so assume that whoever gets a message can read"
    " individual people's records"
)


def render_summary(run: SavedRun) -> Markup:
    """Render the summary. A folder that records nothing of a row has no such row."""
    statement = run.statement
    is_analysis = facts.get_kind(run).output == "answer"

    rows = {"Analysis": _describe_analysis(run)} if is_analysis else _describe_training(run)
    rows["Data"] = _describe_data(run)
    if statement is not None:
        rows["Builds on"] = _list_names([ancestor.name for ancestor in statement.ancestors])
    rows["Submitted by"] = str(run.table("settings").get("owner") or "")

    if facts.has_started(run) is False and facts.get_status(run) in facts.ENDED:
        return render(
            "report/summary.html",
            rows=rows,
            lead=f"The run never started. {_BEFORE_START}",
            leaks=[],
            protection="",
            is_strong=False,
        )

    # An analysis's report goes to co-authors, who may not know the settings' names.
    reword: Callable[[str], str] = PlainWords(facts.get_min_rows(run)).replace_settings if is_analysis else str
    return render(
        "report/summary.html",
        rows=rows,
        lead=_introduce_leaks(run),
        leaks=[reword(_as_sentence(clause)) for clause in _list_leaks(run)],
        protection="" if statement is None else reword(_describe_protection(statement)),
        is_strong=statement is not None and statement.rating.is_strong,
    )


def _as_sentence(clause: str) -> str:
    return f"{clause[:1].upper()}{clause[1:].removesuffix('.')}."


def _list_names(names: Sequence[str]) -> str:
    """List as many names as there is room for, and count the others."""
    ends = accumulate(len(name) + len(", ") for name in names)
    return join_names(names, max(1, sum(end <= _MAX_LIST_CHARS for end in ends)))


# What was computed


def _describe_analysis(run: SavedRun) -> str:
    """Return the kind of query; for a study, its analyses and those that have no answer."""
    query, settings = facts.get_query(run)
    if query != "study":
        return facts.look_up("queries", query).summary or query or _describe_method(run)

    names = list(get_table(settings, "analyses"))
    text = f"A study with these analyses: {_list_names(names)}."

    answer = result_table.read_answer(run.status)
    unanswered = [] if answer is None else [name for name, part in answer.tables.items() if part.kind == "withheld"]
    return f"{text} There is no answer for {_list_names(unanswered)}." if unanswered else text


def _describe_training(run: SavedRun) -> dict[str, str]:
    """Return the rows on the model and on the protocol."""
    sentences = [_describe_model(run), _describe_outcome(run)]
    return {"Model": " ".join(_as_sentence(text) for text in sentences if text), "Method": _describe_method(run)}


def _describe_method(run: SavedRun) -> str:
    if run.statement is None:
        return str(get_table(facts.read_settings(run), "protocol").get("name") or "")
    return _CLASS_NAME.sub("", run.statement.method)


def _describe_model(run: SavedRun) -> str:
    """Return the kind of model, with the user's network or estimator; empty if only the protocol describes it."""
    settings = facts.read_settings(run)
    scale = get_table(get_table(settings, "protocol"), "scorecard")
    if scale:
        meaning = (
            f", in which a low score means a high risk of {scale['bad_class']!r}" if scale.get("bad_class") else ""
        )
        return f"a scorecard{meaning}"

    learner = get_table(settings, "learner")
    network = learner.get("model") or learner.get("estimator") or ""
    if isinstance(network, Mapping) and network.get("name") == "lora":
        base, _, _digest = str(network.get("base")).removeprefix("hf:").partition("@")
        return f"a LoRA adapter for {base}"

    kind = str(learner.get("name") or "") if run.statement is None else _CLASS_NAME.sub("", run.statement.model)
    import_path = str(network.get("name", "") if isinstance(network, Mapping) else network)
    name = import_path.rpartition(":")[2]
    return f"{kind} ({name})" if name else kind


def _describe_outcome(run: SavedRun) -> str:
    """Return what the model predicts, as far as the plan and the model's signature say."""
    settings = facts.read_settings(run)
    target = settings.get("target")
    horizon = get_table(settings, "learner").get("horizon")
    if isinstance(horizon, int | float):
        event_column = get_table(settings, "preparation").get("event")
        event = f"the event {event_column!r}" if event_column else "the event"
        time_column = f" in the column {target!r}" if target else ""
        return f"it predicts the risk of {event} by a horizon of {horizon:g}{time_column}"

    outputs = _list_names([str(name) for name in quality.read_classes(run)])
    if outputs:
        return f"it predicts {target or 'the outcome'} ({outputs})"
    return f"it predicts {target}" if target else ""


# Whose data


def _describe_data(run: SavedRun) -> str:
    """Return the data and the sites that hold it, and those that were invited but left out."""
    if not run.virtual and fleet.is_fleet(run):
        return "The data on anonymous devices. The run records only how many of them reported."

    members = run.table("members")
    is_under_way = bool(facts.has_started(run))
    absent = [party for party, reason in members.items() if reason and is_under_way]
    present = [party for party in members if party not in absent]

    # A folder lists only the first members.
    n_sites = max(len(present), round(run.number("parties") or 0)) if is_under_way else len(present)
    noun = "device" if fleet.is_fleet(run) else "site"
    sites = format_count(n_sites, noun) if n_sites else "the sites"

    if not is_under_way:
        text = f"Requested from {sites}"
    elif run.virtual:
        text = f"Simulated as {sites}"
    else:
        text = f"Held by {sites}"

    sources = _list_sources(run)
    distinct_sources = list(dict.fromkeys(sources.values()))
    names = [_name_holder(run, party, sources.get(party, "") if len(distinct_sources) > 1 else "") for party in present]
    if names:
        text += f": {_list_names(names)}" if len(names) == n_sites else f", among them {_list_names(names[:3])}"

    sentences = [text]
    if len(distinct_sources) == 1:
        sentences.append(f"the {'source' if run.virtual else 'dataset'} is {distinct_sources[0]!r}")
    if absent:
        sentences.append(f"left out: {_list_names([facts.name_party(run, party) for party in absent])}")
    return " ".join(map(_as_sentence, sentences))


def _list_sources(run: SavedRun) -> dict[str, str]:
    """Return each party's dataset, or in a simulation its file without the options. The key "" stands for all parties."""
    if not run.virtual:
        return facts.get_placement(run, "datasets")

    sites = get_table(get_table(facts.read_settings(run), "data"), "sites")
    sources = {party: str(get_table(sites, party).get("path") or "") for party in sites}
    for source, parties in facts.list_datasets(run).items():
        without_options = Source.parse(source).rewrite_query("")
        if parties:
            sources |= dict.fromkeys(parties, without_options)
        elif not sources:  # a pattern's files, which are listed by site, say more than the pattern
            sources[""] = without_options
    return sources


def _name_holder(run: SavedRun, party: str, source: str) -> str:
    """Return a party's machine, with its role in a vertical run and with its source."""
    machine = facts.get_placement(run, "hosts").get(party, party)
    role = ""
    if facts.get_kind(run).layout == "vertical":
        simulated_roles = get_table(get_table(facts.read_settings(run), "data"), "roles")
        simulated_role = "host" if party in get_table(simulated_roles, "host") else ""
        role = facts.get_placement(run, "roles").get(party, simulated_role)

    remarks = ", ".join(filter(None, [role, source]))
    return f"{machine} ({remarks})" if remarks else machine


# What was disclosed


def _introduce_leaks(run: SavedRun) -> str:
    """Return the sentences that say whether the leaks have happened."""
    status = facts.get_status(run)
    if run.virtual:
        caveat = "" if run.statement is None else run.statement.caveat
        return f"{caveat} The parties were only simulated. With real ones, this would hold:".strip()
    if facts.has_started(run) is False:
        return f"The run has not started yet. {_BEFORE_START} If it starts, this will hold:"
    if facts.has_started(run) is None:
        return "If the run has started, this holds:"
    if status in facts.ENDED and status != "completed":
        return "The run ended early, but what it had sent by then stays disclosed."
    return ""


def _list_leaks(run: SavedRun) -> list[str]:
    """Return what each party can learn, as clauses with the worst first, and with the machines that have the roles."""
    statement = run.statement
    if statement is None or not statement.exposure:
        return [_NOT_RECORDED, *disclosures.list_largest(run)]

    # The statement follows from the plan alone, which need not fix the number of sites in a sum.
    sum_sizes = [value or 0 for _, value in metric_series.series(run.records, "contributors")]
    is_among_many = bool(sum_sizes) and min(sum_sizes) > 2
    clauses = statement.exposure_among_many if is_among_many else statement.exposure

    if facts.get_placement(run, "hosts").get("server") == "hub":
        return [clause.replace(THE_SERVER, HUB_OPERATOR) for clause in clauses]

    def add_machines(mention: re.Match[str]) -> str:
        return f"{mention[1]} {disclosures.name_role(run, mention[2])}"

    return [re.sub(r"\b(the|each) (guest|host|dealer|server)\b(?!')", add_machines, text, count=1) for text in clauses]


def _describe_protection(statement: Statement) -> str:
    """Return the guarantee and the remedy. DP is given by its parameters, because its full text can fill half a page."""
    sentences = [statement.guarantee]
    if statement.dp:
        claims = "; ".join(claim.format(claim.epsilon) for claim in statement.dp)
        sentences = [f"differential privacy with {claims}"]
        sentences += [f"with the earlier runs: {guarantee}" for guarantee in statement.model_guarantees]
        sentences += [*statement.rating.warnings, statement.visibility]

    if statement.remedy:
        sentences.append(f"the remedy is {statement.remedy}")
    return " ".join(_as_sentence(sentence) for sentence in sentences if sentence)
