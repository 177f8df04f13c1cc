"""Low-rank updates of dense layers, stored as backpropagation factors instead of one matrix per party.

After local SGD, a dense layer's delta is ``sum_i c_i d_i a_i^T`` over the examples processed, where ``d_i`` is the
gradient at its output and ``a_i`` its input. Storing the ``a_i`` and ``c_i d_i`` makes a weighted sum over parties one
matrix product per layer.

With the ``a_i`` as the rows of ``A_p`` and the ``c_i d_i`` as the rows of ``D_p``, party ``p``'s delta of a layer is

    D_p^T A_p + s_p W

where ``W`` is the layer's initial weight and ``s_p`` accounts for weight decay. Norms and inner products need no dense
delta either, because

    <D_p^T A_p, D_q^T A_q> = sum((A_p A_q^T) * (D_p D_q^T))

with an elementwise product. A bias acts as the weight of a constant input 1, so it adds 1 to each entry of ``A_p A_q^T``.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple, final

import numpy as np
import numpy.typing as npt
import torch

from hansa.client.torch_internals import onednn_linear
from hansa.core.tensor import MAX_NORM, Array, Rows
from hansa.core.tensor import Dense as Matrix
from hansa.learners.torch.model.device import move_for_float64

_ONEDNN_MIN_OPS = 2**24
_ONEDNN_MIN_RANK = 64
"""Below this rank, as for one party's update, NumPy is faster, because it writes the product in place."""
_NARROW = 16
"""MKL multiplies up to three times faster with a dimension below this as the result's rows than as its columns."""


class Dense(NamedTuple):
    """A dense layer's location in the flat parameter buffer.

    Args:
        inputs, outputs: its input and output widths.
        weight: the offset of its weight, shape (outputs, inputs).
        bias: the offset of its bias, or None.
    """

    inputs: int
    outputs: int
    weight: int
    bias: int | None


class Factors(NamedTuple):
    """One layer's part of a batch of updates: party ``p`` has the change ``output_grads[p].T @ inputs[p]``.

    Args:
        layer: the layer's location in the flat buffer.
        inputs: shape (parties, rank, layer.inputs).
        output_grads: shape (parties, rank, layer.outputs), scaled by the steps' coefficients.
    """

    layer: Dense
    inputs: torch.Tensor
    output_grads: torch.Tensor


@final
class FactoredUpdates(Rows):
    """A batch of updates as factors.

    Args:
        start: the model from which training started, shape (size,).
        shrink: each party's ``s_p``, the coefficient of ``start`` in the delta of the factored layers, shape (parties,);
            zero without weight decay.
        layers: the factors of dense layers.
        stacked: all other parameters, each as its offset and its deltas, shape (parties, elements).
    """

    def __init__(
        self,
        start: torch.Tensor,
        shrink: npt.NDArray[np.float64],
        layers: Sequence[Factors],
        stacked: Sequence[tuple[int, torch.Tensor]] = (),
    ) -> None:
        self.count = len(shrink)
        self.size = start.shape[0]
        self.dtype = np.dtype(np.float64 if start.dtype == torch.float64 else np.float32)
        self._start = start
        self._start_coefficients = shrink
        self._layers = layers
        self._stacked = stacked
        self._gram: npt.NDArray[np.float64] | None = None
        self._norms: npt.NDArray[np.float64] | None = None
        self._finite: npt.NDArray[np.bool_] | None = None

    def weighted_sum(self, coefficients: npt.NDArray[np.float64]) -> Array:
        # Parties with a coefficient of 0 are left out, since 0 times a NaN in their factors would spoil the sum.
        used = np.flatnonzero(coefficients)
        weights = torch.from_numpy(coefficients[used].astype(self.dtype)).to(self._start.device)
        used_rows = None if len(used) == self.count else torch.from_numpy(used).to(self._start.device)

        def select(rows: torch.Tensor) -> torch.Tensor:
            return rows if used_rows is None else rows.index_select(0, used_rows)

        # The factored layers and the stacked parameters together fill all of ``total``.
        total = torch.empty_like(self._start)
        for layer, inputs, output_grads in self._layers:
            grads = (select(output_grads) * weights.view(-1, 1, 1)).flatten(0, 1)
            _write_outer(grads, select(inputs).flatten(0, 1), _view(total, layer))
            if layer.bias is not None:
                torch.mv(grads.T, grads.new_ones(grads.shape[0]), out=total[layer.bias : layer.bias + layer.outputs])

        start_coefficient = float(coefficients @ self._start_coefficients)
        if start_coefficient:
            for span in self._list_factored_spans():
                total[span].add_(self._start[span], alpha=start_coefficient)

        for offset, deltas in self._stacked:
            total[offset : offset + deltas.shape[1]] = weights @ select(deltas)

        return total.cpu().numpy()

    def norms(self, size: int | None = None) -> npt.NDArray[np.float64]:
        if size is not None and size < self.size:
            # The factors do not give the norm of a prefix, so each party's delta is expanded.
            dense_deltas = np.stack([self.weighted_sum(unit_vector) for unit_vector in np.eye(self.count)])
            return Matrix(dense_deltas).norms(size)

        if self._norms is None:
            self._norms = np.sqrt(np.maximum(self._compute_squared_norms(), 0.0))
        return self._norms

    def _compute_squared_norms(self) -> npt.NDArray[np.float64]:
        """Return each party's squared norm, by the module's formula with ``q = p``."""
        squares = np.zeros(self.count)
        for part in self._layers:
            kernel = torch.bmm(part.inputs, part.inputs.transpose(1, 2))
            if part.layer.bias is not None:
                kernel += 1.0
            kernel *= torch.bmm(part.output_grads, part.output_grads.transpose(1, 2))
            squares += _sum_rows(kernel)

        for _, deltas in self._stacked:
            squares += _sum_rows(move_for_float64(deltas).double().square())

        # With F = D^T A, |F + s W|^2 = |F|^2 + 2 s <F, W> + s^2 |W|^2.
        overlap = self._overlap()
        if overlap is not None:
            squares += 2.0 * self._start_coefficients * overlap + self._start_coefficients**2 * self._start_square()

        return squares

    def finite(self) -> npt.NDArray[np.bool_]:
        if self._finite is None:
            is_small = self._bound_norms() <= MAX_NORM**0.5  # the margin keeps the products in norms() from overflowing
            self._finite = np.ones(self.count, np.bool_) if is_small else self.norms() <= MAX_NORM
        return self._finite

    def _bound_norms(self) -> float:
        """Return an upper bound on all parties' norms, by ``|D^T A| <= |D| |A|``; NaN or infinity if a value is."""
        bound = sum(_compute_norm(deltas) for _, deltas in self._stacked)
        for _, inputs, output_grads in self._layers:
            bias_inputs = inputs.shape[1] ** 0.5
            bound += (_compute_norm(inputs) + bias_inputs) * (_compute_norm(output_grads) + 1.0)

        if self._start_coefficients.any():
            bound += np.abs(self._start_coefficients).max() * _compute_norm(self._start)

        return float(bound)

    def gram(self) -> npt.NDArray[np.float64]:
        if self._gram is None:
            products = np.zeros((self.count, self.count))
            for part in self._layers:
                for first in range(self.count):
                    products[first] += self._products(part, first)

            for _, deltas in self._stacked:
                products += Matrix(deltas.cpu().numpy()).gram()

            # With F = D^T A, weight decay adds s_p <F_q, W> + s_q <F_p, W> + s_p s_q |W|^2 to the entry (p, q).
            overlap = self._overlap()
            if overlap is not None:
                cross = np.outer(self._start_coefficients, overlap)
                start_term = np.outer(self._start_coefficients, self._start_coefficients) * self._start_square()
                products += cross + cross.T + start_term

            self._gram = (products + products.T) / 2.0
        return self._gram

    def _products(self, part: Factors, party: int) -> npt.NDArray[np.float64]:
        """Return one layer's inner products of ``party`` with all parties, from the factors' own inner products."""
        kernel = part.inputs.reshape(-1, part.layer.inputs) @ part.inputs[party].T
        if part.layer.bias is not None:
            kernel += 1.0
        kernel *= part.output_grads.reshape(-1, part.layer.outputs) @ part.output_grads[party].T
        return _sum_rows(kernel.view(self.count, -1))

    def _overlap(self) -> npt.NDArray[np.float64] | None:
        """Return the inner product of each party's factored delta with the initial weights; None without weight decay."""
        if not self._start_coefficients.any():
            return None

        overlap = np.zeros(self.count)
        for part in self._layers:
            outputs = part.inputs @ _view(self._start, part.layer).T
            if part.layer.bias is not None:
                outputs += self._start[part.layer.bias : part.layer.bias + part.layer.outputs]
            overlap += _sum_rows(outputs * part.output_grads)

        return overlap

    def _start_square(self) -> float:
        """Return ``|W|^2``, the squared norm of the factored layers' initial weights and biases."""
        start = move_for_float64(self._start)
        return sum(float(start[span].double().square().sum()) for span in self._list_factored_spans())

    def _list_factored_spans(self) -> list[slice]:
        """Return the slices of the flat buffer that hold the factored layers' weights and biases."""
        specs = [part.layer for part in self._layers]
        weights = [slice(spec.weight, spec.weight + spec.outputs * spec.inputs) for spec in specs]
        return weights + [slice(spec.bias, spec.bias + spec.outputs) for spec in specs if spec.bias is not None]


def _view(flat: torch.Tensor, layer: Dense) -> torch.Tensor:
    """Return the layer's weight as a view of ``flat``, shape (outputs, inputs)."""
    return flat[layer.weight : layer.weight + layer.outputs * layer.inputs].view(layer.outputs, layer.inputs)


def _write_outer(grads: torch.Tensor, inputs: torch.Tensor, out: torch.Tensor) -> None:
    """Write ``grads.T @ inputs`` to ``out``."""
    if not _prefers_onednn(grads, inputs.shape[1]):
        torch.mm(grads.T, inputs, out=out)
    elif len(grads) >= _ONEDNN_MIN_RANK:
        out.copy_(onednn_linear(grads.T.contiguous(), inputs.T, None, "none", [], ""))
    else:
        with np.errstate(over="ignore", invalid="ignore"):  # the caller validates the result
            np.matmul(grads.detach().numpy().T, inputs.detach().numpy(), out=out.numpy())


def _compute_norm(tensor: torch.Tensor) -> float:
    flat = tensor.reshape(-1)
    return math.sqrt(torch.dot(flat, flat))


def _sum_rows(tensor: torch.Tensor) -> npt.NDArray[np.float64]:
    """Sum over all axes but the first, in float64."""
    return move_for_float64(tensor).sum(list(range(1, tensor.ndim)), dtype=torch.float64).cpu().numpy()


def times_transposed(x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None) -> torch.Tensor:
    """Return ``x @ weight.T + bias`` for x of shape (..., k) and weight of shape (n, k)."""
    flat = x.flatten(0, -2)
    outputs = weight.shape[0]
    if _prefers_onednn(flat, outputs):
        product: torch.Tensor = onednn_linear(flat, weight, bias, "none", [], "")
    elif outputs < _NARROW and bias is None:
        product = torch.mm(weight, flat.T).T
    elif outputs < _NARROW and bias is not None:
        product = torch.addmm(bias[:, None], weight, flat.T).T
    else:
        product = torch.nn.functional.linear(flat, weight, bias)

    return product.view(*x.shape[:-1], outputs)


def _prefers_onednn(x: torch.Tensor, outputs: int) -> bool:
    return (
        x.numel() * outputs >= _ONEDNN_MIN_OPS and onednn_linear is not None and x.is_cpu and x.dtype == torch.float32
    )
