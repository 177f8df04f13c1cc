"""The features of a starter plan, the variables that it derives, and the rows that it holds out."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from hansa.config.registry import PRETRAINED
from hansa.core.study.definitions import MAX_NAME_CHARS
from hansa.core.study.study import MAX_OPTIONAL_COLUMNS, MAX_VARIABLES
from hansa.core.table.spelling import fold
from hansa.data.key_names import KEY, PERSON_KEY, is_named
from hansa.data.option_values import parse_list
from hansa.data.readers.categorical_columns import FEW_CATEGORIES, MAX_CATEGORIES
from hansa.data.readers.formats.class_folders import PATH
from hansa.errors import DataError, join_names, nearest
from hansa.starter.choices import IDENTIFIER, Choice, choose_use, find_person_keys
from hansa.starter.codes import MIN_LISTED_PEOPLE, Levels, choose_levels, list_frequent_codes, measure_unlisted
from hansa.starter.data_table import Located
from hansa.starter.embeddings import IMAGES, choose_for_text, is_free_text, leave_out_text
from hansa.starter.guesses import Guess, guess_forecast, guess_no_person, guess_person
from hansa.starter.image_columns import ImageColumns
from hansa.starter.site_columns import SiteColumn
from hansa.starter.times import PART_RANGES, Clock, find_clocks, find_row_order

_VERBS: Final = {"drop": "Left out", "embed": "Embedded", "encode": "Categorical", "group": "Split by", "keep": "Kept"}
_MAX_LISTED: Final = 8


@dataclass
class Inputs:
    """What a plan makes of the columns other than its target.

    Args:
        sites: the sites' names.
        columns, choices: the columns, and what becomes of each, by name.
        split_by: the plan's option; empty for a random split.
        split_key: the identifier by which a random split holds rows out; empty if their content must serve.
        split_reason: why the latest rows are held out, or why they are not although the rows are in the order of time.
        variables: the SQL of the derived features.
        codebook: the entries that the user need not supply.
        levels: the levels of each categorical feature of a plan without DP.
        person_key: the column that identifies people, whether or not it splits the rows.
        guesses: the choices that the data could not decide.
        find_image_persons: returns the person of each row of a site, if the images name the persons.
    """

    sites: Sequence[str]
    columns: Mapping[str, SiteColumn]
    choices: dict[str, Choice] = field(default_factory=dict)
    split_by: str = ""
    split_key: str = ""
    split_reason: str = ""
    variables: dict[str, str] = field(default_factory=dict)
    codebook: dict[str, Any] = field(default_factory=dict)
    levels: dict[str, Levels] = field(default_factory=dict)
    person_key: SiteColumn | None = None
    guesses: list[Guess] = field(default_factory=list)
    find_image_persons: Callable[[str], Sequence[str]] | None = None

    def list_holders(self, site: str, n_rows: int) -> Sequence[object]:
        """Return whose each row of a site is. Where nothing says so, each row is a person."""
        if self.find_image_persons is not None:
            return self.find_image_persons(site)

        column = next((column for column in self.columns.values() if site in column.by_site), None)
        persons = None if column is None else column.list_persons(site, self.person_key)
        return persons or range(n_rows)

    def count_people_by_site(self, column: SiteColumn) -> dict[str, Counter[str]]:
        """Return the number of people with each of a column's values, at each site."""
        people = {}
        for (site, part), rows in zip(column.by_site.items(), column.site_counts, strict=True):
            holders = self.list_holders(site, len(part))
            if isinstance(holders, range):
                people[site] = rows
            else:
                pairs = dict.fromkeys(zip(part.to_list(), holders, strict=True))
                people[site] = Counter(str(cell) for cell, _ in pairs if cell is not None)
        return people

    @property
    def person(self) -> SiteColumn | None:
        """The column by whose groups the rows are split, if every site has it."""
        kind, _, name = self.split_by.partition(":")
        columns = [column for column in self.columns.values() if kind == "group" and fold(column.name) == fold(name)]
        return next((column for column in columns if len(column.parts) == len(self.sites)), None)

    @property
    def kept(self) -> list[SiteColumn]:
        """The columns that are features themselves."""
        return [
            column for name, column in self.columns.items() if name in self.choices and self.choices[name].is_feature
        ]

    @property
    def features(self) -> list[str]:
        """The columns and variables from which the model predicts."""
        return [*(column.name for column in self.kept), *self.variables]

    @property
    def has_measurements(self) -> bool:
        """Whether a feature is a number that has more than two values, or may have for all that is known."""
        for column in self.kept:
            is_number = self.choices[column.name].action == "keep" and column.kinds <= {"integer", "real", "date"}
            if is_number and len(column.counts) not in (1, 2):
                return True
        return bool(self.variables)

    @property
    def embeddings(self) -> dict[str, str]:
        """The backbone of each column of images or texts."""
        return {name: choice.backbone for name, choice in self.choices.items() if choice.backbone}

    @property
    def optional(self) -> dict[str, list[str]]:
        """The features that some sites lack, each with those sites."""
        lacking = {column.name: [site for site in self.sites if site not in column.by_site] for column in self.kept}
        return {name: sites for name, sites in lacking.items() if sites}

    @property
    def preparation(self) -> dict[str, Any]:
        """The options for the plan's ``[preparation]`` table."""
        # A site that lacks a dropped column would suspect a misspelling, and the list of features excludes it anyway.
        lacking = {name for name, column in self.columns.items() if len(column.parts) < len(self.sites)}
        options = {
            "drop": [name for name, choice in self.choices.items() if choice.action == "drop" and name not in lacking],
            "encode": [name for name, choice in self.choices.items() if choice.action == "encode"],
            "dates": [column.name for column in self.kept if column.kinds == {"date"}],
            "split_by": self.split_by,
            "split_key": self.split_key,
        }
        return {option: value for option, value in options.items() if value}

    def summarize(self) -> list[str]:
        """Return one line for each kind of choice."""
        groups = defaultdict[tuple[str, str], list[str]](list)
        for name, choice in sorted(self.choices.items(), key=lambda item: item[1]):
            reason = choice.reason
            if choice.backbone:
                reason += f", read by {choice.backbone.removeprefix(PRETRAINED)}"
            if reason:
                groups[_VERBS[choice.action], reason].append(name)
        for name, sites in self.optional.items():
            groups["Optional", f"missing at {join_names(sites)}"].append(name)

        lines = [f"{verb}: {join_names(names, _MAX_LISTED)} ({reason})" for (verb, reason), names in groups.items()]
        lines += self._summarize_levels()
        if self.variables:
            lines.append(f"Derived: {join_names(list(self.variables), _MAX_LISTED)}")
        if self.split_reason:
            lines.append(self.split_reason)
        return lines

    def _summarize_levels(self) -> list[str]:
        """Return what the codebook discloses, and how many rows have a value that the model will not know."""
        lines = []
        listed = [f"{len(levels.listed) - 1:,} of {name}" for name, levels in self.levels.items() if levels.listed]
        if listed:
            where = " across two or more sites" if len(self.sites) > 1 else ""
            lines.append(
                f"Listed levels: {join_names(listed, _MAX_LISTED)} (at least {MIN_LISTED_PEOPLE} people hold each{where})."
                " The hub and every site can read them in the plan. The model ignores any other level, so write the"
                " plan again when new ones become common"
            )

        shares = {name: levels.share_without for name, levels in self.levels.items() if levels.share_without}
        worst_first = sorted(shares, key=lambda name: -shares[name])
        if worst_first:
            parts = [f"{_format_share(shares[name])} in {name}" for name in worst_first]
            lines.append(
                f"Rows without a level: {join_names(parts, _MAX_LISTED)} (too few people or sites have their value)"
            )
        return lines


def _format_share(share: float) -> str:
    return f"{share:.0%}" if share >= 0.01 else "under 1%"


def choose_inputs(
    columns: Mapping[str, SiteColumn],
    target: SiteColumn,
    located: Located,
    *,
    private: bool,
    described: Collection[str],
    text: Sequence[str],
    is_vertical: bool = False,
    foreign: Collection[str] = (),
) -> Inputs:
    """Choose the features and the split.

    Args:
        columns: all columns but the target, by their folded names.
        target: the column to predict, which every site has.
        located: the sites' tables. The modelling options of the user's source take precedence.
        private: whether the plan has differential privacy.
        described: the columns in the user's codebook.
        text: the columns that the user wants to be read as free text.
        is_vertical: whether the plan is vertical. It then has no backbone, and hides its split column from variables.
        foreign: the folded names of the other parties' columns in a vertical plan, which no variable may read or hide.
    """
    stated = located.options
    by_name = {column.name: column for column in columns.values()}
    inputs = Inputs(list(target.by_site), by_name, split_by=stated.get("split_by", ""))
    if located.are_class_folders and not text:  # their reader keeps each person's images together by itself
        inputs.choices[PATH] = IMAGES
        return inputs

    # A vertical party's source keeps its list of features, and applies it itself.
    listed = [] if is_vertical else parse_list(stated.get("features", ""))
    requested = [_require_column(name, columns) for name in listed]

    decided = [*parse_list(stated.get("drop", "")), *parse_list(stated.get("encode", "")), *described, *text]
    undecided = [column for column in requested or columns.values() if fold(column.name) not in map(fold, decided)]
    image_columns = ImageColumns(inputs.sites, located.folders)
    images = image_columns.select(undecided)
    if images and is_vertical:
        name = images[0].name
        raise DataError(
            f"column '{name}' names images, which a vertical plan cannot read; add ?drop={name} to its table"
        )

    # A repeated image looks like a person's key, but a feature cannot also split the rows.
    others = {key: column for key, column in columns.items() if all(column is not image for image in images)}
    _choose_uses(inputs, others, target, stated)
    inputs.choices |= {column.name: IMAGES for column in images}
    if not is_vertical:
        _choose_texts(
            inputs, located, described, [*text, *(column.name for column in requested if is_free_text(column))]
        )

    has_fixed_split = "split_by" in stated
    if images and not has_fixed_split:
        has_fixed_split = _split_by_image_persons(inputs, image_columns, images[0])

    readable = [by_name[name] for name, choice in inputs.choices.items() if choice.action in ("keep", "time")]
    clocks = find_clocks([column for column in readable if len(column.parts) == len(inputs.sites)])
    order = find_row_order(clocks)
    if order is not None and not has_fixed_split:
        _hold_out_latest(inputs, order, private=private)

    if requested or images:
        named = [*text, *parse_list(stated.get("encode", ""))]
        wanted = {fold(name) for name in (*(column.name for column in requested or images), *named)}
        _keep_only(inputs, wanted, beside_images=not requested)
        clocks = [clock for clock in clocks if wanted.issuperset(map(fold, clock.columns))]

    if private:
        _declare_categorical(inputs, set(map(fold, described)))
    for name in list(inputs.optional)[MAX_OPTIONAL_COLUMNS:]:
        inputs.choices[name] = Choice("drop", "not at every site")
    if not private and not is_vertical:
        _list_levels(inputs, set(map(fold, described)))

    if not is_vertical and inputs.split_by in ("", "random"):
        inputs.split_key = _find_row_identifier(inputs)

    unreadable = set(foreign)
    if is_vertical:
        unreadable.add(fold(inputs.split_by.partition(":")[2]))

    taken = {*columns, *foreign, fold(target.name)}
    for clock in clocks:
        if unreadable.isdisjoint(map(fold, clock.columns)):
            _derive_calendar(inputs, clock, taken, private=private)
    return inputs


def _require_column(name: str, columns: Mapping[str, SiteColumn]) -> SiteColumn:
    if fold(name) not in columns:
        names = [column.name for column in columns.values()]
        raise DataError(f"features names '{name}', which is the target or no column; {nearest(name, names)}")
    return columns[fold(name)]


def _split_by_image_persons(inputs: Inputs, image_columns: ImageColumns, column: SiteColumn) -> bool:
    """Leave the split to the persons that the sites will find in the images, and return whether they will find any."""
    key = inputs.person
    if key is not None and is_named(PERSON_KEY, key.name):
        return False

    inputs.split_reason = image_columns.describe_persons(column)
    if not inputs.split_reason:
        return False

    # A key of another name may be that of a study or a series, of which a patient has several.
    if key is not None:
        inputs.choices[key.name] = IDENTIFIER
    inputs.split_by = ""
    inputs.guesses = []
    inputs.find_image_persons = partial(image_columns.list_persons, column)
    return True


def _keep_only(inputs: Inputs, wanted: Collection[str], *, beside_images: bool) -> None:
    """Leave out the features whose folded names are not ``wanted``.

    The columns beside images are often further findings, which would give the target away.
    """
    others = [column.name for column in inputs.kept if fold(column.name) not in wanted]
    reason = "not among the source's features"
    if beside_images:
        reason = f"to use one beside the images, add ?features={','.join(inputs.embeddings)},COLUMN to --data"

    inputs.choices |= dict.fromkeys(others, Choice("drop", reason))


def _choose_uses(
    inputs: Inputs, columns: Mapping[str, SiteColumn], target: SiteColumn, stated: Mapping[str, str]
) -> None:
    """Decide on each column, and split by the person if there is one."""
    split, _, split_name = inputs.split_by.partition(":")
    dropped = parse_list(stated.get("drop", ""))
    encoded = parse_list(stated.get("encode", ""))
    roles = [stated.get(option, "") for option in ("weight", "event", "exposure")]
    reserved = set(map(fold, [split_name, *dropped, *roles]))
    undecided = [column for key, column in columns.items() if key not in reserved]

    candidates = [column for column in undecided if fold(column.name) not in map(fold, encoded)]
    keys = find_person_keys(candidates, target)
    person = keys[0] if keys else None
    split_column = columns.get(fold(split_name))
    if split == "group" and split_column is not None and len(split_column.parts) == len(inputs.sites):
        person = split_column

    inputs.person_key = person
    key_names = {key.name for key in keys}
    for column in undecided:
        is_key = column.name in key_names
        inputs.choices[column.name] = IDENTIFIER if is_key else choose_use(column, len(inputs.sites), person)

    if split == "time" and split_column is not None:
        inputs.choices[split_column.name] = Choice("time")
    if person is not None and not split:
        inputs.choices[person.name] = Choice("group", "a person's rows stay together")
        inputs.split_by = f"group:{person.name}"

    inputs.guesses += [guess_person(key.name) for key in keys if not is_named(PERSON_KEY, key.name)]
    if not inputs.split_by:
        features = [column for column in candidates if inputs.choices[column.name].is_feature]
        inputs.guesses += [guess_no_person(column.name) for column in features if _holds_many_keys(column)]

    spellings = {key: column.name for key, column in columns.items()}
    for name in encoded:
        inputs.choices[spellings.get(fold(name), name)] = Choice("encode")
    for name in dropped:
        inputs.choices[spellings.get(fold(name), name)] = Choice("drop")


def _holds_many_keys(column: SiteColumn) -> bool:
    return is_named(KEY, column.name) and len(column.counts) > FEW_CATEGORIES


def _find_row_identifier(inputs: Inputs) -> str:
    """Return a column that identifies each row at every site; empty if there is none.

    Unlike its content, a row's identifier stays the same when a value is corrected or a feature is added.
    """
    for name, choice in inputs.choices.items():
        column = inputs.columns.get(name)
        if choice != IDENTIFIER or column is None or len(column.parts) < len(inputs.sites):
            continue

        # A number that only counts the lines changes when the file is sorted anew, so the name must say that it is a key.
        is_key = (is_named(KEY, name) or is_named(PERSON_KEY, name)) and not fold(name).startswith("row")
        sizes = zip(map(len, column.site_counts), map(len, column.parts), strict=True)
        is_unique = all(0 < n_values == n_rows for n_values, n_rows in sizes)  # a catalogue has no rows that could tell
        if is_key and is_unique:
            return name
    return ""


def _choose_texts(inputs: Inputs, located: Located, described: Collection[str], text: Sequence[str]) -> None:
    """Embed free text if the user asks for it or nothing else is left.

    Notes are often written once the outcome is known, so using them unasked would overrate many a model.
    """
    stated = [name for option in ("drop", "encode") for name in parse_list(located.options.get(option, ""))]
    decided = set(map(fold, [*stated, *described]))
    candidates = {}
    for name, column in inputs.columns.items():
        is_open = name in inputs.choices and inputs.choices[name].action != "time" and fold(name) not in decided
        if is_open and len(column.parts) == len(inputs.sites):
            candidates[fold(name)] = column

    embedded = inputs.embeddings
    free_texts = {
        column.name: column for column in candidates.values() if column.name not in embedded and is_free_text(column)
    }
    if not text and all(column.name in free_texts for column in inputs.kept):
        text = list(free_texts)
    for name, column in free_texts.items():
        if inputs.choices[name].action == "drop":
            inputs.choices[name] = leave_out_text(column)

    for name in text:
        if fold(name) not in candidates:
            names = [column.name for column in candidates.values()]
            raise DataError(f"--text names '{name}', which is not a feature of every site; {nearest(name, names)}")
        column = candidates[fold(name)]
        inputs.choices[column.name] = choose_for_text(column)

    # Repeated texts look like a person's key, but a feature cannot also split the rows.
    if inputs.person_key is not None and inputs.person_key.name in inputs.embeddings:
        inputs.person_key = None
    inputs.guesses = [guess for guess in inputs.guesses if guess.value.removeprefix("group:") not in inputs.embeddings]
    if "split_by" not in located.options and inputs.split_by.partition(":")[2] in inputs.embeddings:
        inputs.split_by = ""
        inputs.split_reason = "Split at random: the same text is in several rows, so new ones may score worse"


def _list_levels(inputs: Inputs, described: Collection[str]) -> None:
    """Put the common levels of the categorical features into the codebook of a plan without DP.

    Raises:
        DataError: the user has asked to encode a column that has too many levels for a site, and no common ones.
    """
    for column in inputs.kept:
        choice = inputs.choices[column.name]
        is_categorical = choice.action == "encode" or (choice.action == "keep" and "string" in column.kinds)
        if not is_categorical or fold(column.name) in described or not column.counts or "date" in column.kinds:
            continue

        codes = list(choice.codes)
        if not codes and len(column.counts) > MAX_CATEGORIES:
            codes = list_frequent_codes(column, inputs.person_key)
            if not codes:
                raise DataError(
                    f"column '{column.name}' has {len(column.counts):,} categories, of which hardly any is common, and"
                    f" sites refuse more than {MAX_CATEGORIES:,}; remove it from encode, or group its values in the file"
                )

        if codes:
            levels = Levels(codes, measure_unlisted(column, codes))
        elif any(part.order for part in column.parts):  # a sorted list would replace the order that the source declares
            continue
        else:
            levels = choose_levels(column, inputs.person_key)

        inputs.levels[column.name] = levels
        if levels.listed:
            inputs.codebook[column.name] = {"categories": list(levels.listed)}


def _declare_categorical(inputs: Inputs, described: Collection[str]) -> None:
    """Name the columns of a private plan that hold categories. Epsilon would not cover a list, so its run learns them."""
    optional = inputs.optional
    for name, choice in inputs.choices.items():
        if fold(name) in described or not choice.is_feature:
            continue

        if described and (choice.codes or name in optional):  # these would need the setup that a codebook avoids
            reason = "too many codes without a public list" if choice.codes else "not at every site"
            inputs.choices[name] = Choice("drop", reason)
        elif choice.codes:
            inputs.choices[name] = Choice("encode", "codes; the run finds out which of them are frequent")
        elif choice.action == "keep" and "string" in inputs.columns[name].kinds:
            inputs.choices[name] = Choice("encode")  # so that no row of a nearly empty column decides its type


def _hold_out_latest(inputs: Inputs, order: Clock, *, private: bool) -> None:
    """Split by time if that is possible, and record why or why not."""
    finding = f"the rows are ordered by {join_names(order.columns)}"
    split_by = order.choose_split()

    # The plan's group is also the person whom the nodes' thresholds count, so time must not take its place.
    obstacle = ""
    if inputs.split_by:
        obstacle = "whole people are held out"
    elif private:
        obstacle = "differential privacy needs a random split"
    elif not split_by:
        obstacle = "no one column has the time of every row"

    if obstacle:
        inputs.split_reason = f"Not split by time: {finding}, but {obstacle}, so later rows may score worse"
        return

    inputs.split_by = split_by
    inputs.guesses.append(guess_forecast())
    inputs.split_reason = f"Held out: the latest rows ({finding}, so a random split would overrate the model)"
    if len(order.columns) == 1:
        inputs.choices[order.columns[0]] = Choice("time")


def _derive_calendar(inputs: Inputs, clock: Clock, taken: set[str], *, private: bool) -> None:
    """Add the parts of the calendar as variables, under names that are not ``taken``, since those would hide a column."""
    source = clock.columns[0]
    if not all(map(str.isprintable, clock.columns)):  # SQL cannot name such a column
        return

    # Where the time itself is no feature, the year and the month still let the model follow a trend.
    parts = clock.derive_parts(with_year=not private and not inputs.choices[source].is_feature)
    if len(inputs.variables) + len(parts) > MAX_VARIABLES:
        return

    prefix = source[: MAX_NAME_CHARS // 2] if len(clock.columns) == 1 else "date"
    for part, sql in parts.items():
        name = f"{prefix}_{part}"
        while fold(name) in taken:
            name += "_"
        taken.add(fold(name))

        inputs.variables[name] = sql
        if private:
            inputs.codebook[name] = {"range": list(PART_RANGES[part])}
