"""Keeps the former names of renamed methods, attributes, fields and parameters valid.

Hansa's code is written with the standard names alone. :mod:`~hansa.core.renames.table` lists the former ones, and each class
names its entry there. A former name works in both directions: a program can use it, and a user's own class can define it.

==================================  ======================================================================
to rename something of              use
==================================  ======================================================================
a class or dataclass                the decorator :func:`~hansa.core.renames.classes.keep_former_names`
a ``msgspec.Struct``                the metaclass :class:`~hansa.core.renames.structs.RenamedStruct`
a structural interface of learners  the metaclass :class:`~hansa.core.renames.interfaces.RenamedInterface`
==================================  ======================================================================

The settings of plans have their own table in :mod:`hansa.config.spellings`, because their names enter digests.
"""
