"""The graphs of the ``Torch`` learner.

The model runs once, forward and backward, while ``tracer`` translates each ATen operator that PyTorch dispatches.
``operators`` has those with a counterpart in ONNX, and ``decompositions`` expresses others through them. ``memory``
handles views and in-place operators, ``noise`` randomness, and ``losses`` a batch's padding. ``model`` joins the parts,
and ``reference`` computes what the result is checked against.
"""
