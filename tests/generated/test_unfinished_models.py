"""A simulation that ends early leaves the model that a shorter run returns, and says that it is unfinished."""

import pytest

import hansa as hs
from hansa.artifacts import model_file
from hansa.artifacts.unfinished_model import read_mark
from hansa.simulation.simulate import try_simulate
from tests.generated.small_learners import make_data
from tests.generated.small_protocols import build_cheapest_learner, build_protocol, list_horizontal_protocols
from tests.generated.stable import stable_protocol

WITHOUT_ROUND_MODELS = ("cross_site", "driver", "fedmd", "one_shot")


class Interruption:
    """A tracker that presses Ctrl-C when a round is reported, which is before it is saved."""

    def __init__(self, round):
        self.last_round = round

    def begin(self, info): ...

    def round(self, record):
        if record.round == self.last_round:
            raise KeyboardInterrupt

    def end(self, end): ...


def simulate(name, rounds, **options):
    plan = hs.Plan(build_protocol(name, rounds=rounds), build_cheapest_learner(name))
    return try_simulate(plan, make_data(), **options)


@pytest.mark.slow(except_for=["fedavg"])
@pytest.mark.essential(cover=[stable_protocol])
@pytest.mark.parametrize("name", [name for name in list_horizontal_protocols() if name not in WITHOUT_ROUND_MODELS])
def test_model_equals_that_of_a_shorter_run(name):
    run = simulate(name, 4, trackers=[Interruption(3)])

    assert run.status == "interrupted" and run.params is None
    assert run.unfinished.round == 2
    assert run.unfinished.params.equals(simulate(name, 2).params)


def test_initial_model_is_not_left(tmp_path):
    run = simulate("fedavg", 4, trackers=[Interruption(1)], folder=tmp_path)
    assert run.unfinished is None and not (tmp_path / model_file.FILE).exists()


@pytest.mark.slow
def test_mark_lasts_until_the_run_completes(tmp_path):
    path = tmp_path / model_file.FILE
    run = simulate("fedavg", 4, trackers=[Interruption(3)], folder=tmp_path)
    with pytest.warns(UserWarning, match="unfinished.*round 2"):
        run.model()
    assert "unfinished" in hs.read_run(tmp_path).artifact().notice
    assert "unfinished" in hs.read_model(path).notice

    finished = simulate("fedavg", 4, folder=tmp_path, resume=True)
    assert not any(read_mark(file) for file in tmp_path.glob("*.safetensors"))

    # An extension that ends early must not replace the finished model.
    simulate("fedavg", 8, trackers=[Interruption(7)], folder=tmp_path, resume=True)
    assert model_file.read(path).equals(finished.params)
