"""The backward pass of a 3 x 3 convolution by Winograd's minimal filtering algorithm F(4 x 4, 3 x 3).

A 6 x 6 input tile d and a kernel g give a 4 x 4 output tile by 36 multiplications instead of 144 [1]:

    Y = A^T [U * V] A,   U = G g G^T,   V = B^T d B

Here ``*`` is the elementwise product, and A, G and B are constant matrices. With M = A dY A^T, the gradients are
``dd = B [U * M] B^T`` and ``dg = G^T dU G``, where ``dU = V * M``. The code names its variables after these symbols, in
lower case. It flattens each tile to a vector, on which ``A t A^T`` is a product with the Kronecker square of A.

The sums over channels and tiles are 36 matrix products per party. The interpolation points are closer to 1 in magnitude
than those of [1], which reduces the rounding error [2].

References:
    [1] Lavin and Gray, "Fast Algorithms for Convolutional Neural Networks", CVPR 2016.
    [2] Barabasz, Anderson, Soodhalter and Gregg, "Error Analysis and Improving the Accuracy of Winograd Convolution
        for Deep Neural Networks", ACM TOMS 2020.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache, lru_cache
from typing import final

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F

_POINTS = (0.0, 0.625, -0.625, 1.5, -1.5)
_OUTPUT_TILE = 4
_KERNEL = 3
_INPUT_TILE = 6
_PRODUCTS = _INPUT_TILE**2
_BLOCK_BYTES = 5 * 2**19
"""The size of M for the images that are processed together, so that the intermediate results stay in the CPU cache."""
_OVERHEAD = 1.3
"""The cost of a multiplication here relative to a direct convolution's, which moves less memory."""


def is_faster(output: Sequence[int], weight: Sequence[int], parties: int) -> bool:
    """Return whether :func:`backward` applies and saves work, from the shapes of the output and the stacked weights."""
    examples, outputs, height, width = output
    channels = weight[2]
    if tuple(weight[3:]) != (_KERNEL, _KERNEL):
        return False

    # The multiplications of both gradients, by this algorithm and by direct convolutions.
    tiles = examples * _count_tiles(height) * _count_tiles(width)
    transforms = tiles * (2 * _PRODUCTS * channels + _OUTPUT_TILE**2 * outputs)
    products = 2 * channels * outputs * (tiles + parties * _KERNEL**2)
    winograd_cost = _OVERHEAD * _PRODUCTS * (transforms + products)
    direct_cost = 2 * examples * height * width * channels * outputs * _KERNEL**2
    return winograd_cost < direct_cost


def backward(
    grad: torch.Tensor, x: torch.Tensor, weight: torch.Tensor, padding: Sequence[int], parties: int, needs_input: bool
) -> tuple[torch.Tensor | None, torch.Tensor]:
    """Return the gradient of ``x``, if it is needed, and each party's weight gradient.

    Shapes are as in :mod:`hansa.learners.torch.accelerators.layerwise.convolution`.
    """
    _, g, _ = _make_transforms(x.dtype)
    outputs, channels = weight.shape[1:3]
    examples = len(x) // parties

    # A block holds all images of several parties, or some of the images of one.
    image_bytes = _PRODUCTS * _count_tiles(grad.shape[2]) * _count_tiles(grad.shape[3]) * outputs * x.itemsize
    block_images = max(1, _BLOCK_BYTES // image_bytes)
    block_parties = max(1, block_images // examples)

    input_grads = []
    weight_grads = []
    u: torch.Tensor | None = None  # only the input's gradient needs U
    for first in range(0, parties, block_parties):
        count = min(block_parties, parties - first)
        if needs_input and (u is None or len(weight) > 1):  # shared weights are transformed once
            kernels = weight[first : first + count].reshape(-1, _KERNEL**2)
            u = (g @ kernels.T).view(-1, outputs, channels)

        # These parties' dU is the sum over their blocks of images.
        rows = slice(first * examples, (first + count) * examples)
        blocks = (count * examples + block_images - 1) // block_images
        du: torch.Tensor | None = None
        for grads, images in zip(grad[rows].chunk(blocks), x[rows].chunk(blocks), strict=True):
            block_input_grad, block_du = _backward_block(grads, images, u, padding, count)
            input_grads.append(block_input_grad)
            du = block_du if du is None else du.add_(block_du)

        assert du is not None
        weight_grads.append(du.view(_PRODUCTS, -1).T @ g)  # dg = G^T dU G

    input_grad = torch.cat(input_grads) if needs_input else None
    return input_grad, torch.cat(weight_grads).view(parties, *weight.shape[1:])


def _backward_block(
    grad: torch.Tensor, x: torch.Tensor, u: torch.Tensor | None, padding: Sequence[int], parties: int
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the gradient of one block of images ``x``, and its part of dU, shape (36 * parties, outputs, channels).

    If ``u`` is None, the input's gradient is not needed, and ``x`` itself is returned as a placeholder.
    """
    a, _, b = _make_transforms(x.dtype)
    images, channels, height, width = x.shape
    _, outputs, output_height, output_width = grad.shape
    tiles = _count_tiles(output_height), _count_tiles(output_width)
    input_tiling = _make_tiling(images, (height, width), tiles, _INPUT_TILE, tuple(padding))
    output_tiling = _make_tiling(images, (output_height, output_width), tiles, _OUTPUT_TILE, (0, 0))

    # M has the shape (36 * parties, a party's tiles, outputs), and V the same with channels on the last axis.
    m = (a @ output_tiling.split(grad)).view(_PRODUCTS * parties, -1, outputs)
    v = _transform(b.T, input_tiling.split(x)).view(_PRODUCTS * parties, -1, channels)
    du = torch.bmm(m.mT, v)
    if u is None:
        return x, du

    # V is no longer needed, so its buffer takes the product U * M.
    torch.bmm(m.view(len(u), -1, outputs), u, out=v.view(len(u), -1, channels))
    return input_tiling.overlap_add(_transform(b, v)), du


def _count_tiles(length: int) -> int:
    return (length + _OUTPUT_TILE - 1) // _OUTPUT_TILE


def _transform(matrix: torch.Tensor, tiles: torch.Tensor) -> torch.Tensor:
    """Replace each tile t by ``matrix @ t @ matrix.T``, in place; a tile's 36 entries are the outermost axis."""
    half = (matrix @ tiles.view(_INPUT_TILE, -1)).view(_INPUT_TILE, _INPUT_TILE, -1)
    return torch.bmm(matrix.expand(_INPUT_TILE, -1, -1), half, out=tiles.view(half.shape))


@cache
def _make_transforms(dtype: torch.dtype) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return the Kronecker squares of A and G, and B itself, by the Toom-Cook construction."""

    def evaluate(coefficients: int) -> npt.NDArray[np.float64]:
        """Return the matrix that evaluates a polynomial with this many coefficients at the points and at infinity."""
        at_infinity = np.eye(coefficients)[-1]
        return np.vstack([np.vander(_POINTS, coefficients, increasing=True), at_infinity])

    a = evaluate(_OUTPUT_TILE)
    g = evaluate(_KERNEL)
    b = np.linalg.inv(evaluate(_INPUT_TILE))

    return (
        torch.tensor(np.kron(a, a), dtype=dtype),
        torch.tensor(np.kron(g, g), dtype=dtype),
        torch.tensor(b, dtype=dtype),
    )


@final
class _Tiling:
    """The map between the pixels of a batch of images and its square tiles, which start four pixels apart.

    ``embedding_bag`` copies and sums rows of channels several times faster than strided copies do, and an empty bag
    provides the zero padding. A *bag* is a list of row indices, whose rows that function sums.

    Args:
        images: the number of images.
        shape: their height and width.
        tiles: the number of tiles along the height and the width.
        side: the side length of a tile.
        padding: the rows of zeros above the image, and the columns to its left.
    """

    def __init__(
        self, images: int, shape: tuple[int, int], tiles: tuple[int, int], side: int, padding: tuple[int, ...]
    ) -> None:
        self._images = images
        self._shape = shape
        self._side = side

        height, width = shape
        tile_rows, tile_columns = tiles

        # There is one index array for each axis of the tiled images. Together they broadcast to every entry of every tile.
        indices = np.ogrid[:side, :side, :images, :tile_rows, :tile_columns]
        row_in_tile, column_in_tile, image, tile_row, tile_column = indices

        # Each entry shows one pixel. Entries outside the image are padding.
        row = _OUTPUT_TILE * tile_row + row_in_tile - padding[0]
        column = _OUTPUT_TILE * tile_column + column_in_tile - padding[1]
        pixels = (image * height + row) * width + column
        inside = np.broadcast_to((row >= 0) & (row < height) & (column >= 0) & (column < width), pixels.shape)
        pixels = pixels[inside]

        # An entry's bag holds one pixel or none. A pixel's bag holds its entries in all the tiles that overlap there.
        self._pixels_by_entry = _make_bags(pixels, inside.ravel())
        entries = np.flatnonzero(inside)[np.argsort(pixels, kind="stable")]
        self._entries_by_pixel = _make_bags(entries, np.bincount(pixels, minlength=images * height * width))

    def split(self, images: torch.Tensor) -> torch.Tensor:
        """Return the tiles, shape (side * side, images * tiles * channels)."""
        rows = images.permute(0, 2, 3, 1).contiguous().view(-1, images.shape[1])
        return _sum_bags(rows, *self._pixels_by_entry).view(self._side**2, -1)

    def overlap_add(self, tiles: torch.Tensor) -> torch.Tensor:
        """Return the images in which each pixel is the sum of its tiles' entries: the adjoint of :meth:`split`."""
        _, entry_starts = self._pixels_by_entry
        rows = tiles.view(len(entry_starts), -1)
        return _sum_bags(rows, *self._entries_by_pixel).view(self._images, *self._shape, -1).permute(0, 3, 1, 2)


_make_tiling = lru_cache(maxsize=32)(_Tiling)


def _make_bags(indices: npt.NDArray[np.intp], sizes: npt.NDArray[np.intp | np.bool_]) -> tuple[torch.Tensor, ...]:
    """Return the indices and the start offsets of bags of these sizes, as ``embedding_bag`` takes them."""
    starts = np.cumsum(sizes) - sizes
    return torch.from_numpy(indices.astype(np.int32)), torch.from_numpy(starts.astype(np.int32))


def _sum_bags(rows: torch.Tensor, indices: torch.Tensor, starts: torch.Tensor) -> torch.Tensor:
    return F.embedding_bag(indices, rows, starts, mode="sum")
