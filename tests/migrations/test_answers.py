"""An answer that was stored with the columns deviation, low and high is read with today's names."""

import json
from base64 import b64encode

import msgspec
import pytest

from hansa.analytics import Answer
from hansa.artifacts.result_table import describe_answer, read_answer
from hansa.migrations.answers import upgrade_answer

STORED_AND_CURRENT = [
    ("count,mean,deviation", "count,mean,std"),
    (
        "coefficient,standard_error,low,high,odds_ratio_low",
        "coefficient,standard_error,ci_lower,ci_upper,odds_ratio_low",
    ),
    ("coefficient,low,high", "coefficient,ci_lower,ci_upper"),
    ("count,standard_error,low,high", "count,standard_error,ci_lower,ci_upper"),
    ("a at_risk,a survival,a low,a high", "a at_risk,a survival,a ci_lower,a ci_upper"),
    ("low,medium,high", "low,medium,high"),
]


def make_answer(names):
    columns = {name: [float(position)] for position, name in enumerate(names.split(","))}
    table = Answer.of(["age"], columns, texts={list(columns)[-1]: ["~1"]})
    return Answer.of([], {}, kind="study", tables={"first": table})


@pytest.mark.parametrize(("stored", "current"), STORED_AND_CURRENT)
def test_columns_of_nested_tables_are_renamed_once(stored, current):
    assert upgrade_answer(make_answer(stored)) == make_answer(current)
    assert upgrade_answer(make_answer(current)) == make_answer(current)


def test_both_stored_forms_of_a_run_folder_are_converted():
    fields = {"rows": ["age"], "names": ["count", "mean", "deviation"], "values": [[30.0], [50.0], [9.0]]}
    forms = [{"exact": b64encode(msgspec.msgpack.encode(fields)).decode()}, {"json": json.dumps(fields)}]

    for form in forms:
        assert read_answer({"answer": form}).get_column("std") == [9.0]


def test_a_present_answer_keeps_a_column_that_has_a_former_name():
    answer = Answer.of(["age"], {"count": [30.0], "mean": [50.0], "deviation": [9.0]})
    assert read_answer({"answer": describe_answer(answer)}).get_column("deviation") == [9.0]
