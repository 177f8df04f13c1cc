"""Every aggregation stage leaves honest training useful at its defaults, on the raw tables of parties of unequal size.

It must keep most of what FedAvg with the plain mean gains over training alone. A stage that does not says why in
``evidence.shortfall``, which keeps it experimental.
"""

from functools import cache

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.config import registry
from hansa.config.stability import find_evidence
from hansa.core.pipeline import stages
from hansa.core.privacy.events import is_mechanism
from hansa.core.protocol import Aggregation
from hansa.plan import DataSpec
from tests.generated.stable import stable_stage
from tests.generated.usefulness.tasks import fit_alone

pytestmark = pytest.mark.slow

KEPT_SHARE = 0.75
SHORTFALL_SEEDS = range(5)
"""The tables on which a stage must pass before it loses its shortfall. Krum keeps 49% of the gain on one, and 97% on another."""
COLUMNS = [f"x{index}" for index in range(12)]
SITES = (300, 150, 100, *[40] * 12)
DEVICES = (40, *[20] * 9) * 40
"""The sizes of the parties under client-level DP, whose noise only a crowd outweighs."""

REQUIRED = {
    "byzantine": 0.1,
    "fraction": 0.25,
    "clip_norm": 1.0,
    "radius": 1.0,
    "noise_multiplier": 1.0,
    "epsilon": 8.0,
}
"""A value for each setting that has no default, because it states an assumption or a trade-off."""
SPECIAL = {
    "adaptive_clip": lambda: hs.adaptive_clip() | hs.mean(),
    "dp_ftrl": lambda: hs.clip(0.3) | hs.mean("uniform") | hs.dp_ftrl(1.0, hs.privacy.Tree(restart=30)),
    "fltrust": lambda: hs.fltrust("site-0"),
    "gaussian": lambda: hs.clip(0.3) | hs.mean("uniform") | hs.gaussian(1.0),
    "secure_groups": lambda: hs.clip(1.0) | hs.secure_groups(hs.trimmed_mean(1), groups=3),
    "zstd": lambda: hs.quantize() | hs.zstd() | hs.mean(),
}
FOR_FLEETS = {"helper_sum"}


def make_pipeline(name):
    """Return a stage with the fewest others that it needs."""
    if name in SPECIAL:
        return SPECIAL[name]()

    kind = registry.find("stages", name)
    stage = kind(**{key: REQUIRED[key] for key in list_required(kind)})
    family = registry.names("stages")[name]
    if isinstance(stage, Aggregation):
        return hs.clip(1.0) | stage if stage.is_secure else stage
    if name in ("skellam", "discrete_gaussian"):
        return hs.clip(0.3) | stage | hs.secure_sum()
    if name in ("local_gaussian", "local_laplace", "duchi", "priv_unit"):
        return hs.clip(0.3) | stage | hs.mean("uniform")
    return stage | (hs.median() if ".robust" in family else hs.mean())


def make_protocol(aggregation):
    """Return FedAvg. DP-FTRL asks that the parties take turns."""
    takes_turns = any(isinstance(stage, hs.aggregation.DPFTRL) for stage in stages(aggregation))
    return hs.FedAvg(cohort=100, sampling=registry.find("samplings", "round_robin")()) if takes_turns else hs.FedAvg()


def list_required(kind):
    from hansa.config import settings

    return [setting.name for setting in settings.settings(kind) if setting.default is settings.REQUIRED]


@cache
def make_tables(sizes, seed):
    """Return each party's rows and some new rows, from three classes that overlap."""
    rng = np.random.default_rng(seed)
    rows = sum(sizes) + 2000
    classes = rng.integers(0, 3, rows)
    z = 0.45 * rng.normal(size=(3, len(COLUMNS)))[classes] + rng.normal(size=(rows, len(COLUMNS)))
    table = pd.DataFrame(1000 + 50 * z, columns=COLUMNS).assign(kind=np.array(["a", "b", "c"])[classes])

    ends = np.cumsum(sizes)
    parties = {f"site-{index}": table[end - sizes[index] : end] for index, end in enumerate(ends)}
    return parties, table[-2000:]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("stages")


@cache
def write_table(folder, sizes, seed):
    """Write all parties' rows to one file, whose column ``site`` names the parties, and return its path."""
    parties, _ = make_tables(sizes, seed)
    table = pd.concat([rows.assign(site=site) for site, rows in parties.items()])

    path = folder / f"{len(sizes)}-{seed}.csv"
    table.to_csv(path, index=False)
    return path


def train(folder, aggregation, sizes, seed, has_codebook):
    """Return the accuracy on the new rows."""
    _, new = make_tables(sizes, seed)
    codebook = {"kind": {"categories": ["a", "b", "c"]}} | {column: {"mean": 1000, "std": 50} for column in COLUMNS}
    plan = hs.Plan(
        make_protocol(aggregation),
        hs.learners.Softmax(),
        aggregation,
        data=DataSpec(f"csv:{write_table(folder, sizes, seed)}?party=site"),
        target="kind",
        codebook=codebook if has_codebook else {},
    )
    run = hs.simulate(plan, progress=False, emulate_secure_sums=aggregation.is_secure)
    return np.mean(run.predict(new) == new["kind"])


@cache
def measure_references(folder, sizes, seed):
    """Return the parties' mean accuracy alone, and their accuracy under the plain mean."""
    parties, new = make_tables(sizes, seed)
    alone = [fit_alone(rows, COLUMNS, "kind").score(new[COLUMNS], new["kind"]) for rows in list(parties.values())[:20]]
    return np.mean(alone), train(folder, hs.mean(), sizes, seed, has_codebook=False)


def measure_kept_share(folder, name, seed):
    """Return the share of the plain mean's gain over training alone that remains with a stage."""
    pipeline = make_pipeline(name)
    is_private = any(map(is_mechanism, stages(pipeline)))
    sizes = DEVICES if is_private else SITES

    # The manual says that these plans take their scales from a codebook.
    has_codebook = is_private or name in ("secure_groups", "verifiable_sum")
    accuracy = train(folder, pipeline, sizes, seed, has_codebook)

    alone, plain = measure_references(folder, sizes, seed)
    assert plain > alone + 0.05
    return (accuracy - alone) / (plain - alone)


NAMES = [name for name in registry.names("stages") if name not in FOR_FLEETS]


@pytest.mark.essential(cover=[stable_stage])
@pytest.mark.parametrize("name", NAMES)
def test_stage_leaves_honest_training_useful(folder, name):
    if find_evidence("stages", name).shortfall:
        falls_short = any(measure_kept_share(folder, name, seed) < KEPT_SHARE for seed in SHORTFALL_SEEDS)
        assert falls_short, "the stage passes on every table, so remove its shortfall"
    else:
        assert measure_kept_share(folder, name, seed=0) >= KEPT_SHARE
