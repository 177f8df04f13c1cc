"""What a device computes for a task, from the app's data to the vector of its report."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples
from hansa.core.tensor import Array
from hansa.device.downloads import Downloads
from hansa.device.envelopes import VerifiedModel, VerifiedTask
from hansa.device.events import Event, Trained, TrainingFailed
from hansa.device.examples import convert_examples
from hansa.device.failures import ComputationFailed, TaskSkipped, UnfitValues
from hansa.device.local_model import LocalModel
from hansa.device.norm import compute_norm
from hansa.device.report import assemble_vector
from hansa.device.statistics import Mean, Measurements, Statistic
from hansa.device.task import GraphInterface, Work
from hansa.errors import DataError

ExampleSource: TypeAlias = Callable[[GraphInterface], Sequence[npt.ArrayLike] | None]
"""Returns ``(x, y)`` or ``(x, y, test_x, test_y)`` for a model; None if the app has no examples for it."""
MeasurementSource: TypeAlias = Callable[[Sequence[Statistic]], Measurements | None]
"""Returns values by name, given the statistics that a task asks for; None to decline the task."""
ShuffleKeySource: TypeAlias = Callable[[str, int], bytes]
"""Returns the 16 bytes that determine the order of the examples, given the run's ID and the round."""


class AppData(NamedTuple):
    """The callbacks through which an app gives its data. They are called only for a task that the device may join."""

    examples: ExampleSource | None = None
    measurements: MeasurementSource | None = None
    shuffle_key: ShuffleKeySource | None = None


def compute_vector(
    data: AppData, downloads: Downloads, notify: Callable[[Event], object], verified: VerifiedTask
) -> Array:
    """Evaluate and train a task's model as its work demands, and return the vector of the report.

    The server chooses the model and the measurements, so a missing report would answer a question of its choice about the
    device's data. A failure that depends on the data's values therefore gives zeros, and only the app is told.

    Raises:
        TaskSkipped: the app declines the task, or has no examples.
        DataError: its data has the wrong shape or type.
    """
    work = verified.task.work
    measurements = _collect_measurements(data, work)
    if work.model is None:
        return assemble_vector(work, None, measurements, {})

    assert work.model.graphs is not None
    verified_model = VerifiedModel(verified.run, work.model)
    try:
        train, test = _collect_examples(data, work, work.model.graphs.interface)
    except UnfitValues as error:
        downloads.fetch_for_task(verified_model)  # the gateway would notice a report without a download
        notify(TrainingFailed(verified.run, verified.task.round, str(error)))
        return assemble_vector(work, None, measurements, {})

    model = downloads.fetch_for_task(verified_model)

    metrics = {}
    if any(map(_is_model_metric, work.statistics)):
        try:
            metrics = model.evaluate(test.x, test.y)
        except ComputationFailed as error:
            notify(TrainingFailed(verified.run, verified.task.round, str(error)))

    update = None
    if work.clip_norm is not None:
        update = _train(model, train, data, notify, verified)

    return assemble_vector(work, update, measurements, metrics)


def _train(
    model: LocalModel, examples: Examples, data: AppData, notify: Callable[[Event], object], verified: VerifiedTask
) -> Array | None:
    """Return the model update; None if the training has failed."""
    round = verified.task.round
    shuffle_key = None if data.shuffle_key is None else data.shuffle_key(verified.run, round)
    model.graphs.load("training")  # first, so that the reported time is that of the training alone

    start = time.perf_counter()
    try:
        trained = model.fine_tune(examples.x, examples.y, shuffle_key=shuffle_key)
    except ComputationFailed as error:
        notify(TrainingFailed(verified.run, round, str(error)))
        return None
    seconds = time.perf_counter() - start

    update = np.subtract(trained.parameters, model.parameters, dtype=np.float64)
    notify(Trained(verified.run, round, len(examples), seconds, compute_norm(update)))
    return update


def _collect_measurements(data: AppData, work: Work) -> Measurements:
    statistics = [statistic for statistic in work.statistics if not _is_model_metric(statistic)]
    measurements = None
    if statistics and data.measurements is not None:
        measurements = data.measurements(statistics)

    if measurements is None and work.model is None:
        raise TaskSkipped("no_measurements")
    if measurements is None:
        return {}

    if not isinstance(measurements, Mapping):
        raise DataError(f"the measurements callback must return values by name, not a {type(measurements).__name__}")
    return measurements


def _collect_examples(data: AppData, work: Work, interface: GraphInterface) -> tuple[Examples, Examples]:
    """Return the examples to train on, and those to evaluate on."""
    arrays = None if data.examples is None else data.examples(interface)
    if arrays is None:
        raise TaskSkipped("no_examples")
    if not isinstance(arrays, tuple | list) or len(arrays) not in (2, 4):
        raise DataError("the examples callback must return (x, y), (x, y, test_x, test_y) or None")

    train = convert_examples(arrays[0], arrays[1], interface)
    test = convert_examples(arrays[2], arrays[3], interface) if len(arrays) == 4 else train
    if not len(test):
        test = train

    needed = test if work.clip_norm is None else train
    if not len(needed):
        raise TaskSkipped("no_examples")
    return train, test


def _is_model_metric(statistic: Statistic) -> bool:
    return isinstance(statistic, Mean) and statistic.source == "model"
