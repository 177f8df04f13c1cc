"""Aspects for the mark ``essential``, with which a generated suite runs one case of each stable component."""

from hansa.config.stability import find_evidence


def name_if_stable(group, name):
    """Return ``group:name`` for a stable entry of the registry, and None for any other name."""
    evidence = find_evidence(group, name)
    return f"{group}:{name}" if evidence is not None and evidence.maturity == "stable" else None


def stable_protocol(name):
    return name_if_stable("protocols", name)


def stable_learner(name):
    return name_if_stable("learners", name)


def stable_stage(name):
    return name_if_stable("stages", name)


def stable_query(name):
    return name_if_stable("queries", name)
