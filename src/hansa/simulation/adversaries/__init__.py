"""Byzantine clients in a simulation.

A corrupt party runs the ordinary client program, and the simulator changes what goes in and what comes out.

- :mod:`~hansa.simulation.adversaries.coalitions` chooses each attack's corrupt parties, knowledge and default settings.
- :mod:`~hansa.simulation.adversaries.data_poisoning` replaces their training examples in the attack's rounds.
- :mod:`~hansa.simulation.adversaries.model_poisoning` replaces their updates, in a stage of the aggregation pipeline.
- :mod:`~hansa.simulation.adversaries.honest_updates` computes the updates that an attacker knows.
- :mod:`~hansa.simulation.adversaries.injection` puts these parts into a run.
- :mod:`~hansa.simulation.adversaries.effect` tells afterwards whether the attacks did anything.
- :mod:`~hansa.simulation.adversaries.hooks` is all that the simulator sees of them.
"""
