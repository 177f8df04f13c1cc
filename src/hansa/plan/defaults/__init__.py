"""The defaults that depend on a plan, such as the optimizer of a linear model on a table.

A default that is the same in every plan is in its class. The others are the rows of ``table.toml``, which
:func:`~hansa.plan.defaults.filling.fill_defaults` applies when a written plan is constructed.
"""
