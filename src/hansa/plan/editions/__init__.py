"""Editions of a plan's defaults.

A better default would change what an existing plan means. So the defaults come in editions, each named after the release
that introduced it, and a plan selects one with ``defaults = "0.8"``. An edition is only a table of values, in a TOML file
of this package. The values are written into the plan as it is read, so its text and digest show them, and no other code
knows which edition they came from.

- :mod:`~hansa.plan.editions.table` reads those files.
- :mod:`~hansa.plan.editions.draft` holds the parts of a plan while they are filled in.
- :mod:`~hansa.plan.editions.setting_paths` reads and changes the nested settings that a row names.
- :mod:`~hansa.plan.editions.conditions` defines the conditions that the rows name.
- :mod:`~hansa.plan.editions.filling` gives a plan the values for the settings that it leaves open.
"""
