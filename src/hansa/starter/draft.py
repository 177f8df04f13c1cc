"""The text of a starter plan, and a summary of its choices.

A plan is sent to every site, so it holds the names of columns but no range or rare value. Its only values of rows are the
name of the event, the common levels of :mod:`hansa.starter.codes`, and the classes of :mod:`hansa.starter.classes`.
A private plan lists no level of a feature.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

from hansa.config import extras, validation
from hansa.config.checkpoints import pin
from hansa.config.registry import PRETRAINED
from hansa.config.source_strings import Source
from hansa.config.toml import inline, to_toml
from hansa.core.backbone import DEFAULT_IMAGE_BACKBONE
from hansa.core.plurals import format_count
from hansa.core.study.study import MAX_TARGETS
from hansa.core.table.spelling import fold
from hansa.data.option_values import parse_list
from hansa.data.readers.categorical_columns import sort_categories
from hansa.data.readers.detection.categories import align_vocabularies
from hansa.data.readers.formats.class_folders import LABEL, PATH, SUBFOLDER
from hansa.data.signature.comparison import compare_sites
from hansa.data.signature.site_values import SiteValues
from hansa.errors import DataError, join_names, nearest
from hansa.plan.parsing import STARTER_MARK
from hansa.plan.plan import Plan, parse
from hansa.plan.preparation import AUTO, BENDS, NON_NEGATIVE, OUTCOME_OPTIONS
from hansa.starter.choices import CONSTANT
from hansa.starter.classes import list_common_classes
from hansa.starter.data_table import STAND_IN_SITES, Located, locate_tables
from hansa.starter.equal_rows import are_rows_distinct
from hansa.starter.event import Event, choose_event
from hansa.starter.findings import (
    Findings,
    find_separator,
    read_finding_columns,
    read_listed_findings,
    summarize_findings,
)
from hansa.starter.follow_up import choose_horizon
from hansa.starter.guesses import Guess, guess_amount, guess_findings, guess_site
from hansa.starter.head import format_head
from hansa.starter.headers import list_header_columns, read_header
from hansa.starter.inputs import Inputs, choose_inputs
from hansa.starter.names import name_after
from hansa.starter.refusals import (
    leave_out_refused_numbers,
    list_needed_classes,
    require_amounts,
    require_outcomes,
    warn_of_small_sites,
)
from hansa.starter.site_columns import (
    SiteColumn,
    ignore_step,
    list_published_columns,
    read_columns,
    warn_of_other_spellings,
)
from hansa.starter.task import choose_task, find_stated_task, has_rare_numbers, list_task_guesses
from hansa.starter.vertical.draft import VerticalDraft, draft_vertical
from hansa.starter.vertical.tables import read_party_tables

if TYPE_CHECKING:
    from hansa.deployment.wire.catalogue import DatasetEntry, NodeEntry

_METHOD: Final = """\
[protocol]
name = "boosting"         # for a linear model or an MLP: "fedavg"

[learner]
name = "boosted_trees"    # with "fedavg": "{linear}" or "mlp"

[[aggregation]]
name = "secure_sum"       # hides each site's part of a sum, but not the total
"""
_PRIVATE_METHOD: Final = """\
[protocol]
name = "fedavg"           # for boosted trees: hansa init --model trees
rounds = 30

[learner]
name = "{linear}"{padding}# each site trains it with DP-SGD

[[aggregation]]
name = "secure_sum"       # hides each site's part of a sum, but not the total
"""
_PRIVACY: Final = """\
[privacy]
epsilon = 3.0             # the budget of the whole run
unit = "example"          # protects a person, not a whole site
# The run learns ranges and categories with a part of the budget. Public ones under [codebook] save that part.
"""
_BENDS_LINE: Final = f"\n{BENDS} = true              # each number's distance from its mean is a further input\n"
_MAX_CLASSES: Final = 12
_MAX_LINE_CHARS: Final = 120
_LARGE_BYTES: Final = 4_000_000
"""Smaller tables take a moment, and need no report of the progress."""


@dataclass(frozen=True)
class Draft:
    """A starter plan.

    Args:
        target: the column to predict.
        inputs: what becomes of the other columns.
        preparation, data: the plan's tables; ``data`` is empty if the submitter has no file.
        private: whether the plan has differential privacy.
        codebook: the entries that the user gave.
        checkpoints: the digest of each backbone.
        are_class_folders: whether the tables list folders of images.
        event: the class that the plan chose as its ``positive_class``, if any.
        model: ``"linear"`` or ``"trees"``; empty if the features decide.
        classes: the classes that the plan lists; none if the run finds them.
        guesses: the choices that the data could not decide.
        follow_up: the lines on a survival model's horizon and events.
        findings: the model's outputs, if it has several. ``target`` is then the first column that they come from.
    """

    target: SiteColumn
    inputs: Inputs
    preparation: Mapping[str, Any]
    data: Mapping[str, Any]
    private: bool
    codebook: Mapping[str, Any]
    checkpoints: Mapping[str, str] = field(default_factory=dict)
    are_class_folders: bool = False
    event: Event | None = None
    model: str = ""
    classes: Sequence[str] = ()
    guesses: Sequence[Guess] = ()
    follow_up: Sequence[str] = ()
    findings: Findings | None = None

    @property
    def is_linear(self) -> bool:
        """Whether the model is linear, which suits a backbone's many correlated features, and loses least to DP's noise."""
        if self.model or self.findings:
            return self.model != "trees"
        if "exposure" in self.preparation:  # only trees fit rates
            return False
        return bool(self.inputs.embeddings) or (self.private and self.preparation["task"] != "auto")

    @property
    def has_rows(self) -> bool:
        """Whether the plan names tables on which it can be simulated."""
        return bool(self.data)

    @property
    def has_classes(self) -> bool:
        """Whether the target's own values are the classes."""
        is_classification = self.preparation["task"] == "classification"
        return is_classification and "threshold" not in self.preparation and self.findings is None

    @property
    def method(self) -> str:
        """What the plan trains, and how."""
        model = "a linear model" if self.is_linear else "boosted trees"
        return f"{model} with secure aggregation"

    def to_json(self) -> dict[str, Any]:
        """Return the main choices as plain data."""
        chosen: dict[str, Any] = {
            "target": self.target.name,
            "features": self.inputs.features,
            "preparation": self.preparation,
        }
        if self.findings:
            chosen["targets"] = self.findings.names
        if self.inputs.embeddings:
            chosen["embeddings"] = self.inputs.embeddings
        return chosen

    def to_toml(self) -> str:
        """Return the plan's text."""
        name = name_after(self.target.name)
        purpose = f"Train a model that predicts {self.target.name[:200]}."
        if "event" in self.preparation:
            name = name_after(self.preparation["event"])
            purpose = f"Train a model that predicts the risk of {self.preparation['event'][:200]}."

        if self.are_class_folders:
            name = "images"
            purpose = "Train a model that classifies images."

        if self.findings:
            name = "findings"
            purpose = f"Train a model that predicts {format_count(len(self.findings.names), 'finding')}."

        head = to_toml({"name": name, "purpose": purpose})
        if self.private and self.is_linear and not self.model:
            head += STARTER_MARK
        head += (
            _format_names("targets", self.findings.names) if self.findings else to_toml({"target": self.target.name})
        )
        head += _format_names("features", self.inputs.features)
        if self.inputs.optional:
            head += _format_names("optional_columns", list(self.inputs.optional))

        blocks = [head]
        if self.checkpoints:
            header = "[embeddings]              # a frozen network turns the column into features, at each site"
            blocks.append(to_toml({"embeddings": self.inputs.embeddings}).replace("[embeddings]", header, 1))
            blocks.append(to_toml({"checkpoints": self.checkpoints}))

        preparation = to_toml({"preparation": self.preparation}).replace(f"\n{BENDS} = true\n", _BENDS_LINE, 1)
        blocks += [self._format_method(), preparation]
        variables = {**(self.findings.variables if self.findings else {}), **self.inputs.variables}
        if variables:
            blocks.append(to_toml({"variables": variables}))
        if self.data:
            place = "folder" if self.are_class_folders else "file"
            header = f"[data]                    # for hansa simulate; at a node, the owner names the {place}"
            blocks.append(to_toml({"data": self.data}).replace("[data]", header, 1))
        if self.private:
            blocks.append(_PRIVACY)

        listed_classes = {self.target.name: {"categories": list(self.classes)}} if self.classes else {}
        codebook = {**listed_classes, **self.inputs.codebook, **self.codebook}
        if codebook:
            blocks.append(to_toml({"codebook": codebook}))
        return "\n".join(blocks)

    def _format_method(self) -> str:
        task = self.preparation["task"]
        linear = "linear" if task == "regression" or self.findings else "softmax"
        if not self.is_linear:
            return _METHOD.format(linear=linear)
        if self.private and not self.inputs.embeddings:
            return _PRIVATE_METHOD.format(linear=linear, padding=" " * (17 - len(linear)))

        classes = max(len(self.target.counts), 2) if self.has_classes else 2
        embeddings = len(self.inputs.embeddings)
        return format_head(
            list(map(len, self.target.parts)),
            classes=classes if task == "classification" else None,
            embeddings=embeddings,
            columns=len(self.inputs.features) - embeddings,
            private=self.private,
            targets=len(self.findings.names) if self.findings else 1,
            has_survival_times="event" in self.preparation,
        )

    def summarize(self) -> list[str]:
        """Return one line for each thing that was read or chosen."""
        table, row = ("folder", "image") if self.are_class_folders else ("table", "row")
        sites = format_count(len(self.target.parts), table)
        rows = sum(map(len, self.target.parts))
        read = f"Read {sites} with {format_count(rows, row)}" if rows else f"Read the published columns of {sites}"
        if "parties" in self.data:
            read += f"; a simulation divides it among {STAND_IN_SITES} parties, and a submitted run uses all sites"

        task = self.preparation["task"]
        columns = format_count(len(self.inputs.features), "column")
        if self.are_class_folders:
            columns = "the images"
        if self.findings:
            return [read, f"Predicts from {columns}", summarize_findings(self.findings), *self.inputs.summarize()]

        lines = [read, f"Predicts {self.target.name} ({task}) from {columns}"]
        if "event" in self.preparation:
            by_when = f"{self.target.name} = {self.preparation.get('horizon', 'a horizon that the run chooses')}"
            lines[1:] = [
                f"Predicts the risk of {self.preparation['event']} by {by_when}, from {columns}",
                *self.follow_up,
            ]
        if self.preparation.get(NON_NEGATIVE):
            lines.append(
                f"No value of {self.target.name} is negative, so no prediction will be (non_negative in the plan)"
            )
        if self.has_classes and rows:
            classes = sort_categories(align_vocabularies(self.target.site_counts).values())
            line = f"Classes: {join_names(self.classes or classes, _MAX_CLASSES)}"
            if self.classes and not self.private:
                line += " (a node would not name them all, so the plan lists them for the hub and every site to read"
                line += self._describe_omitted_rows() + ")"
            elif self.classes:
                line += (
                    " (the plan lists these names, which epsilon does not cover, and leaves out the rows of any other"
                    " class)"
                )
            lines.append(line)
        if self.event is not None:
            lines.append(self.event.summarize("in the plan"))
        return [*lines, *self.inputs.summarize()]

    def _describe_omitted_rows(self) -> str:
        """Return the clause on the rows whose class is too rare to be listed; empty if there are none."""
        spellings = align_vocabularies(self.target.site_counts)
        omitted = sum(count for text, count in self.target.counts.items() if spellings[text] not in self.classes)
        if not omitted:
            return ""
        return f"; it leaves out {format_count(omitted, 'row')} of rarer classes, unless you add those under [codebook]"


def _format_names(setting: str, names: Sequence[str]) -> str:
    """Return the TOML of a list of columns. A long one has a line for each, so that one is easy to remove."""
    line = f"{setting} = {inline(names)}\n"
    if len(line) <= _MAX_LINE_CHARS:
        return line

    entries = "".join(f"    {inline(name)},\n" for name in names)
    return f"{setting} = [\n{entries}]\n"


def starter_plan(
    data: Any,
    target: str | Sequence[str] = "",
    *,
    private: bool = False,
    codebook: Mapping[str, Any] | None = None,
    text: str | Sequence[str] = (),
    model: Literal["", "linear", "trees"] = "",
) -> Plan:
    """Return the plan that ``hansa init --data`` writes: boosted trees with secure aggregation, at all sites.

    Its ``features`` list what the model predicts from. Its ``preparation`` shows the task that was recognized, the split,
    and the columns that are left out, such as identifiers. For images or free text, it trains a linear model on the
    features of a frozen backbone, which this function downloads and pins.

    If several files share an identifier and only one has the target, the plan is vertical, and trains a scorecard. Its
    ``data.roles`` then hold the choices. To submit it, name the guest's node, as in ``roles={"guest": "bank"}``. If two
    named classes are about equally common, say which is bad, as in ``"bank.csv?positive_class=Bad"``. Otherwise this
    function warns, and the plan does not run.

    Args:
        data: the sites' tables, or just one of them: a source such as ``"sites/*.csv"``, a list of paths, a data frame,
            or a mapping from site names to frames. A plan cannot hold frames, so pass those to :func:`~hansa.simulate` too.
            A folder with one subfolder of images for each class counts as a table.
        target: the column to predict; folders of images need none. Several columns of 0 and 1, or one whose cells
            list findings, give one output for each finding.
        private: whether to protect each person by differential privacy, with an epsilon of 3. The model is then linear,
            with a bend at the mean of each number.
        codebook: the columns' public categories and ranges. A private plan spends a part of its budget on those that
            are not given.
        text: the columns of free text to predict from. By default, such text is used only if there is no other feature.
        model: ``"linear"`` or ``"trees"``, in place of the model that suits the data.

    Raises:
        ConfigError: a table cannot be read, or has no such target or no feature.
        MissingExtra: the libraries of a backbone are not installed.
    """
    text_columns = [text] if isinstance(text, str) else text
    draft = draft_from_tables(data, target, Path(), private=private, codebook=codebook, text=text_columns, model=model)
    if isinstance(draft, VerticalDraft):
        draft.warn_of_open_choice()

    plan, _ = parse(draft.to_toml(), {}, "the starter plan", Path())
    return plan


def draft_from_tables(
    data: Any,
    target: str | Sequence[str],
    folder: Path,
    *,
    private: bool = False,
    codebook: Mapping[str, Any] | None = None,
    text: Sequence[str] = (),
    model: str = "",
    horizon: float | None = None,
    published: Mapping[str, DatasetEntry] | None = None,
    on_step: Callable[[str], None] = ignore_step,
) -> Draft | VerticalDraft:
    """Draft a plan that is to be written into ``folder``; see :func:`starter_plan`.

    ``published`` has the catalogue's entry of each host of a vertical plan, by its node. If the files are large,
    ``on_step`` is told of each step before it begins.
    """
    validation.choice("model", model or "trees", ("linear", "trees"))
    tables = list(data.values()) if isinstance(data, Mapping) else data if isinstance(data, list | tuple) else [data]
    if not tables:
        raise DataError("a starter plan needs at least one site's table, such as 'sites/*.csv'")

    target, *further_targets = _list_targets(target)
    options: dict[str, Any] = {"private": private, "codebook": codebook or {}, "text": text, "model": model}

    if isinstance(tables[0], str | Path):
        arguments = [str(table) for table in tables]
        parties, outlines = read_party_tables(arguments, target, published)
        if parties and further_targets:
            raise DataError("these tables need a vertical plan, which predicts one column; name only one target")
        if parties and horizon is not None:
            raise DataError("these tables need a vertical plan, which predicts relative hazards; omit --horizon")
        if parties:
            return draft_vertical(parties, outlines, folder, **options)
        if published:
            raise DataError(
                f"a file and a published dataset make a vertical plan, so only the file may have '{target}'"
            )

        headers = {Path(path).stem: header for path in arguments if (header := read_header(Path(path)))}
        if len(headers) == len(arguments):
            columns = list_header_columns(headers)
            return _draft(columns, [target, *further_targets], Located(headers, {}, {}), horizon=horizon, **options)
        located = locate_tables(arguments, folder)
    else:
        names = map(str, data) if isinstance(data, Mapping) else (f"site-{index + 1}" for index in range(len(tables)))
        located = Located(dict(zip(names, tables, strict=True)), {}, {})

    if _count_bytes(located) < _LARGE_BYTES:
        on_step = ignore_step

    stated_target = located.options.pop("target", "")
    target = target or stated_target
    if located.are_class_folders:
        target = target or LABEL
        columns = _read_class_folders(located)
    else:
        columns = read_columns(located.sources, target, on_step=on_step)
    return _draft(columns, [target, *further_targets], located, horizon=horizon, on_step=on_step, **options)


def _count_bytes(located: Located) -> int:
    """Return the size of the sites' files."""
    paths = [Path(source.path) for source in located.sources.values() if isinstance(source, Source) and source.path]
    return sum(path.stat().st_size for path in paths if path.is_file())


def _list_targets(target: str | Sequence[str]) -> list[str]:
    """Return the distinct names of the targets; one empty name if there is none."""
    names = [target] if isinstance(target, str) else target
    return list({fold(name): name for name in names}.values()) or [""]


def _read_class_folders(located: Located) -> dict[str, SiteColumn]:
    """Return the paths and labels, and check that the user has named the right level of folders."""
    _require_backbones(
        [DEFAULT_IMAGE_BACKBONE]
    )  # reading needs a part of the extra, and one command should install all
    columns = read_columns(located.sources, "")

    labels = columns.get(LABEL, SiteColumn(LABEL))
    unlabelled = [site for site in located.sources if site not in labels.by_site]
    if unlabelled or len(labels.counts) < 2:
        raise DataError(
            f"found no classes to tell apart in {join_names(unlabelled or list(located.sources))}; name the folders that"
            " have one subfolder for each class, as 'sites/*' does for sites/north/normal/1.png, or tables that list"
            " each image's path and label"
        )

    # The people in a class folder are many, whereas the classes in a site's folder are few and repeat at the next site.
    subfolders = [str(cell or "").partition("/")[0] for cell in columns[SUBFOLDER].parts[0].to_list()]
    pairs = set(zip(labels.parts[0].to_list(), subfolders, strict=True))
    if len(located.sources) == 1 and all(subfolders) and len(set(subfolders)) < min(len(pairs), _MAX_CLASSES):
        warnings.warn(
            f"the plan takes {join_names(sorted(labels.counts), _MAX_CLASSES)} for the classes, but their subfolders have"
            " the same names; if they are the sites, add /* to the path and write the plan again",
            stacklevel=2,
        )
    return {PATH: columns[PATH], LABEL: labels}


def _require_backbones(backbones: Collection[str]) -> None:
    if backbones:
        extras.require("a plan for images or text", [extras.BACKBONES])


def draft_from_catalogue(
    nodes: Sequence[NodeEntry],
    name: str,
    target: str | Sequence[str],
    *,
    private: bool = False,
    text: Sequence[str] = (),
    model: str = "",
) -> Draft:
    """Draft a plan from the names and types of the columns that the nodes publish of a dataset."""
    target, *further_targets = _list_targets(target)
    datasets = find_published(nodes, name)
    columns = list_published_columns(datasets)
    located = Located(datasets, {}, {}, are_class_folders=columns.keys() == {PATH, LABEL, SUBFOLDER})
    target = target or next(iter(datasets.values())).target or (LABEL if located.are_class_folders else "")

    labelled = list(columns[fold(target)].by_site) if fold(target) in columns else []
    if len(labelled) == 1 < len(datasets):
        raise DataError(
            f"only {labelled[0]} has '{target}'; for a vertical plan, pass its file too: --data {labelled[0]}.csv --data {name}"
        )
    return _draft(columns, [target, *further_targets], located, private=private, codebook={}, text=text, model=model)


def find_published(nodes: Sequence[NodeEntry], name: str) -> dict[str, DatasetEntry]:
    """Return the datasets with a name whose columns the nodes publish, by node; raise ``DataError`` if there is none."""
    datasets = {
        node.name: dataset for node in nodes for dataset in node.datasets if dataset.name == name and dataset.columns
    }
    if not datasets:
        raise DataError(
            f"{name!r} is no file, and no node publishes the columns of such a dataset to you; an owner does so with"
            f" publish = true in [data.{name}] of node.toml, and confirms their names as hansa doctor shows"
        )
    return datasets


def _draft(
    columns: dict[str, SiteColumn],
    target_names: Sequence[str],
    located: Located,
    *,
    private: bool,
    codebook: Mapping[str, Any],
    text: Sequence[str],
    model: str,
    horizon: float | None = None,
    on_step: Callable[[str], None] = ignore_step,
) -> Draft:
    """Make the choices that the options of the user's source leave open."""
    sites = len(located.sources)
    shared = [column.name for column in columns.values() if len(column.parts) >= sites]
    for name in target_names:
        if not name and any(column.endswith((".0.role", ".0.from")) for column in shared):
            raise DataError("the files hold chats; to fine-tune a language model on them, name it with --base")
        if not name:
            raise DataError(f"name the column to predict with --target; columns: {join_names(shared)}")
        if fold(name) not in map(fold, shared):
            raise DataError(f"the target '{name}' is not a column of every site; {nearest(name, shared)}")

    if len(target_names) > MAX_TARGETS:
        raise DataError(f"a plan predicts at most {MAX_TARGETS} targets, not {len(target_names)}; name fewer")

    on_step(f"Choosing the features among {format_count(len(columns), 'column')}")
    taken = set(columns)
    targets = [columns.pop(fold(name)) for name in target_names]
    target = targets[0]
    located = _state_encoded_target(located, target)
    stated = located.options if horizon is None else {**located.options, "horizon": str(horizon)}
    has_findings = _has_findings(targets, stated, model)

    task = "classification" if has_findings else find_stated_task(stated) or choose_task(target)
    if task == "regression" and not private and fold(target.name) not in map(fold, codebook):
        require_amounts(target)
    if task == "auto":
        warnings.warn(
            f"without rows, it is unknown whether '{target.name}' holds classes; set task under [preparation]"
            ' to "classification" or "regression", so that no site has to guess',
            stacklevel=2,
        )

    if model == "linear" and task == "auto":
        raise DataError(f"a linear model must know whether '{target.name}' holds classes; pass a file with some rows")
    if model == "linear" and "exposure" in stated:
        raise DataError("only boosted trees fit rates here; omit --model linear")

    horizon, follow_up = choose_horizon(target, columns, stated, is_required=private or model == "linear")

    warn_of_other_spellings(list(columns.values()))
    inputs = choose_inputs(columns, target, located, private=private, described=codebook.keys(), text=text)
    leave_out_refused_numbers(inputs, private=private)
    if not inputs.features:
        raise DataError(". ".join(["no column is left to predict from", *inputs.summarize()]))

    lists_classes = fold(target.name) in map(fold, codebook)
    is_task_open = not (has_findings or find_stated_task(stated) or lists_classes or "positive_class" in stated)
    task_guesses = [] if has_findings or find_stated_task(stated) else list_task_guesses(target, task)
    may_be_amount = task == "classification" and is_task_open and not located.are_class_folders
    if may_be_amount and has_rare_numbers(target, inputs.count_people_by_site(target).values()):
        task = "regression"
        task_guesses = [guess_amount(target.name)]

    if not private and not has_findings:
        require_outcomes(target)
        warn_of_small_sites(target, inputs)

    findings = None
    if has_findings:
        findings = read_finding_columns(targets) if len(targets) > 1 else read_listed_findings(target, inputs, taken)

    data = dict(located.data)
    split, _, person = inputs.split_by.partition(":")
    if split == "group" and "partition" in data:  # a person's rows must also stay at one simulated party
        data["partition"] = {"name": "by_column", "column": person}

    backbones = [backbone.removeprefix(PRETRAINED) for backbone in inputs.embeddings.values()]
    _require_backbones(backbones)
    checkpoints = {name: pin(name) for name in dict.fromkeys(backbones)}

    stated_preparation = {option: value for option, value in stated.items() if option != "features"}
    preparation = {"task": task, **stated_preparation, **inputs.preparation}
    if horizon is not None:
        preparation["horizon"] = horizon

    guesses = list(task_guesses)
    if findings and len(targets) == 1:
        guesses.append(guess_findings(target.name))
    guesses += inputs.guesses
    guesses += [guess_site(name) for name, choice in inputs.choices.items() if choice == CONSTANT]

    draft = Draft(
        target=target,
        inputs=inputs,
        preparation=preparation,
        data=data,
        private=private,
        codebook=codebook,
        checkpoints=checkpoints,
        are_class_folders=located.are_class_folders,
        model=model,
        guesses=guesses,
        follow_up=follow_up,
        findings=findings,
    )
    if private and draft.is_linear and inputs.has_measurements:
        preparation[BENDS] = True
        draft = replace(draft, preparation=preparation)
    if not private:  # epsilon would not cover what these choices say about the rows
        draft = _add_choices_from_rows(draft)
    preparation = dict(draft.preparation)

    on_step("Comparing the sites' values")
    codes_outcome_alike = _warn_of_differences(draft)

    # Classes that the user's codebook lists are in the order that the user wants.
    if not draft.has_classes or lists_classes:
        return draft

    # If the sites code the outcome differently, a list of all their codes would keep the run from refusing them.
    if codes_outcome_alike:
        classes = list_common_classes(target, inputs) if private else list_needed_classes(target, inputs)
        draft = replace(draft, classes=classes)

    event = None if "positive_class" in stated else choose_event(target, draft.classes)
    if event is not None:
        draft = replace(draft, event=event, preparation={**preparation, "positive_class": event.name})
    return draft


def _add_choices_from_rows(draft: Draft) -> Draft:
    """Return the draft with the key of its split and the lower bound of its predictions, where the rows allow them."""
    preparation = dict(draft.preparation)
    lacks_key = "split_key" not in preparation and preparation.get("split_by", "random") == "random"
    if lacks_key and are_rows_distinct(draft.target, draft.inputs.kept):
        preparation["split_key"] = AUTO

    # Hazards and rates are positive by their formula.
    predicts_amount = preparation["task"] == "regression" and not preparation.keys() & {"event", "exposure"}
    if predicts_amount and _is_never_negative(draft.target):
        preparation[NON_NEGATIVE] = True
    return replace(draft, preparation=preparation)


def _is_never_negative(target: SiteColumn) -> bool:
    has_numbers = bool(target.values) and target.kinds <= {"integer", "real"}
    return has_numbers and all(values.min() >= 0 for values in target.values)


def _state_encoded_target(located: Located, target: SiteColumn) -> Located:
    """Turn the target's entry in the option ``encode`` into the task: a target whose values are categories has classes."""
    encoded = parse_list(located.options.get("encode", ""))
    features = [name for name in encoded if fold(name) != fold(target.name)]
    if len(features) == len(encoded):
        return located

    options = {"task": "classification", **located.options, "encode": ",".join(features)}
    if not features:
        del options["encode"]
    return located._replace(options=options)


def _has_findings(targets: Sequence[SiteColumn], stated: Mapping[str, str], model: str) -> bool:
    """Return whether the model has one output for each of several findings."""
    outcome_options = stated.keys() & set(OUTCOME_OPTIONS)
    if len(targets) == 1:
        return not outcome_options and model != "trees" and bool(find_separator(targets[0]))

    if model == "trees":
        raise DataError("boosted trees predict one target; omit --model trees, or name only one")
    if outcome_options:
        raise DataError(f"the option {min(outcome_options)} describes a single target; remove it, or name only one")
    return True


def _warn_of_differences(draft: Draft) -> bool:
    """Warn where the sites seem to mean different things by a column, and return whether they agree on the target."""
    target = draft.target
    columns = [*draft.inputs.columns.values(), target]
    kept = {column.name for column in draft.inputs.kept} - draft.inputs.embeddings.keys()
    unused = [name for name in draft.inputs.columns if name not in kept]

    categorical = list(draft.preparation.get("encode", ()))
    if draft.has_classes:
        categorical.append(target.name)

    sites = {}
    for site in target.by_site:
        cells = {column.name: column.by_site[site] for column in columns if site in column.by_site}
        sites[site] = SiteValues.of_columns(cells, target.name, categorical=categorical, unused=unused)

    differences = compare_sites(sites)
    lists_classes = fold(target.name) in map(fold, draft.codebook)
    outcome = () if lists_classes else differences.outcome
    for text in (*outcome, *differences.columns):
        warnings.warn(text, stacklevel=2)
    return not outcome
