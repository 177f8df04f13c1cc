"""gpu/...: Hansa against its references on one GPU, by the wall clock.

Without a GPU the suites skip, except for the smoke test, which then runs on the CPU. ``python -m bench.gpu`` runs single
cases and contenders in one process.
"""
