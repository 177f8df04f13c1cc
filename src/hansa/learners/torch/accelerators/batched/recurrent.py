"""Kernels for one direction of one recurrent layer, with backpropagation through time written out.

Sequences have the shape (parties, time, examples, features), and states (parties, examples, hidden). A time step is one
batched matrix product and a few elementwise operations. Autograd would also compute a weight gradient per time step,
where one product over all steps suffices.

The gates have PyTorch's order and formulas; see ``torch.nn.LSTM`` and ``torch.nn.GRU``. The code uses their symbols.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias, final

import torch

from hansa.learners.torch.accelerators.batched.stacks import apply_linear, multiply
from hansa.learners.torch.accelerators.costs import estimate_lstm

Stacks: TypeAlias = tuple[torch.Tensor, ...]

_aten = torch.ops.aten


def run_lstm(
    x: torch.Tensor,
    h: torch.Tensor,
    c: torch.Tensor,
    w_ih: torch.Tensor,
    w_hh: torch.Tensor,
    b_ih: torch.Tensor | None = None,
    b_hh: torch.Tensor | None = None,
) -> Stacks:
    """Return an LSTM's outputs, its last hidden state and its last cell state."""
    parties, steps, examples, _ = x.shape
    if estimate_lstm(steps, hidden=h.shape[2]).estimate_saving(parties, examples) <= 0:
        biases = [] if b_ih is None or b_hh is None else [b_ih, b_hh]
        return _run_fused_lstm(x, h, c, [w_ih, w_hh, *biases])

    bias = None if b_ih is None or b_hh is None else b_ih + b_hh
    outputs, last_c = _LSTM.apply(apply_linear(x, w_ih, bias), h, c, w_hh)
    return outputs, outputs[:, -1], last_c


def _run_fused_lstm(x: torch.Tensor, h: torch.Tensor, c: torch.Tensor, weights: list[torch.Tensor]) -> Stacks:
    """Call PyTorch's own kernel for each party, which is faster for long sequences, wide layers or few parties."""
    settings: dict[str, Any] = {"num_layers": 1, "dropout": 0.0, "bidirectional": False, "batch_first": False}
    outputs = []
    cell_states = []
    for sequence, first_h, first_c, *parameters in zip(x, h[:, None], c[:, None], *weights, strict=True):
        output, _, last_c = torch.lstm(
            sequence, (first_h, first_c), parameters, has_biases=len(parameters) > 2, train=True, **settings
        )
        outputs.append(output)
        cell_states.append(last_c)

    stacked = torch.stack(outputs)
    return stacked, stacked[:, -1], torch.cat(cell_states)


def run_gru(
    x: torch.Tensor,
    h: torch.Tensor,
    w_ih: torch.Tensor,
    w_hh: torch.Tensor,
    b_ih: torch.Tensor | None = None,
    b_hh: torch.Tensor | None = None,
) -> Stacks:
    """Return a GRU's outputs and its last hidden state."""
    outputs = _GRU.apply(apply_linear(x, w_ih, b_ih), h, w_hh, b_hh)
    return outputs, outputs[:, -1]


def run_elman(
    activation: Callable[[torch.Tensor], torch.Tensor],
    x: torch.Tensor,
    h: torch.Tensor,
    w_ih: torch.Tensor,
    w_hh: torch.Tensor,
    b_ih: torch.Tensor | None = None,
    b_hh: torch.Tensor | None = None,
) -> Stacks:
    """Return the outputs and the last hidden state of an ``nn.RNN``, whose steps are short enough for autograd."""
    outputs = []
    for projected in apply_linear(x, w_ih, b_ih).unbind(1):
        h = activation(projected + apply_linear(h, w_hh, b_hh))
        outputs.append(h)

    return torch.stack(outputs, 1), h


def _sum_outer_products(gate_grads: torch.Tensor, states: list[torch.Tensor]) -> torch.Tensor:
    """Return the gradient of the recurrent weights, from the gradients at their outputs and the state before each step."""
    return torch.bmm(gate_grads.flatten(1, 2).mT, torch.cat(states, 1))


@final
class _LSTM(torch.autograd.Function):
    """The recurrence of an LSTM, whose inputs are already projected onto the gates."""

    @staticmethod
    def forward(ctx: Any, projected: torch.Tensor, h: torch.Tensor, c: torch.Tensor, w_hh: torch.Tensor) -> Stacks:
        ctx.save_for_backward(w_hh)
        ctx.steps = []
        states = [h.contiguous()]
        for inputs in projected.unbind(1):
            gates = multiply(states[-1], w_hh.mT).add_(inputs)
            i, f, g_input, o = gates.chunk(4, 2)
            g = g_input.clone().tanh_()
            gates.sigmoid_()  # one call for all four gates is faster than calls for the three that need it

            previous_c = c
            c = torch.mul(f, previous_c).addcmul_(i, g)
            tanh_c = c.tanh()
            states.append(o * tanh_c)
            ctx.steps.append((gates, i, f, g, o, previous_c, tanh_c))

        ctx.states = states[:-1]
        return torch.stack(states[1:], 1), c

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        output_grads, dc = grads
        (w_hh,) = ctx.saved_tensors
        gate_grads = output_grads.new_empty((*output_grads.shape[:3], w_hh.shape[1]))
        step_grads = torch.zeros_like(ctx.steps[0][0])
        di, df, dg, do = step_grads.chunk(4, 2)

        dh = output_grads[:, -1]
        for time in reversed(range(len(ctx.steps))):
            gates, i, f, g, o, previous_c, tanh_c = ctx.steps[time]
            dc = _aten.tanh_backward(dh, tanh_c).mul_(o).add_(dc)

            torch.mul(dc, g, out=di)
            torch.mul(dc, previous_c, out=df)
            torch.mul(dh, tanh_c, out=do)
            _aten.sigmoid_backward.grad_input(step_grads, gates, grad_input=step_grads)
            _aten.tanh_backward.grad_input(dc * i, g, grad_input=dg)
            gate_grads[:, time] = step_grads

            dc.mul_(f)
            if time:
                dh = multiply(step_grads, w_hh).add_(output_grads[:, time - 1])

        _, needs_h, _, needs_weight = ctx.needs_input_grad
        h_grad = multiply(step_grads, w_hh) if needs_h else None
        weight_grad = _sum_outer_products(gate_grads, ctx.states) if needs_weight else None
        return gate_grads, h_grad, dc, weight_grad


@final
class _GRU(torch.autograd.Function):
    """The recurrence of a GRU, whose inputs are already projected onto the gates."""

    @staticmethod
    def forward(
        ctx: Any, projected: torch.Tensor, h: torch.Tensor, w_hh: torch.Tensor, b_hh: torch.Tensor | None
    ) -> torch.Tensor:
        ctx.save_for_backward(w_hh)
        ctx.steps = []
        split = 2 * h.shape[2]  # the reset and update gates come before the new gate
        states = [h.contiguous()]
        for inputs in projected.unbind(1):
            recurrent = multiply(states[-1], w_hh.mT)
            if b_hh is not None:
                recurrent += b_hh[:, None]

            gates = torch.add(recurrent[..., :split], inputs[..., :split]).sigmoid_()
            r, z = gates.chunk(2, 2)
            recurrent_n = recurrent[..., split:]
            n = torch.addcmul(inputs[..., split:], r, recurrent_n).tanh_()

            difference = states[-1] - n
            states.append(torch.addcmul(n, z, difference))
            ctx.steps.append((gates, r, z, n, recurrent_n, difference))

        ctx.states = states[:-1]
        return torch.stack(states[1:], 1)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        (output_grads,) = grads
        (w_hh,) = ctx.saved_tensors
        split = 2 * output_grads.shape[3]

        # The two differ only at the new gate, where the reset gate scales the recurrent part.
        recurrent_grads = output_grads.new_empty((*output_grads.shape[:3], w_hh.shape[1]))
        projected_grads = torch.empty_like(recurrent_grads)

        dh = torch.zeros_like(ctx.states[0])
        for time in reversed(range(len(ctx.steps))):
            gates, r, z, n, recurrent_n, difference = ctx.steps[time]
            step_grads = recurrent_grads[:, time]
            dr, dz, recurrent_dn = step_grads.chunk(3, 2)

            dh += output_grads[:, time]
            carried = dh * z
            dn = _aten.tanh_backward.grad_input(dh - carried, n, grad_input=projected_grads[:, time, :, split:])

            torch.mul(dn, recurrent_n, out=dr)
            torch.mul(dh, difference, out=dz)
            torch.mul(dn, r, out=recurrent_dn)
            _aten.sigmoid_backward.grad_input(step_grads[..., :split], gates, grad_input=step_grads[..., :split])
            dh = multiply(step_grads, w_hh).add_(carried)

        projected_grads[..., :split] = recurrent_grads[..., :split]
        _, _, needs_weight, needs_bias = ctx.needs_input_grad
        weight_grad = _sum_outer_products(recurrent_grads, ctx.states) if needs_weight else None
        bias_grad = recurrent_grads.sum((1, 2)) if needs_bias else None
        return projected_grads, dh, weight_grad, bias_grad
