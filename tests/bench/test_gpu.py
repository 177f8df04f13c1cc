"""The GPU suites: their models, their skipping, and the isolation of a failing contender."""

import json

import pytest
import torch

from bench import __main__ as all_suites
from bench.figure import LABELS
from bench.gpu import __main__ as command
from bench.gpu import models, resnet, rounds
from bench.gpu.runner import Measurement


def count_parameters(module):
    return sum(parameter.numel() for parameter in module.parameters())


def test_models_have_their_published_sizes():
    with torch.device("meta"):
        assert count_parameters(resnet.resnet18(1000)) == 11_689_512
        assert count_parameters(resnet.resnet50(1000)) == 25_557_032
        assert count_parameters(models.cifar_cnn()) == 1_626_442
        assert count_parameters(models.femnist_cnn()) == 6_603_710


@pytest.mark.parametrize("suite", all_suites.select_suites(["gpu"]))
def test_suite_skips_without_a_gpu(suite, monkeypatch, capsys):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert all_suites.main([suite]) == 0

    printed = capsys.readouterr()
    assert not printed.out
    assert "no GPU" in printed.err


@pytest.mark.parametrize(("seconds", "expected"), [([9.0, 2.0], 2.0), ([9.0, 8.0, 1.0, 3.0, 2.0], 2.0)])
def test_round_leaves_out_the_warm_up(seconds, expected):
    assert Measurement(seconds, 0.0).round_seconds == expected


@pytest.mark.slow
def test_failing_contender_leaves_the_other_figures(monkeypatch, capsys):
    time_hansa = rounds.time_hansa

    def fail_with_dp(workload, count, aggregation):
        if aggregation == "dp":
            raise RuntimeError("out of memory")
        return time_hansa(workload, count, aggregation)

    monkeypatch.setattr(rounds, "time_hansa", fail_with_dp)
    monkeypatch.setattr(rounds, "time_pfl", rounds.time_loop)
    monkeypatch.setattr(rounds, "load_pfl", lambda: "pfl")
    assert command.main(["rounds/transformer", "--quick", "--json"]) == 1

    printed = capsys.readouterr()
    names = [json.loads(line)["name"] for line in printed.out.splitlines()]
    assert names == [f"gpu/rounds/transformer{variant}" for variant in ("", "/first", "/secure")]
    assert set(names) <= set(LABELS)
    assert "out of memory" in printed.err
