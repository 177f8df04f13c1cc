"""The coordinator's side of a driver's calls, each a :data:`~hansa.driver.coordinator.Handler`.

:class:`~hansa.driver.Driver` documents their arguments.
"""
