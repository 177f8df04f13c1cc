"""The gradient hook and ``patch`` on a script's own optimizers."""

import pytest

from hansa.client import trainers
from hansa.client.round_spec import RoundSpec

torch = pytest.importorskip("torch")


def test_two_optimizers_of_one_parameter_see_the_same_corrected_gradient():
    from hansa.client.torch.gradient_hook import GradientHook

    weight = torch.ones(1, requires_grad=True)
    optimizers = [torch.optim.SGD([weight], lr=0.1), torch.optim.SGD([weight], lr=0.2)]
    hook = GradientHook(RoundSpec(proximal_mu=0.5))
    hook.track("weight", weight, origin=torch.zeros(1))

    expected = 1.0
    try:
        for _ in range(2):
            optimizers[0].zero_grad(set_to_none=False)
            (3 * weight).sum().backward()
            for optimizer in optimizers:
                optimizer.step()
            expected -= (0.1 + 0.2) * (3 + 0.5 * expected)
    finally:
        hook.remove()

    assert weight.item() == pytest.approx(expected)


@pytest.mark.parametrize("setting", [{"local_epochs": 2}, {"local_steps": 3}, {"restore_state": False}])
def test_patch_warns_of_a_trainers_setting_on_an_optimizer(monkeypatch, setting):
    patched = []
    monkeypatch.setattr(trainers, "patch_optimizer", patched.append)
    optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)], lr=0.1)

    with pytest.warns(UserWarning, match="no effect on an optimizer"):
        trainers.patch(optimizer, **setting)

    assert patched == [optimizer]
