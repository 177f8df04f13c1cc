"""A host scores one person on only a few of its exports in a month."""

import numpy as np

from hansa.vertical.inference.score_counts import ScoreCounts

IDS = np.array([[0] * 16, [7] + [0] * 15], np.uint8)  # trailing zeros must survive a checkpoint


def test_daily_requests_get_the_limit_in_any_thirty_days_across_checkpoints():
    counts = ScoreCounts(4)
    served = []
    for day in range(70):
        version = f"{day:016x}"
        (is_withheld,) = counts.charge(IDS[1:], version, 24 * day)
        counts = ScoreCounts(4, counts.pack(24 * day))
        assert counts.charge(IDS[1:], version, 24 * day)[0] == is_withheld, "a repeated request is free"
        if not is_withheld:
            served.append(day)

    assert served == [0, 1, 2, 3, 31, 32, 33, 34, 62, 63, 64, 65]
    assert counts.charge(IDS, "new", 24 * 70).tolist() == [False, True]
    assert counts.pack(24 * 101) is None
