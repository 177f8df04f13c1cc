"""One exchange of a compound query, in which the vectors of all its running parts are summed as one.

Each part is in one of three phases. ``"tallies"`` and ``"sums"`` are the exchanges of a query that runs alone. In
``"consent"`` the parties only count, for each rule of their policies, how many of them the part would break. A party that
refused in a later phase would have to abort the whole sum, since the total of the others would reveal its own share by
difference. Asking first lets the server drop that one part instead.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final, Literal, TypeAlias, final

import msgspec
import numpy as np

from hansa.aggregation.statistics.limb_encoding import PRECISION_BITS
from hansa.aggregation.statistics.word_sum import Segment
from hansa.analytics.agreed_codes import read_as_codes
from hansa.analytics.disclosure.output_checks import PublicState
from hansa.analytics.factors.query import FactorQuery
from hansa.analytics.rounds import party
from hansa.analytics.rounds.party import REFUSALS_SUM, PartyRows, ReleasedSums, ReleasedVector
from hansa.analytics.rounds.setup import DEFAULT_MAX_ABS_SUM, QuerySetup, RoundSetup, SumRange
from hansa.analytics.scheduling.parts import PartName, ResolvedPart, resolve_path
from hansa.analytics.scheduling.views import ViewCache
from hansa.analytics.vectors import Shapes, count_elements, unflatten
from hansa.core.disclosure import REFUSALS
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageRefused

Phase: TypeAlias = Literal["consent", "tallies", "sums"]

MAX_PARTS: Final = 1024
"""The maximum number of parts in one exchange."""
_SEARCH_RANGE: Final = SumRange(DEFAULT_MAX_ABS_SUM, PRECISION_BITS)
_HEADERS: Final = "@parts"
"""The entry of a question's state that lists the parts. Entry ``NAME`` of the state of part ``i`` is ``i/NAME``."""


class _Header(msgspec.Struct, frozen=True):
    path: list[PartName]
    phase: Phase


@final
@dataclass(frozen=True)
class Request:
    """What an exchange asks for one plain query.

    Args:
        path: the names and inputs that lead to it.
        parts: the parts along that path.
        phase: the kind of its sums.
        state: its public state.
    """

    path: Sequence[PartName]
    parts: Sequence[ResolvedPart]
    phase: Phase
    state: PublicState
    _shapes: dict[int, Shapes] = field(default_factory=dict, init=False)

    @cached_property
    def setup(self) -> QuerySetup:
        """The setup of the plain query."""
        return self.parts[-1].setup.narrow(self.state.left_out)

    def list_shapes(self, parties: int) -> Shapes:
        """Return the shapes of the sums."""
        if self.phase == "consent":
            coding = self.setup.codes.shapes if self.state.asks_for_coding else {}
            return {REFUSALS_SUM: (len(REFUSALS),), **coding}
        if parties not in self._shapes:
            self._shapes[parties] = self.setup.list_shapes(self.state, parties)
        return self._shapes[parties]


def encode_requests(requests: Sequence[Request]) -> dict[str, Tensor]:
    """Return the state of the question that carries these requests."""
    headers = [_Header(list(request.path), request.phase) for request in requests]
    tensors = {_HEADERS: Tensor(np.frombuffer(msgspec.msgpack.encode(headers), np.uint8))}
    for index, request in enumerate(requests):
        tensors |= {f"{index}/{name}": tensor for name, tensor in request.state.to_tensors().items()}
    return tensors


def decode_requests(root: QuerySetup, tensors: Mapping[str, Tensor]) -> list[Request]:
    """Return the requests of a question, with each part built from the plan's own query.

    Raises:
        MessageRefused: the question is malformed, or names a part that the query does not have.
    """
    states: dict[str, dict[str, Tensor]] = {}
    for key, tensor in tensors.items():
        index, _, name = key.partition("/")
        states.setdefault(index, {})[name] = tensor

    try:
        headers = msgspec.msgpack.decode(tensors[_HEADERS].array.tobytes(), type=list[_Header])
        if not 0 < len(headers) <= MAX_PARTS:
            raise MessageRefused(f"the server asks for {len(headers)} parts at once, and not for 1 to {MAX_PARTS}")
        paths = [resolve_path(root, header.path) for header in headers]
    except (LookupError, ValueError, msgspec.MsgspecError) as error:
        raise MessageRefused("the server asks for a part that the plan's query does not have") from error

    requests = []
    for position, (header, parts) in enumerate(zip(headers, paths, strict=True)):
        state = PublicState.from_tensors(states.get(str(position), {}))
        requests.append(Request(header.path, parts, header.phase, state))
    return requests


def list_segments(requests: Sequence[Request], parties: int) -> list[Segment]:
    """Return the length and the range of each part's sums. The search for levels has the most sums, and needs no wide range."""
    common_range = choose_range(requests)

    segments = []
    for request in requests:
        query = request.setup.query
        is_search = isinstance(query, FactorQuery) and query.is_discovering(request.state.query)
        sum_range = _SEARCH_RANGE if is_search and not request.state.requested else common_range
        segments.append(Segment(count_elements(request.list_shapes(parties)), *sum_range))
    return segments


def choose_range(requests: Sequence[Request]) -> SumRange:
    """Return a range that is as wide and as fine as that of every part."""
    ranges = [request.setup.choose_range(request.state) for request in requests]
    largest = max(sum_range.largest for sum_range in ranges)
    precision = max(sum_range.precision + math.ceil(math.log2(largest / sum_range.largest)) for sum_range in ranges)
    return SumRange(largest, precision)


def split_total(requests: Sequence[Request], total: Array, parties: int) -> list[dict[str, Array]]:
    """Return each part's totals by name."""
    totals = []
    start = 0
    for request in requests:
        shapes = request.list_shapes(parties)
        end = start + count_elements(shapes)
        totals.append(unflatten(total[start:end], shapes))
        start = end
    return totals


def compute_vector(
    root: QuerySetup, data: PartyRows, requests: Sequence[Request], parties: int, views: ViewCache | None = None
) -> ReleasedVector:
    """Return a party's vector for an exchange. ``views`` has those of its earlier exchanges."""
    views = views or ViewCache()
    as_codes = requests[0].state.as_codes
    views.retain((root, as_codes), data, {tuple(request.path) for request in requests})
    data = replace(data, shard=read_as_codes(data.shard, as_codes))

    parts = []
    for request in requests:
        with views.open(data, root.study, tuple(request.path), request.parts) as view:
            sums = _compute_sums(request, view, parties)
        if request.phase == "consent":
            sums = party.add_coding(sums, root, data, request.state)
        parts.append((sums, request.list_shapes(parties)))
    return party.make_vector(parts)


def _compute_sums(request: Request, data: PartyRows, parties: int) -> ReleasedSums:
    """Return one part's sums. The policy applies in every phase, so a server that skips the consent gains nothing."""
    if request.phase == "consent":
        return party.flag_refusal(request.setup, data, request.state)

    checker = party.get_checker(data.shard, request.setup.min_rows)
    checker.require_allowed(request.setup.outline(request.state))
    if request.state.requested:
        return party.compute_tallies(request.setup, data, request.state)
    return party.compute_sums(RoundSetup(request.setup, request.state, parties), data)
