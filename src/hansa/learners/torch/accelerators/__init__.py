"""The fast engines, which train several parties in the same tensor operations. They change speed and rounding only.

The learner imports nothing but ``selection``, and trains with the sequential engine whichever parties that leaves.
``layerwise`` and ``batched`` implement ``interface``. Before either is used, the model must pass ``probe``, and the
engine must pass ``trial``.
"""
