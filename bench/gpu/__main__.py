"""``python -m bench.gpu``: run cases and contenders of the GPU suites, in one process and without importing other suites.

python -m bench.gpu                                    everything
python -m bench.gpu rounds lora/1b                     a suite and a case
python -m bench.gpu rounds/lstm --only hansa secure    some contenders
python -m bench.gpu --json                             JSON lines, for bench.publish

Each contender's rounds go to stderr. A figure goes to stdout as soon as both Hansa and its reference have run.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from typing import Final

from bench.figure import Figure, Size, Unavailable, as_json, as_text
from bench.gpu import dp_sgd, lora, nodes, rounds
from bench.gpu.runner import Runner, run_suite

CASES: Final = (*rounds.CASES, *dp_sgd.CASES, *lora.CASES, nodes.CASE)
CONTENDERS: Final = ("reference", "hansa", "dp", "secure")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the selection; return 1 if a part of it failed, else 0."""
    cases = [case.removeprefix("gpu/") for case in CASES]
    choices = sorted({*cases, *(case.partition("/")[0] for case in cases)})

    parser = argparse.ArgumentParser(prog="python -m bench.gpu", description="Benchmark Hansa on a GPU.")
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(choices))
    parser.add_argument("--only", nargs="+", choices=CONTENDERS, default=(), help="run only these contenders")
    parser.add_argument("--rounds", type=int, default=0, help="the rounds of each run, including the warm-up")
    parser.add_argument("--json", action="store_true", help="print JSON lines")
    parser.add_argument("--quick", action="store_true", help="smoke test at tiny sizes, on the CPU if need be")
    args = parser.parse_args(arguments)

    for case in args.cases:
        if case not in choices:
            parser.error(f"unknown case {case!r}; choose from {', '.join(choices)}")
    if args.rounds and args.rounds < 2:
        parser.error("--rounds must be at least 2, because the first round is a warm-up")

    selected = [f"gpu/{case}" for case in args.cases or cases]
    runner = Runner(Size(args.quick), selected, args.only, args.rounds)
    format_figure = as_json if args.json else as_text

    try:
        for figure in run_suite(_compare_all, runner):
            print(format_figure(figure), flush=True)
    except Unavailable as reason:
        print(reason, file=sys.stderr, flush=True)
        return 1

    return 0


def _compare_all(runner: Runner) -> Iterator[Figure]:
    for suite in (rounds, dp_sgd, lora, nodes):
        yield from suite.compare(runner)


if __name__ == "__main__":
    sys.exit(main())
