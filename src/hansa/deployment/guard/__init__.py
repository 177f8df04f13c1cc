"""The guard: the code that decides what leaves a node. ``SECURITY.md`` describes it, and what else is trusted."""

__all__: list[str] = []
