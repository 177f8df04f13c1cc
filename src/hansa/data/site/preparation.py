"""Turns one site's data into the examples that a plan needs.

Start reading at :func:`prepare_site`. A node's worker calls it for its own data, and a simulation that rehearses a
deployment calls it once for each site. It combines two inputs:

- The *binding* is the owner's configuration of a dataset: where its rows are, and how its columns are mapped or hidden.
- The *request* is what the plan asks of the data. It includes the *study*, which filters the rows by the criteria of a
  cohort and derives variables, and the *form* that the programs read, such as float32 features for training or a typed
  table for a query (:mod:`hansa.data.forms`).

::

    owner's binding          plan                                    all sites
    read, map, hide    ->    filter, derive, encode, split    ->     agree on a schema

The agreement needs the other sites, so it follows in :mod:`hansa.data.signature`.

The result holds :class:`~hansa.data.federated.FederatedData`, in which each party has a *shard*: its training and test
rows. A site's data usually has a single shard. The exception is a binding with a ``partition``, which splits a source
that all machines share, to try out a federation. A *lazy* source reads its examples on demand, instead of holding
arrays.

The rows are split into training and test rows in two steps. :func:`prepare_site` splits them as the binding says. If
the plan has DP or holds out a fold, :attr:`PreparedSite.examples` can then replace that split.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, final

import numpy as np
from msgspec import structs

from hansa.config.connection_strings import redact
from hansa.core.examples import Examples, RowProblems, Shard
from hansa.core.protocol import get_protocol_facts
from hansa.core.study import list_unapplied, restrict_study
from hansa.core.table import Table
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.dataset import Dataset, bind_keys_to_site
from hansa.data.federated import FederatedData
from hansa.data.folds import hold_out
from hansa.data.forms import Tables, add_table, convert_form, prepare_for, require_form, select_study
from hansa.data.lazy.parties import LocalDataset, LocalParties, federate
from hansa.data.lazy.private_split import split_by_person
from hansa.data.neighbours import find_dependence, require_independent_clients, split_for_unit
from hansa.data.partitioners import IID
from hansa.data.read_context import ReadContext
from hansa.data.readers.encoding.target import order_classes
from hansa.data.site.binding import Binding
from hansa.data.site.group_persons import count_groups_as_persons
from hansa.data.site.reading import make_context, read_site
from hansa.data.site.request import DataRequest
from hansa.data.vertical import Columns
from hansa.errors import DataError, nearest
from hansa.plan import Plan
from hansa.plan.preparation import AUTO


@final
@dataclass(frozen=True)
class PreparedSite:
    """A site's data for one plan.

    Args:
        binding: the owner's binding, with the plan's study.
        request: what the plan asks of the data.
        divided: the rows with the binding's split into training and test rows, which is what an owner reviews.
        secret: the key from which the split is derived under DP.
        row_problems: what did not fit, if the rows were encoded for a finished model.
        for_other_model: ``divided`` as a second finished model reads it, if the plan compares two.
        subgroup_values: each row's value of the column that divides an evaluation, if the plan names one.
    """

    binding: Binding
    request: DataRequest
    divided: FederatedData
    secret: bytes
    row_problems: RowProblems | None = None
    for_other_model: FederatedData | None = None
    subgroup_values: Array | None = None

    @cached_property
    def examples(self) -> FederatedData:
        """The data with the split and in the form that the plan's programs read."""
        if self.binding.partition is None:
            return split_and_convert(self.divided, self.request, secret=self.secret, is_whole=False)

        # All machines split the same source, and must agree on the result, so none uses its secret.
        if self.request.trains and self.request.dp_unit == "client":
            require_independent_clients(find_dependence(self.divided, "client"))
        return split_and_convert(self.divided, self.request, is_whole=False)

    @cached_property
    def index(self) -> int:
        """The index of this party's shard, which a binding with a partition gives as an index or as a name."""
        party = self.binding.party or 0
        if isinstance(party, int):
            return party

        names = list(self.divided.names)
        if party not in names:
            raise DataError(f"{redact(self.binding.source)} has no site {party!r}; {nearest(party, names)}")
        return names.index(party)

    def find_party_table(self) -> Table | None:
        """Return all rows of a vertical party's source; None if it is no table."""
        return self.divided.table(0).raw.find_table() if isinstance(self.divided, Columns) else None

    def list_unapplied(self) -> tuple[str, ...]:
        """Return the criteria and variables of a vertical plan whose columns this party lacks."""
        return list_unapplied(self.request.study, self.find_party_table())

    def get_query_shard(self) -> Shard:
        """Return this party's shard with its table, which hides the columns that name the party, weight or split."""
        data = convert_form(self.divided, "table")
        if isinstance(data, Tables):
            data = select_study(data, self.binding.study, hides_auxiliary=True)
        return data.shard(self.index)

    def get_shard(self, encoded: FederatedData) -> Shard:
        """Return the shard that this party's program gets.

        Args:
            encoded: :attr:`examples`, encoded by the schema on which the sites have agreed.
        """
        if self.request.form == "table":
            return self.get_query_shard()

        shard = structs.replace(
            encoded.shard(self.index), row_problems=self.row_problems, subgroup_values=self.subgroup_values
        )
        if self.for_other_model is not None:
            other_examples = replace(self, divided=self.for_other_model).examples
            shard = structs.replace(shard, for_other_model=other_examples.shard(self.index))

        if self.request.with_table:
            return add_table(shard, self.get_query_shard())
        return shard


def prepare_site(
    binding: Binding,
    request: DataRequest,
    *,
    secret: bytes = b"",
    frame: Any = None,
    source: Dataset | LocalDataset | None = None,
) -> PreparedSite:
    """Read, map, filter, derive, encode and split a site's data.

    >>> site = prepare_site(Binding("sklearn:iris"), DataRequest())
    >>> len(site.examples.shard(0).train), len(site.examples.shard(0).test)
    (120, 30)

    Args:
        binding: where the rows are, with absolute paths and the plan's codebook.
        request: what the plan asks of them.
        secret: the key from which the split is derived under DP; see :func:`hansa.data.split_for_unit`.
        frame: a data frame that is read in place of the binding's source.
        source: the result of :func:`read_site`, if the caller has it. A node verifies the data's version in between.

    Raises:
        DataError: the plan cannot use the data.
    """
    binding = binding.for_request(request)
    context = make_context(binding, request)

    # Reading also maps and hides columns. For training, it applies the study and encodes the features too.
    if source is None:
        source = read_site(binding, request, context, frame=frame).data

    divided = _split_by_binding(source, binding, request)
    divided = count_groups_as_persons(divided, request, warns=True)
    _check_fits_plan(divided, binding, request, context)

    site = PreparedSite(binding, request, divided, secret)

    # Until the owner approves, invented features stand in for a backbone's, and no finished model could read those.
    if request.model_signature and not request.uses_stand_ins:
        return _encode_for_finished_models(site)
    return site


def _split_by_binding(source: Dataset | LocalDataset, binding: Binding, request: DataRequest) -> FederatedData:
    """Encode the labels by the binding's classes, and split the rows as the binding says."""
    if isinstance(source, LocalDataset):
        return _partition_lazily(source, binding)

    positive_class = str(dict(binding.study.options).get("positive_class", ""))
    classes = order_classes(binding.classes, positive_class)
    dataset = _reindex_classes(source, classes)
    return _partition(dataset, binding, request)


def _check_fits_plan(data: FederatedData, binding: Binding, request: DataRequest, context: ReadContext) -> None:
    """Reject data from which the run would get other rows or columns than the plan defines."""
    require_form(data, request.form)

    # The study is applied here only for the errors that it raises, so the results are discarded.
    if request.form != "table":
        prepare_for(data, binding.study, context)
    elif binding.study:
        select_study(convert_form(data, "table"), binding.study)


def _encode_for_finished_models(site: PreparedSite) -> PreparedSite:
    """Return the site with its rows encoded for the finished model that the plan scores, or for both if it has two."""
    from hansa.data.site.model_rows import encode_for_models, read_subgroup_values  # few plans need them

    request = site.request
    subgroup_values = None
    if request.subgroup_column:
        subgroup_values = read_subgroup_values(site.divided, request.subgroup_column)

    signatures = [signature for signature in (request.model_signature, request.other_signature) if signature]
    data_by_model, row_problems = encode_for_models(site.divided, signatures)
    return replace(
        site,
        divided=data_by_model[0],
        row_problems=row_problems,
        for_other_model=data_by_model[1] if len(data_by_model) > 1 else None,
        subgroup_values=subgroup_values,
    )


def review_vertical_data(plan: Plan, data: FederatedData) -> list[str]:
    """Check each party's table for a vertical plan, and return findings on the rows that matching by ID would lose.

    Only the table's owner may see these findings.

    Raises:
        DataError: an id is unusable and its row may not be left out, or the cohort would reveal protected labels.
    """
    if not isinstance(data, Columns):
        return []

    review_ids = get_protocol_facts(plan.protocol).vertical.review_ids
    findings = []
    for dataset in map(data.table, range(len(data))):
        if any(claim.unit == "label" for claim in plan.protocol.dp_claims):
            _require_cohort_without_labels(dataset)
        if review_ids is not None:
            findings += review_ids(dataset, may_drop=plan.preparation.get("missing") == AUTO)
    return findings


def _require_cohort_without_labels(dataset: Dataset) -> None:
    """Reject a criterion on the target. The other parties learn who is in the cohort, and no noise covers that."""
    study = dataset.raw.study
    if not study.cohort or not dataset.raw.source.options.target:
        return

    label_columns = set(map(fold, study.trace_columns([dataset.raw.source.options.target])))
    for criterion in restrict_study(study, dataset.raw.get_table()).cohort:
        criterion_columns = set(map(fold, study.trace_columns(criterion.expression.columns)))
        if label_columns & criterion_columns:
            raise DataError(
                f"the criterion '{criterion.name}' reads the target, so the intersection would reveal labels that"
                " label_epsilon does not protect; remove one of them"
            )


def split_and_convert(
    data: FederatedData, request: DataRequest, *, secret: bytes = b"", is_whole: bool = True
) -> FederatedData:
    """Hold out the test rows that the plan's DP unit or fold requires, and convert the data to the plan's form.

    The *DP unit* is what the guarantee protects, such as one example or one client. The split comes first, because
    under DP it hashes the float32 features. Applying this function a second time changes nothing.

    Args:
        data: the rows with the binding's split.
        request: what the plan asks of them.
        secret: the key from which the split is derived under DP.
        is_whole: whether ``data`` has all parties of the run, and not just one site; see
            :func:`~hansa.data.folds.hold_out`.
    """
    require_form(data, request.form)
    if request.trains and request.form != "table":
        data = count_groups_as_persons(data, request, warns=request.dp_unit == "example")

        # A script that is passed only a path opens the files itself, so they cannot be split by person here.
        if isinstance(data, LocalParties) and request.dp_unit == "example" and not request.passes_path:
            data = split_by_person(data, secret)
        else:
            data = split_for_unit(data, request.dp_unit, secret=secret)
        data = hold_out(data, request.held_out, is_whole=is_whole)
    return convert_form(data, request.get_form_of(data))


def _partition(dataset: Dataset, binding: Binding, request: DataRequest) -> FederatedData:
    """Split a dataset among the binding's parties, and into training and test rows."""
    if binding.partition is not None:
        return dataset.partition(binding.partition, parties=binding.parties, seed=binding.seed, test=binding.test)

    # Vertical FL splits the intersection of the parties' rows, which is not known yet.
    if dataset.ids is not None and not request.is_horizontal:
        return Columns({"party": dataset})

    if request.form != "table" and dataset.standardize == "global":
        raise DataError(
            f"{dataset.name}: standardize=global needs all sites' rows, but this site has only its own; give"
            " each column a mean and a std in the codebook, or use standardize=party. Without DP, the sites of a FedAvg"
            " plan agree on the scales themselves"
        )

    # With a single party, the partitioner only separates the test rows from the training rows.
    dataset = bind_keys_to_site(dataset, request.site)
    return dataset.partition(IID(), parties=1, seed=binding.seed, test=binding.test)


def _partition_lazily(source: LocalDataset, binding: Binding) -> FederatedData:
    """Like :func:`_partition`, for a source that stays lazy."""
    if binding.classes:
        if source.with_classes is None:
            raise DataError(f"{source.name} numbers its own labels, so the binding cannot set classes")
        source = source.with_classes(binding.classes)

    if binding.partition is None:
        return federate({"party": source}, binding.seed, binding.test)
    return source.partition(binding.partition, parties=binding.parties, seed=binding.seed, test=binding.test)


def _reindex_classes(dataset: Dataset, classes: tuple[str, ...]) -> Dataset:
    """Re-encode the labels in the order of ``classes``, which may be a superset of the data set's classes."""
    if not classes:
        return dataset

    # `derived` ties the table to the old arrays. Unless it is cleared, the new labels would make the table count as outdated.
    raw = replace(dataset.raw, derived=None) if dataset.has_table else dataset.raw
    if raw.table is not None:
        raw = replace(raw, table=raw.table.with_classes(classes))

    if raw.error:  # only a query can read this table, and it has no labels
        return replace(dataset, raw=raw)
    if not dataset.classes:
        raise DataError(f"{dataset.name} has real-valued targets, so the binding cannot set classes")

    unknown = [name for name in dataset.classes if name not in classes]
    if unknown:
        raise DataError(f"{dataset.name} has the class {unknown[0]!r}, which is missing from the binding's classes")

    label_map = np.array([classes.index(name) for name in dataset.classes], dtype=np.int64)
    test = dataset.test
    if test is not None:
        test = Examples(test.x, label_map[test.y], weights=test.weights, persons=test.persons)

    return replace(dataset, y=label_map[dataset.y], classes=classes, inferred_classes="", raw=raw, test=test)
