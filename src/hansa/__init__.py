"""Hansa: federated learning, in simulation and across real machines.

Simulate FedAvg on a non-IID partition::

    import hansa as hs

    data = hs.data.load("sklearn:digits").partition(hs.data.Dirichlet(alpha=0.3), parties=100, seed=0)
    plan = hs.Plan(
        protocol=hs.FedAvg(rounds=50, cohort=10),
        learner=hs.learners.Softmax(optimizer=hs.SGD(0.05), batch_size=10, epochs=1),
        aggregation=hs.clip(10.0) | hs.mean(),
    )
    print(hs.simulate(plan, data, seed=7).summary())
"""

from hansa import _lazy, _parts

__version__ = "0.9.0"

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
__all__.append("__version__")

_parts.explain_missing_parts()
