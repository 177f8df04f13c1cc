"""What a run asks of the readers, apart from a source's own options."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, final

if TYPE_CHECKING:
    from hansa.data.embedding.cache import FeatureCache

TableCache: TypeAlias = Callable[[Sequence[Path], str, Callable[[], list[Any]]], list[Any]]
"""Returns the raw tables of some files, given their paths, a key, and the function that parses them on a miss."""


@final
@dataclass(frozen=True, kw_only=True, slots=True)
class ReadContext:
    """The purpose for which a source is read.

    A reader that overlooked DP would let one row cause an error that reaches the hub. So no reader has a default for its
    context, and ``is_private`` has none either. :func:`hansa.data.site.reading.make_context` derives a site's from its plan.

    Args:
        is_private: whether the run has DP. Invalid rows are then skipped, and no single row may decide how the others are
            read; see :mod:`hansa.data.readers.row_screening`.
        linked_columns: for a linked table, which may have no rows, the folded names of the columns whose cells are needed,
            or none for all. It is None for any other table. The names may come from a plan, so they are not among the
            options, by which a parser chooses a header or a pandas index.
        drops_unique: under DP, whether a row is also skipped if it alone holds an undeclared class or category, which
            would change the model's shape.
        classes: under DP, the class names that the binding declares.
        keeps_gaps: under DP, whether the learner takes the empty cells of ``missing=keep``, so that their rows are valid.
        task: under DP, the learner's task, as in :class:`~hansa.data.site.request.DataRequest`.
        surveys: whether the table is read for a private setup; see :mod:`hansa.data.readers.derived.stand_ins`.
        digests_unscreened: whether a table's digest is taken before its screening. That depends on the codebook, which a
            private setup changes after the owner has approved the data.
        for_query: whether a table gets no features, so that no column is converted until a query reads it.
        prefers_features: with ``for_query``, whether a table still gets features if it can be encoded.
        allows_unlabelled: whether data without a target is encoded, as public data for distillation may have none.
        allows_lazy_matrix: whether a long table may compute each feature only when it is read.
        column_order: at a node, the columns that come first in a table, whose digest is then reported. None keeps the
            file's order, and saves the cost of the digest.
        uses_stand_ins: whether an embedded column gets one invented feature, so that no checkpoint is needed.
        feature_cache: where a backbone's features are kept: in a node's cache, in the user's, or nowhere.
        cache: a node's cache of parsed tables. It changes no result, and so is no part of a context's identity.
    """

    is_private: bool
    linked_columns: tuple[str, ...] | None = None
    drops_unique: bool = False
    classes: tuple[str, ...] = ()
    keeps_gaps: bool = False
    task: str = ""
    surveys: bool = False
    digests_unscreened: bool = False
    for_query: bool = False
    prefers_features: bool = False
    allows_unlabelled: bool = False
    allows_lazy_matrix: bool = False
    column_order: tuple[str, ...] | None = None
    uses_stand_ins: bool = False
    feature_cache: FeatureCache | Literal["user"] | None = field(default="user", compare=False, repr=False)
    cache: TableCache | None = field(default=None, compare=False, repr=False)

    @staticmethod
    def for_unit(dp_unit: str) -> ReadContext:
        """Return the context that screens rows for a DP unit, which is empty without DP."""
        return ReadContext(is_private=bool(dp_unit), drops_unique=dp_unit == "example")

    def for_parser(self) -> ReadContext:
        """Return the context that a file's parser gets, all of which is part of the table cache's key.

        A data review, a query and a training run should share one parsed table, so the fields that concern only the
        building of a dataset are reset. A field that is not listed here reaches both the parser and the key.
        """
        return replace(
            self,
            drops_unique=False,
            classes=(),
            keeps_gaps=False,
            task="",
            surveys=False,
            digests_unscreened=False,
            for_query=False,
            prefers_features=False,
            allows_unlabelled=False,
            allows_lazy_matrix=False,
            column_order=None,
            uses_stand_ins=False,
        )


WITHOUT_DP: Final = ReadContext(is_private=False)
"""Reads a source as its options describe it."""
FOR_QUERY: Final = ReadContext(is_private=False, for_query=True)
"""Reads a table without screening its rows or encoding its features."""
