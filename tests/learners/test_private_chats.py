"""DP-SGD on a text: source: its gradients against Opacus, its noise against dp-accounting, and its unit, a person."""

import json
import tomllib
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

import hansa as hs
from hansa.cli.local.init import init
from hansa.data.lazy.indexed_pairs import IndexedPairs
from hansa.data.lazy.private_split import split_by_person
from hansa.data.lazy.text_persons import guess_person_field
from hansa.data.site.binding import Binding
from hansa.data.site.request import DataRequest
from hansa.deployment.worker.data import loading
from hansa.errors import ConfigError, DataError
from hansa.learners.torch.engines import dp_sgd
from hansa.learners.torch.engines.per_sample_gradients import LOOP
from hansa.privacy.dp_sgd import DPSGDConfig, PrivateSteps
from hansa.simulation.plan_data import load_data
from tests.learners import help_desks

pytestmark = [pytest.mark.slow, pytest.mark.essential]


@pytest.fixture(scope="module")
def desks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("desks")
    help_desks.write_desks(folder)
    return folder


def start(desks, folder, **options):
    init(folder / "plan.toml", base=str(desks / "base"), data=[str(desks / "*.jsonl")], **options)
    return hs.Plan.load(folder / "plan.toml")


def compute_with_opacus(folder, adapter, samples, bound):
    """Return the sum of the clipped gradients, by the name of each parameter."""
    from opacus import GradSampleModule
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(folder / "base"), adapter, is_trainable=True)
    wrapped = GradSampleModule(model.train(), loss_reduction="sum")
    trained = {f"model.{name}": parameter for name, parameter in model.named_parameters() if parameter.requires_grad}

    sums = dict.fromkeys(trained, 0.0)
    for sample in samples:
        wrapped.zero_grad(set_to_none=True)
        wrapped(input_ids=torch.tensor([sample["input_ids"]]), labels=torch.tensor([sample["labels"]])).loss.backward()
        norm = sum(parameter.grad_sample.square().sum() for parameter in trained.values()).sqrt()
        for name, parameter in trained.items():
            sums[name] += parameter.grad_sample[0] * min(1.0, bound / norm)
    return sums


@pytest.mark.filterwarnings("ignore:Full backward hook")
@pytest.mark.parametrize("checkpointing", [False, True])
def test_clipped_sum_equals_that_of_opacus(desks, tmp_path, monkeypatch, checkpointing):
    records = [
        help_desks.make_record("", "My " + "old " * count + "phone", "Ask team Glue") for count in range(0, 40, 3)
    ]
    help_desks.write_records(tmp_path / "chats.jsonl", records)
    data = hs.data.load(f"text:{tmp_path / 'chats.jsonl'}", tokenizer=str(desks / "base"))
    parties = hs.data.from_parties({"north": data}, test=0)

    # A first round moves B away from 0, so that A has a gradient too.
    model = hs.learners.LoRA(
        base=f"hf:{desks}/base", target_modules=("all-linear",), gradient_checkpointing=checkpointing
    )
    learner = hs.learners.Torch(model=model, optimizer=hs.SGD(0.5), batch_size=len(records), steps=1)
    first = hs.simulate(hs.Plan(hs.FedAvg(rounds=1), learner), parties, progress=False)

    sums, methods = [], []
    clip_batch = dp_sgd.clip_batch
    monkeypatch.setattr(dp_sgd, "clip_batch", lambda method, *rest: methods.append(method) or clip_batch(method, *rest))
    monkeypatch.setattr(PrivateSteps, "mean", lambda _, total, *__: sums.append(total.copy()) or total)
    private = replace(learner, dp_sgd=DPSGDConfig(noise_multiplier=1.0, max_grad_norm=2.0))
    plan = hs.Plan(hs.FedAvg(rounds=1), private)
    hs.simulate(plan, parties, inputs={"model": first}, progress=False)

    expected = compute_with_opacus(desks, first.save_pretrained(tmp_path / "adapter"), data.train.open(), 2.0)
    flat = np.concatenate([expected[name].numpy().ravel() for name in first.params.layout.names])
    np.testing.assert_allclose(sums[0], flat, atol=1e-4 * np.abs(flat).max())
    assert 1 < len(methods) < len(records), "similar lengths share a pass"
    assert LOOP not in methods


def test_starters_epsilon_is_that_of_the_noise_drawn(desks, tmp_path, monkeypatch):
    import dp_accounting
    from dp_accounting.pld import PLDAccountant

    noises, batches = {}, {}
    add_noise, draw = PrivateSteps.mean, PrivateSteps.batch

    def record_noise(steps, total, *arguments):
        mean = add_noise(steps, total.copy(), *arguments)
        noises.setdefault(len(steps.people), []).append((mean * steps.divisor - total).std())
        return mean

    def record_batch(steps, *arguments, **options):
        rows = draw(steps, *arguments, **options)
        batches.setdefault(len(steps.people), []).append(len(rows))
        return rows

    monkeypatch.setattr(PrivateSteps, "mean", record_noise)
    monkeypatch.setattr(PrivateSteps, "batch", record_batch)
    plan = start(desks, tmp_path)
    run = hs.simulate(plan, progress=False, baselines=False)

    # Each desk has 60 or 61 people, of whom a public four fifths count as training.
    rate = plan.learner.batch_size / 48
    steps = plan.protocol.rounds * plan.learner.steps
    all_noises = np.concatenate(list(noises.values()))
    assert len(all_noises) == 3 * steps
    observed_rate = np.mean([size / people for people, sizes in batches.items() for size in sizes])
    assert observed_rate == pytest.approx(rate, rel=0.15)

    multiplier = all_noises.mean() / plan.learner.dp_sgd.max_grad_norm
    step = dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(multiplier))
    epsilon = PLDAccountant().compose(step, steps).get_epsilon(plan.privacy.delta)
    assert epsilon == pytest.approx(run.metrics["epsilon"], rel=0.04)
    assert run.metrics["epsilon"] <= 8


def test_starter_is_private_unless_asked(desks, tmp_path, capsys):
    plan = start(desks, tmp_path / "private")
    output = capsys.readouterr()
    open_plan = start(desks, tmp_path / "open", private=False)

    assert (plan.privacy.epsilon, plan.privacy.unit, plan.aggregation.is_secure) == (8, "example", True)
    assert "person=customer" in plan.data.source
    assert open_plan.privacy is None
    assert open_plan.aggregation.is_secure
    for line in ("north: 70 examples of 61 people", "learns  Ask team Harbour <end>", "Guess: customer identifies"):
        assert line in output.out + output.err
    assert "even a simple task takes about" in output.out + output.err


def test_starters_step_follows_the_scale_of_the_base(desks, tmp_path):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(desks / "base")
    for parameter in model.parameters():
        parameter.data /= 10
    for part in (model, AutoTokenizer.from_pretrained(desks / "base")):
        part.save_pretrained(tmp_path / "small")
    init(tmp_path / "small.toml", base=str(tmp_path / "small"), data=[str(desks / "*.jsonl")])
    start(desks, tmp_path)

    learners = [tomllib.loads((tmp_path / name).read_text())["learner"] for name in ("plan.toml", "small.toml")]
    usual, small = (each["optimizer"]["learning_rate"] * each["dp_sgd"]["max_grad_norm"] for each in learners)
    assert usual / small == pytest.approx(10, rel=0.1)


def test_person_stays_on_one_side_and_gives_a_step_one_chat(desks, tmp_path):
    spellings = ("{}", "00{}", " {}.0")
    records = [
        {**help_desks.make_record(None, "My phone", "Ask team Glue"), "meta": {"user": spelling.format(person)}}
        for person in range(1, 41)
        for spelling in spellings
    ]
    help_desks.write_records(tmp_path / "chats.jsonl", records)
    data = hs.data.load(f"text:{tmp_path / 'chats.jsonl'}?person=meta.user", tokenizer=str(desks / "base"))
    parties = hs.data.from_parties({"north": data})

    for split in (parties, split_by_person(parties, b"")):
        shard = split.shard(0)
        training, held_out = ({row // 3 for row in side.open().indices} for side in (shard.train, shard.test))
        assert held_out
        assert not training & held_out

    steps = PrivateSteps(DPSGDConfig(1.0), shard.train.public_size, 100, 1).for_data(shard.train)
    rows = np.array(shard.train.open().indices)[steps.batch(bytes(32), 0)]
    assert sorted(rows // 3) == sorted(training)


def test_under_dp_no_record_and_no_length_decides_what_a_node_does(desks, tmp_path):
    damaged = [*help_desks.make_records("west"), {"customer": "x", "messages": "none"}]
    help_desks.write_records(tmp_path / "west.jsonl", damaged)

    def load_at_node(max_length):
        options = {"tokenizer": str(desks / "base"), "max_length": max_length}
        binding = Binding(f"text:{tmp_path / 'west.jsonl'}", person="customer", options=options)
        with pytest.warns(UserWarning, match="left out") as caught:
            shard = loading.load(binding, True, DataRequest(dp_unit="example"))
        assert "1 of 61 records" in str(caught[0].message)
        return shard.train

    whole, too_long = load_at_node(64), load_at_node(3)

    assert (len(too_long), too_long.public_size) == (len(whole), whole.public_size)
    assert {label for sample in too_long.open() for label in sample["labels"]} == {-100}


def test_under_dp_one_record_does_not_choose_the_format(desks, tmp_path):
    pairs = [{"prompt": f"My {item}", "completion": "Ask team"} for item in help_desks.ITEMS]
    help_desks.write_records(tmp_path / "west.jsonl", [help_desks.make_record("", "My phone", "Ask"), *pairs])
    binding = Binding(f"text:{tmp_path / 'west.jsonl'}", test=0, options={"tokenizer": str(desks / "base")})

    with pytest.warns(UserWarning, match="1 of 7 records are left out"):
        assert len(loading.load(binding, True, DataRequest(dp_unit="example")).train) == 6


def test_starter_divides_a_single_file_by_person(desks, tmp_path):
    records = [help_desks.make_record(number % 30, "My phone", "Ask team Glue") for number in range(150)]
    help_desks.write_records(tmp_path / "all.jsonl", records)
    init(tmp_path / "plan.toml", base=str(desks / "base"), data=[str(tmp_path / "all.jsonl")])

    data = load_data(hs.Plan.load(tmp_path / "plan.toml"))

    people = [{record["customer"] for record in help_desks.list_records(data.shard(site).train)} for site in range(3)]
    assert all(people)
    assert sum(map(len, people)) == len(set().union(*people))


def test_starter_takes_expanded_folders_as_sites_and_misses_none(desks, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for site in help_desks.TEAMS:
        (tmp_path / "chats" / site).mkdir(parents=True)
        help_desks.write_records(f"chats/{site}/may.jsonl", help_desks.make_records(site))

    with pytest.raises(ConfigError, match="nothing is at chats/east"):
        init(base=str(desks / "base"), data=["chats/north", "chats/east"])
    init(Path("chats/south"), base=str(desks / "base"), data=["chats/north"], expanded=[Path("chats/west")])

    assert load_data(hs.Plan.load("plan.toml")).names == ("north", "south", "west")


def test_padding_of_a_text_depends_on_no_other(desks, tmp_path):
    def read_first(lengths):
        records = [help_desks.make_record("", "old " * length, "Ask team") for length in lengths]
        help_desks.write_records(tmp_path / "chats.jsonl", records)
        pairs = IndexedPairs(hs.data.load(f"text:{tmp_path / 'chats.jsonl'}", tokenizer=str(desks / "base")).train)
        return [part.tolist() for part in pairs.read(0)], pairs.make_placeholder().shape

    assert read_first([21]) == read_first([21, 50])
    assert read_first([21])[1] == read_first([3])[1]


def test_person_cannot_be_trained_on(desks):
    with pytest.raises(DataError, match="identifies people"):
        hs.data.load(f"text:{desks}/north.jsonl?person=customer&text=customer", tokenizer=str(desks / "base"))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        (lambda n: {"id": n, "customer_id": n}, "customer_id"),
        (lambda n: {"accountId": n, "Customer No": n // 3}, "Customer No"),
        (lambda n: {"metadata": {"user_id": f"u{n}"}}, "metadata.user_id"),
        (lambda n: {"customer_id": n // 2, "subject": f"topic {n % 3}", "agent": {"id": n % 2}}, "customer_id"),
        (lambda n: {"customer_id": n // 2, "employee_id": n % 2}, "customer_id"),
        (lambda n: {"id": n, "conversation_id": n // 2}, ""),
        (lambda n: {"user": f"Where is my parcel number {n}?"}, ""),
    ],
)
def test_guess_of_the_person(fields, expected):
    assert guess_person_field([[json.loads(json.dumps(fields(number))) for number in range(12)]]) == expected
