"""Code bundles: their format, their collection from a folder, and their place in a plan."""

import hashlib
import os
import pickle
import tracemalloc
from dataclasses import replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

import hansa as hs
from hansa.config.bundles.folder import collect_bundle, describe_bundle
from hansa.config.bundles.format import MAX_BYTES, MAX_FILE_BYTES, MAX_FILES, Bundle
from hansa.core.capabilities import check_components
from hansa.errors import ConfigError, PlanError
from hansa.learners import Script
from hansa.plan import parse
from hansa.privacy.statement import statement
from tests.config.project_files import write

MAGIC = b"hansa-bundle/1\n"


def encode(entries):
    return MAGIC + b"".join(b"%d %s\n%s\n" % (len(content), path, content) for path, content in entries)


def test_digest_is_independent_of_order_times_line_ends_and_normalization(tmp_path):
    unix = write(tmp_path / "a", {"b.py": "x = 1\n", "pkg/é.py": "y = 2\n"})
    other = write(tmp_path / "b", {"pkg/e\u0301.py": "\ufeffy = 2\r\n", "b.py": "x = 1\r\n"})
    os.utime(other / "b.py", (0, 0))
    (other / "b.py").chmod(0o755)
    expected = hashlib.sha256("hansa-bundle/1\n6 b.py\nx = 1\n\n6 pkg/é.py\ny = 2\n\n".encode()).hexdigest()
    assert collect_bundle(unix).digest == collect_bundle(other).digest == f"sha256:{expected}"


def test_folder_leaves_out_data_secrets_and_tools_and_says_so(tmp_path):
    left_out = [
        "patients.csv",
        "labels.json",
        "secrets.yaml",
        "notes.txt",
        "scratch/try.py",
        "local.py",
        "env/lib/x.py",
    ]
    hidden = [
        ".env",
        ".git/hook.py",
        "__pycache__/a.py",
        "env/pyvenv.cfg",
        "runs/a-1/environment.json",
        "runs/a-1/x.py",
    ]
    included = ["conf/model.yaml", "conf/vocabulary.json", "pkg/local.py", "requirements.txt", "train.py"]
    write(tmp_path, dict.fromkeys(left_out + hidden + included, "x"))
    write(tmp_path, {".hansaignore": "scratch/\n!conf/*.json", ".gitignore": "/local.py\n!notes.txt"})
    write(tmp_path, {"plan.toml": "[protocol]\n"})
    (tmp_path / "linked").symlink_to(tmp_path / "pkg")
    bundle = collect_bundle(tmp_path)
    assert list(bundle.files) == included
    assert set(bundle.omitted) == {*left_out[:4], "scratch/", "local.py", "env/", "runs/a-1/", "plan.toml", "linked/"}
    assert all(path in "\n".join(describe_bundle(bundle)) for path in [*included, *bundle.omitted])


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"a.py": "\nkey = '-----BEGIN OPENSSH PRIVATE KEY-----'"}, "line 2 of 'a.py' holds a private key"),
        ({"a.py": b"\xff\xfe"}, "not UTF-8"),
        ({"a.py": "x" * (MAX_FILE_BYTES + 1)}, "limit"),
        ({"a.pkl": pickle.dumps([1], protocol=0), ".hansaignore": "!a.pkl"}, "a pickle"),
        ({"a.csv": "1"}, "no source files"),
    ],
)
def test_folder_is_rejected(tmp_path, files, message):
    with pytest.raises(ConfigError, match=message):
        collect_bundle(write(tmp_path, files))


@pytest.mark.parametrize("make", [lambda path: path.symlink_to(__file__), os.mkfifo])
def test_link_or_pipe_is_not_read(tmp_path, make):
    make(tmp_path / "a.py")
    with pytest.raises(ConfigError, match="link or a device"):
        collect_bundle(tmp_path)


@pytest.mark.parametrize(
    "paths",
    [
        ["/etc/a.py"], ["../a.py"], ["a/../b.py"], ["a//b.py"], ["a/"], ["./a.py"], [".git/config"], ["a\\b.py"], ["C:a.py"],
        ["a.py "], ["a."], ["-c.py"], ["NUL.py"], ["a/com1"], ["com¹.py"], ["__PYCACHE__/a.py"], ["hansa/client/loop.py"],
        ["Hansa.py"], ["a\x1b.py"], ["a\u202e.py"], ["a\u3164.py"], ["e\u0301.py"], ["x" * 201], ["a.pyc"], ["a.so.1"],
        ["a.ZIP"], ["a.pth"], ["A.py", "a.py"], ["A/x.py", "a/y.py"], ["a", "a/b.py"], ["ss.py", "ß.py"], ["fi.py", "ﬁ.py"],
        ["i.py", "\u0131.py"], ["a.py", "a.py"], ["b.py", "a.py"], [], [f"{n:03}.py" for n in range(MAX_FILES + 1)],
    ],
    ids=lambda paths: ascii(paths)[:40],
)  # fmt: skip
def test_unsafe_paths_are_rejected(paths):
    with pytest.raises(ConfigError, match="invalid code bundle"):
        Bundle.decode(encode((path.encode(), b"") for path in paths))


@pytest.mark.parametrize(
    "source",
    [
        "# coding: utf-7\n# +AAo-hidden = 1",
        "#!/bin/python\n\x0c# -*- coding=unicode_escape -*-\n# \\nhidden = 1",
        "# vim: set fileencoding=raw_unicode_escape :\n# \\u000ahidden = 1",
        "# comment\rhidden = 1",
    ],
)
def test_comment_that_python_would_execute_is_rejected(source):
    assert "hidden" in compile(source.encode(), "a.py", "exec").co_names
    with pytest.raises(ConfigError, match=r"declares the encoding|control character"):
        Bundle({"a.py": source})
    assert Bundle({"a.py": "# -*- coding: utf-8 -*-\n"}).files


PATHS = st.text("aA./\\ _é\u0301ß\n\0", max_size=8).map(str.encode) | st.sampled_from([b"a.py", b"b/c.py", b"\xff"])
ENCODINGS = st.lists(st.tuples(PATHS, st.text(max_size=20).map(str.encode) | st.binary(max_size=8)), max_size=3).map(
    encode
)


@given(ENCODINGS | st.binary(), st.integers(0, 80), st.integers(0, 2), st.just(b"") | st.binary(max_size=3))
@example(encode([(b"a.py", b"x"), (b"b/c.py", b"")]), 0, 0, b"")
def test_any_bytes_give_a_bundle_with_that_encoding_or_a_named_error(data, offset, cut, insert):
    data = data[:offset] + insert + data[offset + cut :]
    try:
        bundle = Bundle.decode(data)
    except ConfigError as error:
        message = str(error)
        assert message.startswith("invalid code bundle: ") and message.isprintable() and len(message) < 3000
    else:
        assert bundle.encoded == data
        assert all(os.path.normpath(f"/code/{path}") == f"/code/{path}" for path in bundle.files)


@pytest.mark.parametrize(
    "make",
    [
        lambda: MAGIC + b"999999999 a.py\n",
        lambda: MAGIC + b"9" * (MAX_BYTES - 20),
        lambda: MAGIC + b"0 a\n\n" * (MAX_BYTES // 6),
        lambda: encode([(b"a.py", b"#" + b"coding:" * 10 + b" " * (MAX_BYTES - 200))]),
        lambda: encode([(b"a.py", b"#" + b"coding " * 70_000), (b"b.py", b" " * 499_000 + b"\0")]),
        lambda: encode((b"%03d/" % n + b"a/" * 400, b"") for n in range(MAX_FILES)),
        lambda: MAGIC * MAX_BYTES,
    ],
)
def test_largest_hostile_inputs_take_bounded_memory(make):
    data = make()
    tracemalloc.start()
    try:
        with pytest.raises(ConfigError):
            Bundle.decode(data)
        assert tracemalloc.get_traced_memory()[1] < 5 * MAX_BYTES
    finally:
        tracemalloc.stop()


PLAN = 'code = "src"\nprotocol = { name = "fedavg", rounds = 1, cohort = 2 }\nlearner = { name = "script", program = "train.py" }\n'


def test_plan_digest_and_statement_cover_the_bundle(tmp_path):
    write(tmp_path, {"src/train.py": "a = 1\n", "plan.toml": PLAN})
    plan = hs.Plan.load(tmp_path / "plan.toml")
    assert plan.code == plan.bundle.digest
    assert (
        plan.digest == hs.Plan(hs.FedAvg(rounds=1, cohort=2), Script(program="train.py"), code=tmp_path / "src").digest
    )
    received = parse(plan.to_toml(), {})[0]
    assert (received.digest, received.bundle) == (plan.digest, None)
    assert plan.code in statement(received).warnings[0]
    assert plan.code in statement(received).dump_lineage("run")
    write(tmp_path, {"src/train.py": "a = 2\n"})
    assert plan.with_seed(0).bundle.files["train.py"] == "a = 1\n"
    assert replace(plan, code=tmp_path / "src").digest == hs.Plan.load(tmp_path / "plan.toml").digest != plan.digest


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("train.py", "other.py", "not in the code bundle; its Python files are train.py"),
        ('code = "src"', "", "has no code bundle"),
        ('"src"', '"missing"', "is not a folder"),
        ('"script", program = "train.py"', '"softmax"', "names nothing in the code bundle"),
        ('"script", program = "train.py"', '"torhc"', "no learner is named"),
    ],
)
def test_plan_that_does_not_fit_its_bundle_is_rejected(tmp_path, old, new, message):
    write(tmp_path, {"src/train.py": "", "plan.toml": PLAN.replace(old, new)})
    with pytest.raises(PlanError, match=message):
        hs.Plan.load(tmp_path / "plan.toml")


def test_example_level_budget_does_not_import_a_bundled_model(tmp_path):
    learner = PLAN.replace('"script", program = "train.py"', '"torch", model = "model:Net"')
    write(
        tmp_path,
        {"src/model.py": "raise SystemExit", "plan.toml": f'{learner}privacy = {{ unit = "example", epsilon = 1.0 }}'},
    )
    plan = hs.Plan.load(tmp_path / "plan.toml")
    assert plan.dp_unit == "example" and plan.learner.privacy_event(100).multiplier > 1


@pytest.mark.parametrize(
    ("learner", "loses_state"),
    [
        ('"keras", model = "model:build"', True),
        ('"torch_loop", model = "model:Net", train = "model:train"', True),
        ('"torch", model = "model:Net"', False),
    ],
)
def test_state_that_a_bundled_learner_loses_is_reported(tmp_path, learner, loses_state):
    write(tmp_path, {"src/model.py": "", "plan.toml": PLAN.replace('"script", program = "train.py"', learner)})
    plan = hs.Plan.load(tmp_path / "plan.toml")

    warnings = check_components(plan.protocol, plan.learner)
    assert any("no storage between rounds" in warning for warning in warnings) == loses_state


def test_received_plan_cannot_name_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(write(tmp_path, {"src/train.py": ""}))
    with pytest.raises(PlanError, match="only a local plan file can name a folder"):
        parse(PLAN, {})
