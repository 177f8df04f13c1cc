"""An owner's binding, which says where a site's rows are, how to parse them, and what is visible."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, final

from hansa.config import schema
from hansa.config.checkpoints.names import is_pinned
from hansa.config.connection_strings import redact
from hansa.config.source_strings import TABLE_SCHEMES, Source, add_scheme
from hansa.core.introspection import get_field_values
from hansa.core.study import Study
from hansa.core.table.run_schema import MAX_DESCRIPTION_CHARS, MAX_LABEL_CHARS, SHAREABLE, Shareable
from hansa.core.table.spelling import fold
from hansa.data.codebook import add_plan_codebook
from hansa.data.dataset import Partitioner, check_test_fraction
from hansa.data.forms import add_plan_study
from hansa.data.option_values import parse_list, parse_mapping
from hansa.data.raw import Address
from hansa.data.site.plan_source import override_options, select_applicable
from hansa.data.site.request import DataRequest
from hansa.data.site.stand_in_tokenizer import StandInTokenizer
from hansa.errors import DataError
from hansa.plan.preparation import list_names
from hansa.plan.stated_source import StatedSource

RESTRICTED_FOLDER: Final = "restricted folder"
"""What a refusal calls the source of a binding with :attr:`Binding.restricts_folder`."""

_TEXT_FORMATS: Final = ("csv", "jsonl")
"""The schemes of tables whose files the source ``text:`` reads too."""
_SHARED_WITH_TEXT: Final = frozenset(
    {"encoding", "delimiter", "skiprows", "test", "person", "codebook", "codebook_mismatch"}
)
"""The options of those schemes that mean the same for ``text:``."""
_TEXT_FIELDS: Final = ("text", "label", "prompt", "response", "messages")


@final
@dataclass(frozen=True)
class Binding:
    """One ``[data.<name>]`` table.

    Without a partition, all rows of the source belong to this party. With one, the source holds the data of all parties,
    as in a simulation, and this party takes the shard named by ``party``.

    Args:
        source: ``"scheme:location"``, such as ``"csv:hearts.csv"``; ``hansa list sources`` shows the schemes.
        test: the fraction of rows held out for testing, in [0, 1).
        seed: the seed of the split.
        options: the source's options, such as ``{ target = "disease" }``.
        classes: the class names in label order. A table with string labels encodes only the classes that it contains,
            so parties with different classes need the same list here, or their integer labels will disagree.
        partition: a partitioner that splits a shared source as a simulation does, to try out a federation.
        parties: the number of parties that share the source, or None if the data determines it.
        party: this party's shard, as a zero-based index or a name.
        train: a source of training examples for a server, which otherwise has none. Used by protocols that retrain.
        public: a public data set held by every machine of the federation, for protocols that compare models on it. A
            table is read with the same ``options`` as the party's own.
        publish: whether a node lists the dataset's name, columns and their types in the hub's data catalogue. A list of
            names, or the ``"sha256:..."`` that ``hansa doctor`` prints, also confirms that the header holds names.
        description: a text that is published with them.
        share: which of a table's ``"columns"``, ``"categories"`` and ``"classes"`` a node names when it accepts a run, so
            that the sites can agree on one encoding and the submitter can use the model. By default it names all three,
            except for levels that too few people hold. With ``publish``, those listed here are also in the catalogue.
        person: the column of a table, or the field of a ``text:`` source, that identifies each row's person, so that the policy's thresholds and budgets
            count people.

            Spellings such as ``0017`` and ``17`` are one person. All rows without an identifier count as one more
            person, which is one too many if they belong to a known patient. Each DP mechanism then bounds a person as
            it otherwise bounds a row:

            - DP-SGD in ``linear``, ``softmax``, ``mlp``, ``pretrained`` and ``torch`` samples people in each step, and
              takes one random row of each. ``torch_loop`` gets one random row of each person in each round.
            - In private trees and with ``record_level_dp``, a person's k rows in the study cohort count 1/k each. A
              count is one of people, and a mean is the mean of their means.
            - Client-level DP covers the whole site. Under ``profile = "private"`` or ``epsilon_unit = "example"`` it is
              charged as a change of one person, which costs about twice as much.
            - The noise of any other learner or protocol bounds no person, so a budget refuses the plan.
        version: the owner's name for the current state of the data, such as the date of an export. The submitter sees
            it, and changing it counts as a change of the data.

            The node also fingerprints the binding's settings and the data, including ``train`` and ``public``:

            - For tables, ``sql:`` and arrays, it covers every value that was read. The order of the rows counts,
              because it decides the train/test split, and that of the columns does not. Hansa sorts the rows of a query
              without ``ORDER BY``; if yours has one, end it with a unique key.
            - For a plan that embeds images, it also covers the bytes of each image.
            - For ``text:`` or ``site:`` with a file, it covers the file's bytes when a worker starts.
            - For ``folder:``, or ``text:`` with a folder, it covers the names and sizes of the files when a worker
              starts.
            - For ``loader:``, or ``site:`` with a folder, it covers only the options and any number of examples.

            A run keeps the column order in which the node first read the table for it, and the hub excludes a node
            whose order then differs from the others'. A server's test set is bound to the version that an attempt first
            reads.
        on_change: what an approved run does when the rows have changed: ``"withdraw"`` voids a waiting approval and
            leaves a running run; ``"continue"`` uses the new rows, and records that.

            ``"continue"`` allows no other settings, columns, categories or classes, and no change in a vertical
            training that has started. Nor does it allow one once boosted trees, a query or another job whose state depends
            on the rows has read them. The new rows must meet the policy's floors, such as ``min_batch_size``.
            PSI and vertical predictions read only the IDs and the model's columns, so their tables may have other categories
            and further columns. A prediction service takes new rows without a restart.
        columns: the mapping from the consortium's column names to expressions over this table's. Only these columns are
            visible. It becomes the option of that name, which only tables have.
        tables: further tables that share the ``person`` column, by name. Each is a source, or a table with ``source`` and
            any of ``person``, ``options`` and ``columns``. It becomes the option of that name.
        study: the study of the run that reads the data. It is no setting; :meth:`for_request` sets it.

    Raises:
        DataError: the settings are inconsistent.
    """

    source: str
    test: float = 0.2
    seed: int = 0
    options: Mapping[str, Any] = field(default_factory=dict)
    classes: tuple[str, ...] = ()
    partition: Partitioner | None = None
    parties: int | None = None
    party: int | str | None = None
    train: str = ""
    public: str = ""
    publish: bool | str | tuple[str, ...] = field(default=False, kw_only=True)
    description: str = field(default="", kw_only=True)
    share: tuple[Shareable, ...] | None = field(default=None, kw_only=True)
    person: str = field(default="", kw_only=True)
    version: str = field(default="", kw_only=True)
    on_change: Literal["withdraw", "continue"] = field(default="withdraw", kw_only=True)
    columns: Mapping[str, Any] = field(default_factory=dict, kw_only=True)
    tables: Mapping[str, Any] = field(default_factory=dict, kw_only=True)
    study: Study = field(default=Study(), kw_only=True, metadata={schema.ASIDE: True})

    def __post_init__(self) -> None:
        for name in ("source", "train", "public"):
            object.__setattr__(self, name, add_scheme(getattr(self, name)))

        if not self.parsed_source.is_well_formed:
            raise DataError(
                f"invalid data source {redact(self.source)!r}; write scheme:location, such as sklearn:digits or csv:table.csv"
            )

        check_test_fraction(self.test)
        if self.share is not None:
            object.__setattr__(self, "share", tuple(self.share))
            if not set(self.share) <= set(SHAREABLE):
                raise DataError(f"share must be a list of any of {', '.join(SHAREABLE)}, not {list(self.share)}")
        if isinstance(self.publish, list):
            object.__setattr__(self, "publish", tuple(self.publish))
        if isinstance(self.publish, str) and not self.publish.startswith("sha256:"):
            raise DataError('publish must be true, false, a list of column names, or the "sha256:..." of hansa doctor')
        if len(self.description) > MAX_DESCRIPTION_CHARS:
            raise DataError(f"description has {len(self.description)} characters; the limit is {MAX_DESCRIPTION_CHARS}")
        if len(self.version) > MAX_LABEL_CHARS or not self.version.isprintable():
            raise DataError(f"version must be one line of at most {MAX_LABEL_CHARS} characters")
        if len(set(self.classes)) < len(self.classes):
            raise DataError("classes contains a duplicate name")

        if self.partition is None:
            for name in ("party", "parties"):
                if getattr(self, name) is not None:
                    raise DataError(f"{name} is set, but the binding has no partition")
        elif self.party is None:
            raise DataError("partition requires party: set it to this party's index or name")

        if isinstance(self.party, int) and self.party < 0:
            raise DataError(f"party must be a non-negative index or a name, not {self.party}")
        if self.parties is not None and self.parties < 1:
            raise DataError(f"parties must be at least 1, not {self.parties}")

        is_table = self.parsed_source.is_table
        if is_table and "study" in self.source_options and self.study == Study():
            raise DataError("each plan sets the option study; to offer only some rows, bind a file or query with those")

        if self.person:
            self._pass_person_to_source()
        if self.columns or isinstance(self.options.get("columns"), Mapping):
            self._pass_columns_to_source()
        if self.tables or (is_table and self.options.get("tables")):
            self._pass_tables_to_source()

    def _pass_tables_to_source(self) -> None:
        from hansa.data.linked_tables import normalize_tables  # few bindings need it

        if self.tables and "tables" in self.options:
            raise DataError("tables and options.tables are both set; remove one")

        tables = normalize_tables(self.tables or self.options["tables"], self.source_options.get("person"))
        object.__setattr__(self, "options", {**self.options, "tables": tables})
        object.__setattr__(self, "tables", {})

    def _pass_columns_to_source(self) -> None:
        """Move the mapping to the source's options, as JSON text, because a message would sort the keys of a table."""
        source = self.parsed_source
        if not source.is_table:
            if self.columns:
                raise DataError(
                    f"columns maps the columns of a table, and a {source.scheme}: source has none; bind a table"
                )
            return  # the option belongs to the user's own code
        if self.columns and "columns" in self.options:
            raise DataError("columns and options.columns are both set; remove one")

        mapping = self.columns or self.options["columns"]
        parse_mapping(mapping)
        object.__setattr__(
            self, "options", {**self.options, "columns": json.dumps(mapping, ensure_ascii=False, default=str)}
        )
        object.__setattr__(self, "columns", {})

    def _pass_person_to_source(self) -> None:
        """Add ``person`` to the source's options."""
        source = self.parsed_source
        if not source.is_table and source.scheme != "text":
            raise DataError(
                f"person names a column of a table, and a {source.scheme}: source has no such columns; bind a table"
                f" ({', '.join(TABLE_SCHEMES)}) or text:, or remove person, so that each row counts as one person"
            )
        if self.options.get("person", self.person) != self.person:
            raise DataError("person and options.person name different columns; remove one")

        object.__setattr__(self, "options", {**self.options, "person": self.person})

    def __repr__(self) -> str:
        return f"Binding({redact(repr(get_field_values(self)))})"

    @property
    def parsed_source(self) -> Source:
        """The scheme, the location and the query of ``source``."""
        return Source.parse(self.source)

    @property
    def extra_sources(self) -> dict[str, Source]:
        """The sources in ``train`` and ``public``, by the name of each setting that is set."""
        texts = {"train": self.train, "public": self.public}
        return {setting: Source.parse(text) for setting, text in texts.items() if text}

    @property
    def source_options(self) -> dict[str, Any]:
        """The source's options, from its query string and from ``options``."""
        return Address(self.parsed_source, self.options).all_options

    @property
    def linked(self) -> dict[str, Binding]:
        """The source and the options of each linked table."""
        is_table = self.parsed_source.is_table  # otherwise the option belongs to the user's own code
        tables = self.options.get("tables") if is_table else None
        return {name: Binding(**entry) for name, entry in (tables or {}).items()}

    @property
    def target(self) -> str:
        """The column that the source names as its target; empty for none."""
        return str(self.source_options.get("target", ""))

    @property
    def restricts_folder(self) -> bool:
        """Whether the source is a folder with a setting that may hide something, such as a transform that masks a name."""
        harmless = {"size", "channels", "normalize", "mean", "std", "augment", "corrupt", "test", "classes", "codebook"}
        is_whole = self.partition is None and self.source_options.keys() <= harmless
        return self.parsed_source.scheme == "folder" and not is_whole

    def passes_folder(self, request: DataRequest) -> bool:
        """Return whether the source is a folder that Hansa does not read, because the learner's program gets its path."""
        return request.passes_path and self.parsed_source.scheme == "folder" and not self.restricts_folder

    def for_request(self, request: DataRequest) -> Binding:
        """Return the binding as a run with this request reads it."""
        if request.study.embeddings and self.parsed_source.scheme == "folder":
            return self.as_table().for_request(request)
        if request.source is not None and self.is_read_as_text(request.source):
            return self.as_text(request.source).for_request(request)
        if self.passes_folder(request):
            return replace(self, classes=(), study=request.study)  # the program numbers the labels itself

        own = Address(self.parsed_source, self.options)
        if self.parsed_source.is_table:
            options = {} if request.source is None else select_applicable(request.source, own)
            if "drop" in options:
                options["drop"] = [*dict(request.study.options).get("drop", ()), *list_names(options["drop"])]
            return replace(self.for_study(request.study.with_options(options)), **request.split)

        if request.source is None:
            return replace(self, study=request.study)

        merged = override_options(own, select_applicable(request.source, own), request.allowed_code)
        options = dict(merged.options)
        if request.uses_stand_ins and is_pinned(str(options.get("tokenizer"))):
            options["tokenizer"] = StandInTokenizer()
        return replace(self, source=str(merged.source), options=options, study=request.study, **request.split)

    def as_table(self) -> Binding:
        """Return a ``folder:`` binding as a plan with embeddings reads it, and any other unchanged.

        The checkpoint's own processor prepares the images, so options such as ``size`` do not apply.

        Raises:
            DataError: an option would be lost on which the owner may rely, such as a transform that masks a name.
        """
        source = self.parsed_source
        if source.scheme != "folder":
            return self

        own = self.source_options
        if own.keys() & {"transform", "test_transform"} or own.get("corrupt", "skip") != "skip":
            raise DataError(
                "a plan with [embeddings] applies neither transform nor corrupt=refuse; the owner can bind the folder"
                " without them"
            )

        options: dict[str, Any] = {
            option: own[option] for option in ("test", "codebook", "codebook_mismatch") if option in own
        }
        classes = self.classes or parse_list(own.get("classes", ()))
        images = Source("images", source.location)
        return replace(self, source=str(images), options={**options, "target": "label"}, classes=classes)

    def is_read_as_text(self, stated: StatedSource) -> bool:
        """Return whether this is a table, although the plan trains on the tokens of a ``text:`` source."""
        needs_tokens = stated.trains and stated.scheme == "text" and "tokenizer" in stated.options
        return needs_tokens and self.parsed_source.is_table

    def as_text(self, stated: StatedSource) -> Binding:
        """Return the binding of a table as a plan with a ``text:`` source reads it.

        The owner has offered every field of the file, so the plan may choose among them.

        Raises:
            DataError: ``text:`` cannot read the file, or would ignore an option on which the owner may rely, such as
                one that hides a column.
        """
        source = self.parsed_source
        if source.scheme not in _TEXT_FORMATS or os.path.isdir(source.location):
            raise DataError(
                "the plan's source text: reads only txt, jsonl, json and csv files; the owner can offer one with:"
                " hansa node --data NAME=text:FILE"
            )

        # The person's column stays hidden, so it does no harm that it is also the one on which a vertical run would match.
        local_options = dict(self.source_options)
        if list(list_names(local_options.get("ids", ()))) == [local_options.get("person")]:
            del local_options["ids"]
        if not local_options.keys() <= _SHARED_WITH_TEXT:
            raise DataError(
                "the plan's source text: would ignore the options of the dataset's table; the owner can offer the whole"
                " file with: hansa node --data NAME=text:FILE"
            )

        fields: dict[str, Any] = {option: stated.options[option] for option in _TEXT_FIELDS if option in stated.options}
        texts = Source("text", source.location)
        return replace(self, source=str(texts), options={**local_options, **fields, "format": source.scheme})

    def for_study(self, study: Study) -> Binding:
        """Return the binding with a study among its source's options."""
        # The binding's classes belong to its own target.
        party_target = str(dict(study.options).get("target", self.target))
        is_replaced = study.replaces_target(self.target) or fold(party_target) != fold(self.target)
        classes = () if is_replaced else self.classes
        options = add_plan_study(self.parsed_source, self.options, study)
        return replace(self, options=options, classes=classes, study=study)

    def shares(self, kind: Shareable) -> bool:
        """Return whether an accepted run may learn the names of the table's columns, categories or classes."""
        return self.share is None or kind in self.share

    def plain(self, codebook: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Serialize the binding to plain data for a message.

        Args:
            codebook: the plan's codebook, applied to a table unless the binding has its own.
        """
        options = add_plan_codebook(self.parsed_source, self.options, codebook or {})
        table: dict[str, Any] = schema.write(replace(self, options=options))
        return table
