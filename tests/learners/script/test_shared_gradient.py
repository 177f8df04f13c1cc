"""A gradient that several steps read receives the algorithm's terms once."""

import pytest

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
