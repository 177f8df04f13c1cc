"""Reads a site's data source in the way that the plan requires, which a ``ReadContext`` describes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from hansa.config.source_strings import Source
from hansa.core.study import Study
from hansa.data.dataset import Dataset
from hansa.data.entry_points import calling_user_code
from hansa.data.forms import adapt_to_query, add_partition_keys
from hansa.data.lazy.deferred import DeferredDataset
from hansa.data.lazy.parties import LocalDataset
from hansa.data.read_context import ReadContext
from hansa.data.read_report import Loaded, combine_reports
from hansa.data.site.binding import Binding
from hansa.data.site.request import DataRequest
from hansa.data.sources import load_source, require_one_party
from hansa.errors import DataError
from hansa.plan.stated_source import StatedSource, get_loader_name


def make_context(binding: Binding, request: DataRequest) -> ReadContext:
    """Return the context in which a binding's own source is read for a request."""
    # A partitioned source is shared, and every machine must assign the same rows, so none of them is skipped.
    dp_unit = request.dp_unit if binding.partition is None else ""

    # Only trees keep gaps, and they read one feature at a time. Other sources, partitioners and DP need an array.
    keeps_gaps = request.handles_gaps and request.is_horizontal
    source = binding.parsed_source
    reads_columns = keeps_gaps and source.is_table and not request.dp_unit and binding.partition is None

    context = replace(
        ReadContext.for_unit(dp_unit),
        classes=tuple(binding.classes),
        keeps_gaps=keeps_gaps,
        task="classification" if request.task and binding.classes else request.task,
        allows_lazy_matrix=reads_columns,
        digests_unscreened=request.setup is not None,
        uses_stand_ins=request.uses_stand_ins,
    )
    context = adapt_to_survey(context, request)
    return adapt_to_query(context, source, binding.partition) if request.form == "table" else context


def adapt_to_survey(context: ReadContext, request: DataRequest) -> ReadContext:
    """Return the context for the survey of a private setup, if the request is for one."""
    if not request.surveys:
        return context

    # If a unique class were skipped, its second holder would add two people to a count.
    return replace(
        context,
        is_private=True,
        surveys=True,
        drops_unique=False,
        keeps_gaps=request.handles_gaps,
        task=context.task or request.task,
    )


def read_site(
    binding: Binding, request: DataRequest, context: ReadContext, *, frame: Any = None
) -> Loaded[Dataset | LocalDataset]:
    """Read a binding's source, or a data frame in its place, with the plan's study that the binding holds."""
    source = binding.parsed_source
    if binding.passes_folder(request):
        return load_source(Source("site", source.location), {}, context)

    data, report = load_source(source if frame is None else frame, binding.options, context)
    if report.skipped_features:
        data = add_partition_keys(data, binding.partition)
    if not isinstance(data, DeferredDataset):
        data = require_one_party(data, source)
        if request.source is not None and get_loader_name(source):
            data = _apply_study(data, binding.study, request.source, context)
        return Loaded(data, report)

    # A deferred dataset is the user's own object, which may load its files only now.
    prefers_lazy = request.lazy == "all" or (bool(request.lazy) and not data.prefers_arrays)
    with calling_user_code(context) as later_reports:
        lazy = data.open() if prefers_lazy and not binding.classes else None
        opened = data.read() if lazy is None else lazy
    return Loaded(opened, combine_reports([report, *later_reports]))


def _apply_study(
    data: Dataset | LocalDataset, study: Study, stated: StatedSource, context: ReadContext
) -> Dataset | LocalDataset:
    """Apply a plan's study to the table that an owner's own code has returned, as a simulation does.

    Raises:
        DataError: the plan prepares a table, but the data is none, or already has a study.
    """
    if not isinstance(data, Dataset) or not data.has_table or data.raw.read_again is None:
        for option in stated.in_study:
            if stated.options.get(option, "none") not in ("none", "error"):  # these suit any data
                raise DataError(f"the plan's option {option} needs a table, but {data.name} is none; bind a table")
        return data

    # Reading the table again would replace the owner's study, and uncover the rows that it excludes.
    if data.raw.study and study:
        raise DataError(
            f"{data.name} has its own study, so the plan's cannot apply; load only the offered rows instead"
        )
    if data.raw.study or study == Study():
        return data

    prepared: Dataset = data.raw.read_again(study, context)
    return prepared
