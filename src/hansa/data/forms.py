"""The form in which a plan reads its data.

==============  =========================================================================================
``features``    float32 arrays, or token IDs: the default
``float64``     the features and regression targets unrounded, for a protocol or learner that declares ``reads_float64 = True``
``table``       the source's own typed columns, for a query
``source``      as ``float64``, but a table that yields no features is accepted, for a protocol that declares
                ``reads_source = True``: it needs only the ids, or applies a trained model's preprocessor
==============  =========================================================================================

Data is loaded before it is known which form a plan needs. Loading therefore yields features, and keeps the typed table
and the unrounded values beside them, in a :class:`~hansa.data.raw.RawData`. If a table yields no features, the error is
only recorded there, as ``raw.error``. :func:`choose_form` picks a plan's form, and :func:`convert_form` produces it, or
raises the recorded error if that form needs features. Horizontal data is ``Packed``, and vertical data is ``Columns``.

A plan's cohort and variables reach training through the source's option ``study``, before the features are encoded. A query
gets them from :func:`select_study`, which applies them to each party's table.

A plan whose driver both trains and queries reads its learner's form, and :func:`add_table` adds the table to each shard.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any, Final, Literal, TypeAlias, final

import numpy as np
import numpy.typing as npt
from msgspec import structs

from hansa.config.source_strings import Source
from hansa.core.capabilities import (
    OPTIONS,
    DataDescription,
    check_components,
    get_learner_facts,
    get_stage_facts,
    list_requirements,
)
from hansa.core.examples import Examples, Shard
from hansa.core.learner import Learner, SupportsGradients, SupportsPredict
from hansa.core.pipeline import stages
from hansa.core.protocol import get_protocol_facts
from hansa.core.rng import Key
from hansa.core.study import CohortSelector, Study, restrict_study
from hansa.core.table import Reading, Table
from hansa.data.dataset import Dataset, Partitioner
from hansa.data.federated import FederatedData, Packed
from hansa.data.partitioners import IID, ByColumn
from hansa.data.raw import RawData, SeparateTables
from hansa.data.read_context import ReadContext
from hansa.data.vertical import Columns
from hansa.errors import ConfigError, DataError, nearest
from hansa.plan import Plan
from hansa.plan.queries import list_driver_queries, only_queries
from hansa.plan.role_options import MISSING_FALLBACK

Form: TypeAlias = Literal["features", "float64", "table", "source"]

_MAX_KEPT_TABLES: Final = 64
"""With more parties than this, each one's table is selected anew, so that memory does not grow with their number."""


def choose_form(plan: Plan) -> Form:
    """Return the form that a plan's protocol and learner read."""
    if only_queries(plan):
        return "table"

    facts = get_protocol_facts(plan.protocol)
    if facts.reads_source:
        return "source"

    names_table = plan.data is not None or plan.study.predicted
    if names_table and plan.protocol.scaling_request.standardizes:  # float32 would round a column with a large offset
        return "float64"

    if facts.reads_float64 or ("learner" in plan.protocol.uses and get_learner_facts(plan.learner).reads_float64):
        return "float64"
    return "features"


def check_support(plan: Plan, data: FederatedData) -> list[str]:
    """Check that the plan's components support each other, its inputs and the options of ``data``.

    Returns:
        A warning for each setting or option that is unused but harmless.

    Raises:
        ConfigError: a component would ignore an option that changes the result.
    """
    options = _list_options(data)
    if plan.dp_unit or plan.protocol.scaling_request.imputes:
        options.discard("missing")  # under DP it would reveal that a row has a gap

    warnings = check_options(plan, options)
    if "missing" in options and "learner" in plan.protocol.uses:
        _check_model_handles_nan(plan.learner, data.example)

    return warnings


def check_options(plan: Plan, options: Collection[str] = ()) -> list[str]:
    """Do as :func:`check_support` does, for these keys of :data:`~hansa.core.capabilities.OPTIONS` in place of data."""
    query_warnings = [warning for query in list_driver_queries(plan) for warning in check_options(query, options)]
    if only_queries(plan) and plan.protocol.question is None:
        options = ()  # only the driver's queries read the data, and they have just been checked

    inputs = {f"inputs.{name}" for name in plan.inputs}
    data = DataDescription(options={*options, *(inputs & OPTIONS.keys())})
    warnings = check_components(plan.protocol, plan.learner, stages=stages(plan.aggregation), data=data)
    for stage in stages(plan.aggregation):
        facts = get_stage_facts(stage)

        # A user who names a secure sum may expect more of it than a sum of two can give.
        if facts.allows_two_parties and not plan.has_default_aggregation:
            query_warnings += facts.privacy_warnings
    return [*warnings, *dict.fromkeys(query_warnings), *_describe_unknown_inputs(plan)]


def _describe_unknown_inputs(plan: Plan) -> list[str]:
    """Return a warning for each input that nothing reads. It is no error, because the input still counts as an ancestor."""
    known = [name.removeprefix("inputs.") for name in OPTIONS if name.startswith("inputs.")]
    records = list_requirements(plan.protocol)
    if any(record.assumed for record in records):  # a protocol that declares nothing may read any input
        return []

    warnings = []
    for name in plan.inputs:
        is_read = name in known or any(f"inputs.{name}" in record.data_options for record in records)
        if not is_read:
            warnings.append(f"the protocol {records[0].name} does not use [inputs] {name}; {nearest(name, known)}")
    return warnings


def _check_model_handles_nan(learner: Learner, example: Examples) -> None:
    """Try the user's model on a row with a missing value, if Hansa's own loop would pass it such rows."""
    if not isinstance(learner, SupportsGradients) or not isinstance(learner, SupportsPredict):
        return

    x, _ = example.base
    has_gap = np.isnan(x).reshape(len(x), -1).any(axis=1)
    row = x[has_gap][:1]
    if not len(row):  # the example has no missing value to try
        return

    params = learner.init(Key.root(0), example)
    if np.isnan(learner.predict(params, row)).any():
        option = OPTIONS["missing"]
        raise ConfigError(
            f"the model of the learner {type(learner).__name__} does not support {option.setting}; {option.remedy}"
        )


def _list_options(data: FederatedData) -> set[str]:
    """Return the keys of :data:`~hansa.core.capabilities.OPTIONS` that the data uses."""
    if isinstance(data, Columns):
        tables = [data.table(party) for party in range(len(data))]
        options = {option for table in tables for option in table.options}
        if any(table.split_by != "random" for table in tables):
            options.add("split_by")
        if any(table.weights is not None for table in tables):
            options.add("weight")
        return options

    # A query's table has the weights even if there are no examples, and the query checks them.
    options = set(data.origin.options)
    if not isinstance(data, Tables) and data.example.weights is not None:
        options.add("weight")
    return options


def check_shard(plan: Plan, shard: Shard, declared_only: bool = False) -> Reading:
    """Do as :func:`check_each_query` does, and return how the queries together read the party's columns."""
    return Reading.merge(check_each_query(plan, shard, declared_only))


def check_each_query(plan: Plan, shard: Shard, declared_only: bool = False) -> list[Reading]:
    """Check before round 1 that a party can answer the plan's queries, and return how each reads its columns.

    Args:
        plan: a plan whose protocol, or its analyses, may define ``check_shard(shard, aggregation, declared_only)``.
        shard: the party's data.
        declared_only: whether to reject classes that are inferred from the rows.

    Raises:
        HansaError: the party cannot answer.
    """
    analyses = plan.protocol.list_analyses(plan.aggregation) or [(plan.protocol, plan.aggregation)]

    readings = []
    for protocol, aggregation in analyses:
        check = get_protocol_facts(protocol).analysis.check_shard
        readings.append(Reading() if check is None else check(shard, aggregation, declared_only))
    return readings


def add_table(shard: Shard, query_shard: Shard) -> Shard:
    """Return a shard for training with the table of the same party's shard in the form ``table``."""
    return structs.replace(shard, table=query_shard.table)


def convert_form(data: FederatedData, form: Form) -> FederatedData:
    """Return ``data`` in a form, or unchanged if it has no such form. The function is idempotent.

    Raises:
        DataError: features are needed, but the table yields none; or a table is needed, but only altered features remain.
    """
    require_form(data, form)
    if form == "table":
        return _attach_tables(data)
    if form != "features" and isinstance(data, Columns):
        return Columns({name: _unround_dataset(data.table(index)) for index, name in enumerate(data.names)})
    if form == "float64" and isinstance(data, Packed):
        return _unround_packed(data)

    return data


def require_form(data: FederatedData, form: Form) -> None:
    """Raise the error that was recorded when a table was loaded, if it concerns this form."""
    is_vertical = isinstance(data, Columns)
    for raw in _list_raw_data(data):
        can_do_without_features = _can_do_without_features(raw, form, is_vertical)
        if raw.error and not can_do_without_features:
            raise DataError(raw.error)


def _list_raw_data(data: FederatedData) -> list[RawData]:
    """Return the source data: one for each party of vertical data, and otherwise one for all parties."""
    if isinstance(data, Columns):
        return [data.table(party).raw for party in range(len(data))]
    return [data.origin.raw]


def _can_do_without_features(raw: RawData, form: Form, is_vertical: bool) -> bool:
    """Return whether a plan that reads ``form`` can use a source even if it yields no features."""
    has_ids = raw.source is not None  # only a table with ids keeps its source
    if form == "table":
        # If its options were invalid, a table with ids has been left without columns.
        return not has_ids or bool(raw.get_table().names)
    return form == "source" and is_vertical and has_ids


def _attach_tables(data: FederatedData) -> FederatedData:
    """Return ``data`` with each party's typed table in its shard. Data without tables is queried through its features."""
    tables = data.origin.tables
    if isinstance(data, Columns) and all(data.table(party).has_table for party in range(len(data))):
        tables = SeparateTables(_list_raw_data(data))

    if tables is None:
        _require_source_values(data)
        return data
    return data if isinstance(data, Tables) else Tables(data, tables)


def add_plan_study(source: Source, options: Mapping[str, Any], study: Study) -> dict[str, Any]:
    """Add a plan's study to the options of a table source. Any other source fails :func:`prepare_for` later."""
    if study != Study() and source.is_table:
        return {**options, "study": study}
    return dict(options)


def select_study(data: FederatedData, study: Study, *, hides_auxiliary: bool = False) -> FederatedData:
    """Return data in the form ``table`` in which each party's table is its cohort, with the study's variables.

    Args:
        data: the data, in the form ``table``.
        study: the study; an empty one selects all rows.
        hides_auxiliary: whether the columns that name the party, weight or split are hidden, as they are at a node.

    Raises:
        DataError: only the data has a study, or the study is not empty and the data has no tables.
    """
    if data.origin.study and not study:
        raise DataError(
            "the data was loaded with a study, but the query's plan has none, so its answer could not account for the"
            " rows; give the plan the same study cohort and variables, or load the data without study="
        )

    if isinstance(data, Tables):
        is_selected = data.study == study and data.hides_auxiliary == hides_auxiliary
        return data if is_selected else Tables(data.source, data.tables, study, hides_auxiliary=hides_auxiliary)

    if study:
        raise DataError("a study cohort and variables need named columns, but these data have none; use a table source")
    return data


def prepare_for(data: FederatedData, study: Study, context: ReadContext) -> FederatedData:
    """Return data whose features come from a study's cohort and variables. Tables that were read without it are read again.

    Raises:
        DataError: the data does not come from tables.
    """
    if study in (Study(), data.origin.study):
        return data
    if study.is_vertical and isinstance(data, Columns):
        tables = {name: _prepare_party(data.table(index), study, context) for index, name in enumerate(data.names)}
        if all(table is data.table(index) for index, table in enumerate(tables.values())):
            return data

        columns = Columns(tables)
        columns.spec = data.spec
        return columns

    if data.origin.read_again is None:
        if not study or data.origin.study.digest == study.digest:  # modelling options concern only a table
            return data
        raise DataError(
            f"the plan sets {' and '.join(study.to_dict())}, so training needs the source's table, which these data lack;"
            " use a table source, such as csv: or a data frame"
        )

    prepared = data.origin.read_again(study, context)
    prepared.spec = data.spec
    return prepared


def _prepare_party(dataset: Dataset, study: Study, context: ReadContext) -> Dataset:
    """Do as :func:`prepare_for` does, for one party of a vertical plan."""
    raw = dataset.raw
    can_read_again = raw.read_again is not None and dataset.has_table

    # Arrays have their ids and targets already, and the fallback concerns only a table that has yielded no features.
    settled = {"ids", "target"} if raw.source is None else set()
    if not (raw.error and can_read_again):
        settled.add(MISSING_FALLBACK)
    pending = [name for name, value in study.options if name not in settled and (name, value) not in raw.study.options]

    is_unaffected = not raw.study and not restrict_study(study, raw.find_table())
    if not pending and (is_unaffected or raw.study.digest == study.digest):
        return dataset

    if dataset.raw.read_again is None or not can_read_again:
        subject = f"the plan's option {pending[0]} needs" if pending else "a study cohort and variables need"
        raise DataError(
            f"{dataset.name}: {subject} the source's table, which these data lack; use a table source,"
            " such as csv: or a data frame"
        )

    prepared: Dataset = dataset.raw.read_again(study, context)
    return prepared


def detach_tables(data: FederatedData) -> FederatedData:
    """Return ``data`` without its tables, for a caller that alters the examples. A query then reads those.

    Raises:
        DataError: the features do not hold the source's values.
    """
    if not isinstance(data, Tables):
        return data
    if data.origin.raw.error or data.study:
        raise DataError(
            "a query reads the source's table, so its examples cannot be altered; remove the attack or audit"
        )

    _require_source_values(data.source)
    return data.source


def _require_source_values(data: FederatedData) -> None:
    """Reject features that a source option has altered, since a query on them would differ from one on the source."""
    option = _find_altering_option(data)
    if option:
        raise DataError(
            f"a query needs the source's own values, but these data keep only the features prepared with {option}; query "
            "the source itself, or write a stored population again with hansa partition"
        )


def _find_altering_option(data: FederatedData) -> str:
    """Return the first source option that has changed the features' values or rows, or an empty string."""
    if data.standardize != "none":
        return f"standardize={data.standardize}"

    source_options = data.recipe.get("reading", {})
    missing = source_options.get("missing")
    if missing in ("drop", "mean"):
        return f"missing={missing}"

    for entry in source_options.get("codebook", {}).values():
        if entry.get("mean", 0) or entry.get("deviation", 1) != 1:
            return "a codebook's mean or deviation"
    return ""


def adapt_to_query(
    context: ReadContext, source: Source, partitioner: Partitioner | None, *, prefers_features: bool = False
) -> ReadContext:
    """Return a context that skips the features of a tabular ``source``, unless the caller or partitioner may need them.

    A table that yields no features can still be queried. It is then divided with :func:`add_partition_keys`.
    """
    if not source.is_table:
        return context
    return replace(context, for_query=True, prefers_features=prefers_features or _reads_values(partitioner))


def _reads_values(partitioner: Partitioner | None) -> bool:
    return partitioner is not None and not isinstance(partitioner, IID)


def add_partition_keys(dataset: Dataset, partitioner: Partitioner | None) -> Dataset:
    """Give a dataset without features the column or the labels by which a partitioner assigns its rows."""
    if not _reads_values(partitioner):
        return dataset

    table = dataset.raw.get_table()
    if isinstance(partitioner, ByColumn):
        name = partitioner.column
        if name in dataset.columns:
            return dataset
        return replace(dataset, columns={name: np.array(table[name].to_list())})

    if not table.target or table[table.target].kind not in ("string", "integer"):
        return dataset

    target = table[table.target]
    labels, y = np.unique(target.to_float64(), return_inverse=True)
    raw = replace(dataset.raw, derived=None)  # the new dataset records its own arrays, so its table stays valid
    return replace(dataset, y=y, classes=tuple(map(str, range(len(labels)))), inferred_classes="distinct", raw=raw)


def _unround_dataset(dataset: Dataset) -> Dataset:
    """Return one party's vertical table with its float64 features and targets in place of the float32 ones."""
    raw = dataset.raw
    float64 = raw.float64 if dataset.standardize == "none" else None  # standardization already keeps the digits
    is_table_stale = raw.has_table and not dataset.has_table  # a caller has replaced x or y
    if (float64 is None and raw.targets is None) or is_table_stale:
        return dataset

    x = dataset.x
    if float64 is not None:
        x, _ = float64()
    unrounded = replace(_forget_unrounded(raw, dataset.standardize), derived=None)
    return replace(dataset, x=x, y=raw.unround_targets(dataset.y), raw=unrounded)


def _unround_packed(data: Packed) -> Packed:
    """Return horizontal data with its float64 features and targets in place of the float32 ones."""
    raw = data.origin.raw
    float64 = raw.float64 if data.standardize == "none" else None
    if float64 is None and raw.targets is None:
        return data

    if float64 is None:
        x = data.x
        test_x = None
    else:
        x, test_x = float64()
    unrounded = data.with_features(x, test_x, unround_targets=True)
    unrounded.origin = replace(data.origin, raw=_forget_unrounded(raw, data.standardize))
    return unrounded


def _forget_unrounded(raw: RawData, standardize: str) -> RawData:
    """Drop the unrounded values that the data now holds itself, so that converting it again changes nothing."""
    return replace(raw, float64=None if standardize == "none" else raw.float64, targets=None)


@final
class Tables(FederatedData):
    """Federated data whose shards also hold each party's typed table.

    Args:
        data: the partitioned data, kept as ``source``.
        tables: maps a party's index to its table.
        study, hides_auxiliary: as for :func:`select_study`.
    """

    def __init__(
        self,
        data: FederatedData,
        tables: Callable[[int], Table],
        study: Study | None = None,
        *,
        hides_auxiliary: bool = False,
    ) -> None:
        self.source = data
        self.tables = tables
        self.study = study or Study()
        self.hides_auxiliary = hides_auxiliary
        self._selector = CohortSelector(self.study)
        self._selected: dict[int, tuple[Table, bool]] = {}
        self.names = data.names
        self.classes = data.classes
        self.features = data.features
        self.codes = data.codes
        self.recipe = data.recipe
        self.origin = data.origin

    def shard(self, party: int) -> Shard:
        shard = self.source.shard(party)
        table, keeps_target = self._selected.get(party) or self._select_table(party)

        # A simulated party gets its shard anew for each exchange, and what a query has derived is attached to the table.
        if len(self.names) <= _MAX_KEPT_TABLES:
            self._selected[party] = (table, keeps_target)

        # If the table yielded no features, the shard's classes were only made up by _add_partition_keys.
        classes = shard.classes if keeps_target and not self.origin.raw.error else ()

        # No preprocessing has touched the table, so no row of it depends on another.
        return structs.replace(shard, table=table, classes=classes, mixed_by="")

    def _select_table(self, party: int) -> tuple[Table, bool]:
        """Return a party's cohort, and whether its target is still that of the source."""
        table = self.tables(party)
        if self.hides_auxiliary:
            table = table.hide_auxiliary()

        # The classes describe the source's target only if no study has replaced it, now or when the data was read.
        keeps_target = not self.study.replaces_target(table.target) and not self.origin.study
        has_declared_classes = keeps_target and self.classes and not self.origin.inferred_classes
        if has_declared_classes and table.target not in table.ordinal:
            table = table.with_classes(self.classes)
        return self._selector.select(table), keeps_target

    @property
    def sizes(self) -> npt.NDArray[np.int64]:
        return self.source.sizes

    @property
    def central_test(self) -> Examples:
        return self.source.central_test

    @property
    def example(self) -> Examples:
        return self.source.example
