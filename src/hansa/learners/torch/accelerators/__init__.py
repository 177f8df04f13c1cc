"""The fast engines, which train several parties in the same tensor operations. They change speed and rounding only.

The learner calls ``selection``, and trains with the sequential engine whichever parties that leaves.
``layerwise`` and ``batched`` implement ``interface``. Before either is used, the model must pass ``probe``, and the
engine must pass ``trial``. ``channels_last`` speeds up the convolutions of the parties that are left, after the same trial.
"""
