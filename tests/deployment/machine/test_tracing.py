"""Each round is one trace across machines, and spans leak neither data nor secret cohorts."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from hansa.core.message import Message, encode
from hansa.core.protocol import Progress
from hansa.deployment.machine.tracing import MAX_ACTIVITIES, ProgramSpans
from hansa.deployment.process.spool import Spool
from hansa.deployment.wire import api
from hansa.deployment.wire.bodies import round_of
from hansa.deployment.wire.worker_messages import Began, Body, Ended, Failed, Sent, Step, Stepped
from hansa.monitoring.spans import Span, trace_of
from tests.deployment.federation import MEAN, PLAN, drive, federation, iris

NOISY = """
[[aggregation]]
name = "clip"
clip_norm = 1.0
[[aggregation]]
name = "mean"
weights = "uniform"
[[aggregation]]
name = "gaussian"
noise_multiplier = 1.0
"""


@pytest.mark.slow
def test_round_is_one_trace_unless_cohorts_are_secret(tmp_path: Path) -> None:
    spans: list[Span] = []

    async def scenario() -> tuple[str, str]:
        async with federation(tmp_path, iris(2), add_span=spans.append) as fed:
            plan = PLAN.format(name="fedavg")
            secret_plan = plan.replace("cohort = 4", 'cohort = 1\nsampling = "poisson"\nmissed_quorum = "skip"') + NOISY
            runs = [await fed.submit(text) for text in (plan.replace("cohort = 4", "cohort = 2") + MEAN, secret_plan)]
            assert [(await fed.end(run)).status for run in runs] == ["completed"] * 2
            return runs[0], runs[1]

    run, secret = drive(scenario())
    for round in (1, 2, 3):
        round_spans = [span for span in spans if span.trace == trace_of(run, 1, round)]
        (root,) = (span for span in round_spans if not span.path)
        programs = {span.path[0]: span for span in round_spans if len(span.path) == 1}
        assert Counter((span.attributes["hansa.party"], span.name) for span in programs.values()) == {
            ("server", "server"): 1, ("node-0", "client"): 1 + (round == 3), ("node-1", "client"): 1 + (round == 3),
        }, "each client trains, and evaluates the last model"  # fmt: skip
        parts = [span for span in round_spans if len(span.path) == 2]
        assert {span.name for span in parts} >= {"receive", "compute", "send"}
        for span in parts:
            program = programs[span.path[0]]
            assert program.start <= span.start <= span.end <= program.end
        assert root.start < min(program.end for program in programs.values()) <= root.end
    names = {name for span in spans for name in span.attributes}
    assert names == {"hansa.run", "hansa.round", "hansa.party", "hansa.message", "hansa.count"}
    assert {span.path for span in spans if span.attributes["hansa.run"] == secret} == {()}


SECURE = 'aggregation = [{ name = "secure_sum" }]\n'
TREES = SECURE + 'protocol = { name = "boosting", rounds = 4 }\nlearner = { name = "boosted_trees", max_depth = 3 }'
QUERY = SECURE + 'protocol = { name = "analysis", query = { name = "quantiles", columns = ["sepal length (cm)"] } }'
PEERS = PLAN.format(name="d_psgd").replace("cohort = 4", "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plan", "server", "is_stopped"),
    [
        (TREES, "hub", False),
        (TREES, "hub", True),
        (TREES, "node-0", False),
        (QUERY, "hub", False),
        (PEERS, "hub", False),
    ],
    ids=["trees", "stopped trees", "trees on a node", "query", "peers"],
)
def test_each_round_has_one_trace_and_no_span_is_an_orphan(plan, server, is_stopped, tmp_path):
    spans = []

    async def scenario():
        async with federation(tmp_path, add_span=spans.append) as fed:
            run = await fed.submit(plan.replace("rounds = 4", "rounds = 900") if is_stopped else plan, server=server)
            if is_stopped:
                await fed.until(lambda: (fed.hub.runs.table.get(run).round or 0) >= 2)
                await fed.caller.ask(api.StopRun(run), api.Done)
            assert (await fed.end(run)).status == ("stopped" if is_stopped else "completed")

            await fed.until(lambda: not any(node.active for node in fed.nodes.values()))
            return {event.round for event in await fed.events(run, "round")}

    reported = drive(scenario())
    interrupted = {max(reported) + 1} if is_stopped else set()
    assert [span.attributes["hansa.round"] for span in spans if not span.path] == sorted(reported | interrupted)

    identities = {(span.trace, span.path) for span in spans}
    assert all((span.trace, span.path[:-1]) in identities for span in spans)

    traced = {span.attributes["hansa.round"] for span in spans if span.attributes.get("hansa.party") == "node-1"}
    assert traced if plan == PEERS else traced >= reported - {0}


class Program:
    """A traced program driven by the test. Its clock advances by one per report."""

    def __init__(self) -> None:
        self.spans: list[Span] = []
        self.now = 0
        self.traced = ProgramSpans(self.spans.append, self._clock)

    def _clock(self) -> int:
        self.now += 1
        return self.now

    def report(self, message: Message) -> None:
        self.traced.report("r", 1, "p", "client", message)

    def rounds(self) -> list[object]:
        return [span.attributes["hansa.round"] for span in self.spans if len(span.path) == 1]


TOOK, COMPUTED = Stepped(Step("took", 0.0)), Stepped(Step("computed", 0.0))
SENT = Sent("q", Body("x/1", 1, b"1"), 0.0)


@pytest.mark.parametrize(("invited", "rounds"), [(False, [1, 2]), (True, [1])])
def test_only_a_self_starting_program_moves_to_the_next_round(invited, rounds) -> None:
    program = Program()
    program.report(Began(0.0, invited=invited))
    for round in (1, 2):
        for message in (SENT, TOOK, COMPUTED):
            program.report(message)
        program.traced.end_round("r", round)

    program.report(Ended(0.0))
    program.traced.end("r")
    assert program.rounds() == rounds


@pytest.mark.parametrize(("round", "expected"), [(7, 7), (-1, None), (2**63, None)])
def test_out_of_range_round_is_ignored(round: int, expected: int | None, tmp_path: Path) -> None:
    frame = encode(Progress(round, {}))
    assert round_of(Body(Progress.tag, len(frame), frame), Spool(tmp_path)) == expected


def test_failed_span_is_marked_and_omits_error_text() -> None:
    program = Program()
    for message in (Began(0.0), TOOK, Failed("ValueError", "row 7 of anna's data", "", 0.0)):
        program.report(message)
    program.traced.end_round("r", 4)
    assert [(span.name, span.failed) for span in program.spans] == [("receive", False), ("client", True)]
    assert "anna" not in repr(program.spans)


@pytest.mark.parametrize("kinds", [(SENT,), (TOOK, COMPUTED)])
def test_span_count_is_bounded(kinds: tuple[Message, ...]) -> None:
    program = Program()
    program.report(Began(0.0))
    for _ in range(500):
        for kind in kinds:
            program.report(kind)
    program.traced.end_round("r", 1)
    program.traced.end("r")
    *parts, root = program.spans
    assert len(parts) == (1 if len(kinds) == 1 else MAX_ACTIVITIES + 1)
    assert sum(int(part.attributes["hansa.count"]) for part in parts) == 500 * len(kinds)
    assert (parts[0].start, parts[-1].end) == (root.start, root.end)
