"""DP-SGD in the user's own loop, compared with Opacus' optimizer and accountant."""

import sys
from functools import partial

import numpy as np
import pytest

import hansa as hs
from hansa import client
from hansa.client.round_spec import PrivateSpec
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.deployment.wire.plan_summary import summary_of
from hansa.errors import ConfigError
from hansa.learners import OpacusConfig
from hansa.privacy.claims import list_claims
from hansa.simulation.simulate import try_simulate
from tests.learners.script.in_thread import simulate_script

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

X = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int64)
NOISELESS = OpacusConfig(sample_rate=1.0, steps=3, noise_multiplier=1e-9, max_grad_norm=0.3)
NOISY = OpacusConfig(sample_rate=0.25, noise_multiplier=2.0, max_grad_norm=0.3)


def make_net(width=4):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, width), nn.Tanh(), nn.Linear(width, 2))


def make_loader(**settings):
    return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.tensor(X), torch.tensor(Y)), 40, **settings)


def run_epoch(model, optimizer, batches, loss_scale=1.0):
    for x, y in batches:
        optimizer.zero_grad()
        (loss_scale * nn.functional.cross_entropy(model(x), y)).backward()
        optimizer.step()


def train(model, batches, context, loss_scale=1.0):
    optimizer, batches = context.make_private(model, torch.optim.SGD(model.parameters(), 1.0), batches)
    run_epoch(model, optimizer, batches, loss_scale)
    return {"loss": 0.123}


def fit(config, loop=train, model=make_net, secret=b"a", x=X, proximal=0.0):
    learner = hs.learners.TorchLoop(model=model, train=loop, dp_sgd=config)
    params = learner.init(Key.root(0), Examples(X, Y))
    return learner.fit(params, Examples(x, Y), LocalWork(proximal=proximal), Key.of_secret(secret * 32))


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


def train_with_opacus(rounds=1, proximal=0.0):
    """Return the weights after Opacus' own training with the settings NOISELESS."""
    from opacus import PrivacyEngine

    net = make_net()
    model, optimizer, loader = PrivacyEngine().make_private(
        module=net,
        optimizer=torch.optim.SGD(net.parameters(), 1.0),
        data_loader=make_loader(),
        noise_multiplier=0.0,
        max_grad_norm=0.3,
    )
    for _ in range(rounds):
        origin = flatten(net)
        for _ in range(3):
            pull = proximal * (flatten(net) - origin)
            run_epoch(model, optimizer, loader)
            nn.utils.vector_to_parameters(torch.tensor(flatten(net) - pull), net.parameters())
    return flatten(net)


def test_steps_equal_opacus_and_only_public_numbers_are_reported():
    for proximal in (0.0, 0.4):
        update = fit(NOISELESS, proximal=proximal)
        expected = train_with_opacus(proximal=proximal) - flatten(make_net())
        np.testing.assert_allclose(update.delta.array, expected, atol=1e-6)
        assert (update.weight, update.scalars) == (40, {"steps": 3})


def test_noise_has_the_accounted_scale_even_on_empty_batches():
    for rate in (0.25, 1e-6):
        config = OpacusConfig(sample_rate=rate, steps=4, noise_multiplier=2.0, max_grad_norm=0.3)
        delta = fit(config, partial(train, loss_scale=0.0), partial(make_net, 2000)).delta.array
        assert delta.std() == pytest.approx(2.0 * 0.3 * 4**0.5 / (rate * 40), rel=0.03)


def test_empty_batches_use_no_example():
    config = OpacusConfig(sample_rate=1e-6, steps=2, noise_multiplier=1e-6)
    np.testing.assert_array_equal(fit(config).delta.array, fit(config, x=X + 1).delta.array)


def test_noise_follows_the_secret_and_not_the_loops_seed():
    def seeded(model, batches, context):
        torch.manual_seed(0)
        train(model, batches, context, loss_scale=0.0)

    first, again, other = (fit(NOISY, seeded, secret=secret).delta.array for secret in (b"a", b"a", b"b"))
    np.testing.assert_array_equal(first, again)
    assert (first != other).all()


def test_batches_are_poisson_sampled():
    from hansa.client.torch.private_round import PrivateRound

    round = PrivateRound(PrivateSpec(1.0, 1.0, sample_rate=0.2, steps=2000, examples=0, key="00" * 32))
    sizes = [len(round.sample_batch(step, 100)) for step in range(2000)]
    assert np.mean(sizes) == pytest.approx(20, rel=0.02)
    assert np.var(sizes) == pytest.approx(16, rel=0.1)


def test_one_extreme_example_stays_within_the_sensitivity():
    config = OpacusConfig(sample_rate=1.0, noise_multiplier=1e-9, max_grad_norm=0.3)
    for value in (1e6, np.nan):
        changed = X.copy()
        changed[0] = value
        assert np.linalg.norm(fit(config, x=changed).delta.array - fit(config).delta.array) <= 2 * 0.3 / 40


def make_mistake(model, batches, context, mistake):
    plain = torch.optim.SGD(model.parameters(), 1.0)
    if mistake in ("no call", "warm-up"):
        run_epoch(model, plain, batches)
    if mistake == "no call":
        return
    if mistake == "sampler":
        batches = make_loader(sampler=range(5))

    optimizer, private = context.make_private(model, plain, batches)
    if mistake == "old loader":
        private = batches
    if mistake == "old optimizer":
        optimizer = plain
    if mistake == "duplicates":
        private = ((x.repeat(2, 1), y.repeat(2)) for x, y in private)

    run_epoch(model, optimizer, private)
    if mistake == "two epochs":
        run_epoch(model, optimizer, private)
    if mistake == "calibration":
        model[2].bias.data += float(Y.mean())


def test_mistakes_that_would_void_the_guarantee_are_errors():
    messages = {
        "no call": "took 0 private steps",
        "warm-up": "changed outside",
        "sampler": "Subset",
        "old loader": "new Poisson-sampled batch",
        "old optimizer": "one step for each batch",
        "duplicates": "one gradient for each example",
        "two epochs": "dp_sgd.steps",
        "calibration": "'2.bias' changed outside",
    }
    for mistake, message in messages.items():
        with pytest.raises(ConfigError, match=message):
            fit(NOISY, partial(make_mistake, mistake=mistake))

    with pytest.raises(ConfigError, match="BatchNorm"):
        fit(NOISY, model=lambda: nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 2)))


def account_with_opacus(multiplier, rate, steps):
    from opacus.accountants import PRVAccountant

    accountant = PRVAccountant()
    for _ in range(steps):
        accountant.step(noise_multiplier=multiplier, sample_rate=rate)
    return accountant.get_epsilon(1e-5)


def test_claim_equals_opacus_accountant_and_names_its_reliance():
    learner = hs.learners.TorchLoop(model=make_net, train=train, dp_sgd=NOISY)
    for sizes in ((), (10, 500, 70)):
        (claim,) = list_claims(hs.Plan(hs.FedAvg(rounds=5, cohort=2), learner), sizes=sizes)
        assert claim.epsilon == pytest.approx(account_with_opacus(2.0, 0.25, 20), abs=0.02)
        assert "relies on the approved code" in claim.assumptions[0]


def test_budget_calibrates_the_noise():
    learner = hs.learners.TorchLoop(model=make_net, train=train, dp_sgd=OpacusConfig(sample_rate=0.1, steps=6))
    budget = hs.privacy.PrivacyBudget(epsilon=2.0, delta=1e-5, unit="example")
    plan = hs.Plan(hs.FedAvg(rounds=5, cohort=2), learner, privacy=budget)
    multiplier = plan.learner.privacy_event(1).multiplier
    assert account_with_opacus(multiplier, 0.1, 30) == pytest.approx(2.0, abs=0.03)

    with pytest.raises(ConfigError, match="sample_rate"):
        hs.Plan(hs.FedAvg(rounds=5, cohort=2), hs.learners.TorchLoop(model=make_net, train=train), privacy=budget)


def test_unused_batch_size_does_not_satisfy_a_nodes_minimum():
    learner = hs.learners.TorchLoop(model=make_net, train=train, batch_size=512, dp_sgd=NOISY)
    assert summary_of(hs.Plan(hs.FedAvg(rounds=1, cohort=2), learner)).safeguards.batch_size == 1


def script_with_rounds(party):
    model = make_net()
    optimizer, loader = client.make_private(model, torch.optim.SGD(model.parameters(), 1.0), make_loader())
    for _ in client.rounds(model, keep=[optimizer]):
        run_epoch(model, optimizer, loader)
        client.send(model, examples=123, metrics={"loss": 0.5}, validation={"loss": 0.5})


def script_with_differences(party):
    model = make_net()
    loader = make_loader()
    while client.is_running():
        if client.is_train():
            received = client.receive().params
            model.load_state_dict(received)
            optimizer, loader = client.make_private(model, torch.optim.SGD(model.parameters(), 1.0), loader)
            run_epoch(model, optimizer, loader)
            difference = {name: tensor - received[name] for name, tensor in model.state_dict().items()}
            client.send(client.FLModel("DIFF", difference, metrics={"loss": 0.5}))


needs_posix = pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")


@needs_posix
@pytest.mark.parametrize("script", [script_with_rounds, script_with_differences])
def test_script_equals_opacus_and_reports_no_metrics(script, tmp_path):
    protocol = hs.FedProx(rounds=2, cohort=1, mu=0.4)
    run = simulate_script(script, protocol, make_net, tmp_path, dp_sgd=NOISELESS).raise_if_failed()

    np.testing.assert_allclose(run.params.flat, train_with_opacus(rounds=2, proximal=0.4), atol=1e-6)
    assert [name for entry in run.history for name in entry.metrics if "loss" in name] == []


@needs_posix
def test_schedule_over_the_private_loaders_length_ends_with_the_run(tmp_path):
    rates = []

    def script(party):
        model = make_net()
        optimizer, loader = client.make_private(model, torch.optim.SGD(model.parameters(), 1.0), make_loader())
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=2 * len(loader))
        for _ in client.rounds(model):
            for x, y in loader:
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x), y).backward()
                optimizer.step()
                schedule.step()
                rates.append(optimizer.param_groups[0]["lr"])
            client.send(model, examples=len(X))

    dp_sgd = OpacusConfig(sample_rate=0.15, noise_multiplier=1.0)
    simulate_script(script, hs.FedAvg(rounds=2, cohort=1), make_net, tmp_path, dp_sgd=dp_sgd).raise_if_failed()
    assert rates == pytest.approx([1 - step / 14 for step in range(1, 15)])


@needs_posix
def test_private_script_does_not_train_under_a_plain_plan(tmp_path):
    with pytest.raises(RuntimeError, match="dp_sgd"):
        simulate_script(script_with_rounds, hs.FedAvg(rounds=1, cohort=1), make_net, tmp_path)


@needs_posix
def test_node_rejects_a_script_that_ignores_dp_sgd():
    source = "from hansa import client\nclient.send({'w': client.receive().tensors['w'] + 1}, examples=1)"
    learner = hs.learners.Script(program="p", initial=lambda: {"w": np.zeros(1)}, dp_sgd=NOISY)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1), learner)

    run = try_simulate(plan, hs.data.local({"a": {}}), programs={"p": [sys.executable, "-c", source]})
    assert run.status == "failed"
    assert "ignored the plan's dp_sgd" in run.summary()
