"""A slow source is read once for an offer and its run, and never serves another binding."""

from hansa.deployment.worker.data import binding, loading, source_cache
from hansa.deployment.worker.review import measuring

READS = []


def read_rows(name):
    READS.append(name)
    return [[0.0], [1.0]], [0, 1]


def test_slow_source_is_read_once(monkeypatch):
    monkeypatch.setattr(source_cache, "MIN_SECONDS", 0.0)
    first, second = (binding.Binding(f"python:{__name__}:read_rows?name={name}") for name in "ab")
    measuring.measure(first)
    loading.load(first, many=True)
    assert READS == ["a"]
    measuring.measure(first)
    loading.load(second, many=True)
    loading.load(first, many=True)
    assert READS == ["a", "a", "b", "a"]
