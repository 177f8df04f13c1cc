"""The calls of ``fit`` and ``evaluate`` on a party's data, with the numbers of examples and steps."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, final

import keras

from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.errors import ConfigError

_STREAM_ENDED: Final = "Your input ran out of data"
"""Keras's warning at the end of every generator."""


@final
class Feed:
    """One party's data for one call of ``fit`` or ``evaluate``.

    Args:
        data: arrays, or lazy data: a ``PyDataset``, a ``tf.data.Dataset``, a ``DataLoader``, an iterable of batches, or
            a tuple ``(x, y)`` or ``(x, y, sample_weight)`` of arrays.
        batch_size: for arrays; None for one batch.
        shuffle: whether to shuffle arrays, and the order of a ``PyDataset``'s batches.
    """

    def __init__(self, data: Examples, batch_size: int | None, shuffle: bool) -> None:
        self._data = data
        self._batch_size = batch_size
        self._shuffle = shuffle
        self._source = data.open() if isinstance(data, LocalData) else None  # None for arrays in memory
        self.examples = 0.0
        """The number of examples in an epoch, or their total weight; for a stream, known after a pass."""
        self.is_stream = False
        """Whether each epoch needs its own call, with a new generator."""

        source = self._source
        if source is None:
            self.examples = data.total
        elif _is_arrays(source):
            self.examples = _count_rows(source)
        elif isinstance(source, keras.utils.PyDataset) and source.num_batches:
            # Only the last batch may be short. Reading every batch to count would double the cost of an epoch.
            last = source.num_batches - 1
            self.examples = last * _count_rows(source[0]) + _count_rows(source[last])
        else:
            self.is_stream = True

    @property
    def is_batched(self) -> bool:
        """Whether the data comes in batches, so that the batch size has no effect."""
        return self._source is not None and not _is_arrays(self._source)

    def make_arguments(self) -> dict[str, Any]:
        """Return the keyword arguments that describe the data. For a stream, each call starts a new pass."""
        data = self._data
        source = self._source
        if source is None:
            arrays = {"x": data.x, "y": data.y if data.labelled else None, "sample_weight": data.weights}
        elif _is_arrays(source):
            arrays = dict(zip(("x", "y", "sample_weight"), source, strict=False))
        elif not self.is_stream:
            return {"x": source, "shuffle": self._shuffle}
        else:
            return {"x": self._open_stream(), "shuffle": False}

        return arrays | {"batch_size": self._batch_size or _count_rows(arrays["x"]), "shuffle": self._shuffle}

    def _open_stream(self) -> Iterator[Any]:
        """Return one epoch's batches. A generator can be read only once, so the next epoch opens the data again."""
        assert isinstance(self._data, LocalData)
        batches: Any = self._data.open() if isinstance(self._source, _Exhausted) else self._source
        self._source = _Exhausted() if isinstance(batches, Iterator) else batches
        return self._yield_and_count(batches)

    def _yield_and_count(self, batches: Iterable[Any]) -> Iterator[Any]:
        """Yield the batches as Keras takes them, and raise :attr:`examples` to the number of rows read in this pass."""
        count = 0
        for batch in batches:
            count += _count_rows(batch)
            self.examples = max(self.examples, count)
            yield tuple(batch) if isinstance(batch, list) else batch


@final
class _Exhausted:
    """Stands for a generator that an epoch has used up."""


def _is_arrays(source: Any) -> bool:
    """Return whether ``source`` is ``(x, y)`` or ``(x, y, sample_weight)``, as opposed to a tuple of batches."""
    return isinstance(source, tuple) and len(source) in (2, 3) and not isinstance(source[0], tuple)


def _count_rows(batch: Any) -> int:
    """Return the number of examples in a batch, which may be a nested structure of arrays."""
    return len(keras.tree.flatten(batch)[0])


def run_fit(
    model: Any, feed: Feed, work: LocalWork, epochs: range, callbacks: Sequence[Any], options: Mapping[str, Any]
) -> Progress:
    """Train the model for the epochs with these numbers, unless a callback or ``work.steps`` stops it earlier."""
    progress = Progress(work.steps, work.lr_scale)

    # Each span of epochs is one call of ``fit``.
    spans = [(epochs.start, epochs.stop)]
    if feed.is_stream:
        spans = [(epoch, epoch + 1) for epoch in epochs]
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", _STREAM_ENDED)
        for begin, end in spans:
            arguments = feed.make_arguments() | {"initial_epoch": begin, "epochs": end, **options}
            model.fit(**arguments, callbacks=[*callbacks, progress], verbose=0)
            if model.stop_training:
                break

    return progress


def run_evaluate(model: Any, feed: Feed) -> dict[str, Any]:
    """Return the model's loss and compiled metrics."""
    arguments = {name: value for name, value in feed.make_arguments().items() if name != "shuffle"}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", _STREAM_ENDED)
        return dict(model.evaluate(**arguments, verbose=0, return_dict=True))


@final
class Progress(keras.callbacks.Callback):  # type: ignore[misc]
    """Counts steps, records each epoch's loss, and applies an algorithm's step limit and learning-rate factor.

    The learning rate is scaled at the start of each epoch and restored at its end, so that the factor does not compound
    in the optimizer's saved state.
    """

    def __init__(self, max_steps: int | None, factor: float) -> None:
        super().__init__()
        self._max_steps = max_steps
        self._factor = factor
        self._unscaled_rate = 0.0
        self._scaled_rate = 0.0
        self._steps_before_epoch = 0
        self.steps = 0
        self.losses: list[float] = []

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self._steps_before_epoch = self.steps
        if self._factor != 1:
            self._unscaled_rate = float(self.model.optimizer.learning_rate)
            try:
                self.model.optimizer.learning_rate = self._unscaled_rate * self._factor
            except TypeError as error:
                raise ConfigError("the algorithm scales the learning rate, so it must not be a schedule") from error
            self._scaled_rate = float(self.model.optimizer.learning_rate)

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        self.steps = self._steps_before_epoch + batch + 1
        if self._max_steps is not None and self.steps >= self._max_steps:
            self.model.stop_training = True

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self.losses.append(float(logs.get("loss", 0.0)))
        if self._factor != 1:
            # A callback such as ReduceLROnPlateau may have changed the scaled rate, and that change must last.
            change = float(self.model.optimizer.learning_rate) / self._scaled_rate if self._scaled_rate else 1.0
            self.model.optimizer.learning_rate = self._unscaled_rate * change
