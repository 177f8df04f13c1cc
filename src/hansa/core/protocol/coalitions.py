"""The coalitions on which a plan trains in order to value its parties.

Programs, policies and the privacy accountant all read this schedule, so that they agree on what a run does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import combinations
from typing import Final, NamedTuple, final

import msgspec

from hansa.core.rng import Key

MAX_EXHAUSTIVE: Final = 6
"""Up to this many players, every coalition is trained."""


class Training(NamedTuple):
    """One training: the index of its seed, from 0, and its sorted members."""

    seed: int
    members: tuple[str, ...]


@final
class Coalitions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A schedule of trainings on coalitions of the players, which are a run's clients or hosts.

    With more than :data:`MAX_EXHAUSTIVE` players, each seed seats them in a random circle, and trains every arc of it.
    The arcs are the prefixes of the circle's rotations, so every player joins once at every position. This is the Latin
    square design of van Campen et al. (Decision Support Systems 2018), in which the variance of
    the smallest coalitions would dominate, so all pairs are trained too. That makes about ``1.5 n ** 2`` coalitions.

    >>> [training.members for training in Coalitions(min_size=1, seeds=1).list_trainings(["b", "a"])]
    [('a', 'b'), (), ('a',), ('b',)]

    Args:
        min_size: the number of members in the smallest coalition that trains, apart from the empty one.
        seeds: how often each coalition trains.
    """

    min_size: int
    seeds: int

    def list_trainings(self, players: Iterable[str]) -> list[Training]:
        """Return the trainings in their order. Each seed begins with all players, and then the empty coalition."""
        everyone = tuple(sorted(players))
        trainings = []
        for seed in range(self.seeds):
            trainings += [Training(seed, everyone), Training(seed, ())]
            for size in range(self.min_size, len(everyone)):
                trainings += [Training(seed, members) for members in _list_coalitions(everyone, size, seed)]
        return trainings

    def count_memberships(self, max_players: int) -> int:
        """Return the largest number of trainings in which one player is a member, with up to this many players."""
        # The sampled coalitions of a few more players can be fewer than all coalitions of the largest exhaustive game.
        counts: Counter[tuple[int, str]] = Counter()
        for n_players in {min(max_players, MAX_EXHAUSTIVE), max_players}:
            for training in self.list_trainings(map(str, range(n_players))):
                counts.update((n_players, member) for member in training.members)
        return max(counts.values(), default=0)


def _list_coalitions(players: Sequence[str], size: int, seed: int) -> list[tuple[str, ...]]:
    """Return all coalitions of a size, or for a larger one among many players the arcs of that length in the seed's circle."""
    if len(players) <= MAX_EXHAUSTIVE or size <= 2:
        return list(combinations(players, size))

    circle = [players[index] for index in Key.root(seed).child("coalitions").permutation(len(players))]
    twice_around = circle * 2
    return [tuple(sorted(twice_around[start : start + size])) for start in range(len(circle))]
