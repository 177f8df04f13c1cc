"""A seeded generator of tables as they occur in practice.

A :class:`Table` separates the facts, which oracles read, from their presentation in a file, which Hansa reads: units,
names, labels, order and file format. Results are converted back to the facts' terms, so any two are comparable.
"""

from dataclasses import dataclass, field, replace

import numpy as np
import pandas as pd

import hansa as hs
from tests.generated.file_forms import FORMS
from tests.generated.seeds import seed_of

ROWS = 240
SITES = ("north", "south", "west")


@dataclass(frozen=True)
class Table:
    """A table and its presentation.

    Args:
        frame: the facts. ``x`` and ``z`` are numeric, ``code`` and ``arm`` categorical; the outcomes are ``amount``
            (continuous), ``visits`` (counts in ``years``) and ``event`` (binary, at ``time``); ``w`` is a weight.
        units: by column, the ``(scale, shift)`` from fact to file.
        labels: by column, the file's value for each value of the facts.
        names: by column, its name in the file.
        guest_ids: writes an ID in the guest's file; ``ids`` does so in all files.
        options: further options of the source.
    """

    frame: pd.DataFrame
    units: dict = field(default_factory=dict)
    labels: dict = field(default_factory=dict)
    names: dict = field(default_factory=dict)
    dates: bool = False
    weighted: bool = False
    reversed: bool = False
    misspelt: bool = False
    ids: object = str
    guest_ids: object = None
    form: str = "csv"
    options: dict = field(default_factory=dict)

    @property
    def weights(self):
        return self.frame.w.to_numpy(float) if self.weighted else np.ones(len(self.frame))

    @property
    def pooled(self):
        """The facts with each row repeated by its weight."""
        return self.frame.loc[self.frame.index.repeat(self.weights.astype(int))].reset_index(drop=True)

    def assign(self, **columns):
        return replace(self, frame=self.frame.assign(**columns))

    def rescale(self, column, scale=1.0, shift=0.0):
        return replace(self, units=self.units | {column: (scale, shift)})

    def relabel(self, column, *labels):
        return replace(self, labels=self.labels | {column: labels})

    def name(self, column):
        return self.names.get(column, column)

    def scale(self, column):
        return self.units.get(column, (1.0, 0.0))[0]

    def label(self, column, value):
        return self.labels[column][value] if column in self.labels else value

    def encode(self, column, values):
        scale, shift = self.units.get(column, (1.0, 0.0))
        return np.asarray(values, float) * scale + shift

    def decode(self, column, values):
        scale, shift = self.units.get(column, (1.0, 0.0))
        return (np.asarray(values, float) - shift) / scale

    def present(self, columns, guest=False):
        """Return the columns as a user's file holds them."""
        shown = self.frame[[*columns]].reset_index(drop=True)
        for column in columns:
            if column in self.units:
                shown[column] = self.encode(column, shown[column])
            if column in self.labels:
                shown[column] = [self.labels[column][value] for value in shown[column]]
        if "id" in shown:
            shown["id"] = shown.id.map(self.ids).map(self.guest_ids if guest and self.guest_ids else str)
        if self.dates and "z" in shown:
            shown["z"] = pd.to_datetime(shown.z, unit="D")
        if self.misspelt and "event" in shown:
            shown.loc[2::5, "event"] = shown.event[2::5].str.upper()
        return shown[shown.columns[:: -1 if self.reversed else 1]].rename(columns=self.names)

    def load(self, path, columns, guest=False, **options):
        """Save the columns, and read them with Hansa. Options that name a column use its name in the facts."""
        if self.weighted and ("id" not in columns or guest):
            columns, options = [*columns, "w"], options | {"weight": "w"}
        if "code" in columns:
            options = {"encode": "code"} | options
        options = {key: self.name(value) for key, value in options.items() if value} | self.options
        return hs.data.load(FORMS[self.form](self.present(columns, guest), path), **options)

    def load_parties(self, folder, columns, **options):
        data = self.load(folder / "table", [*columns, "site"], party="site", **options)
        return data.partition(hs.data.ByColumn(self.name("site")), test=0.0)


def _draw_features(rng, traits):
    x, z = rng.normal(size=(2, ROWS))
    if "collinear" in traits:
        z = 0.95 * x + 0.3 * z
    signal = 1.2 * x - 0.8 * z if "collinear" not in traits else 3 * (x - z)
    if "skew" in traits:
        x = np.exp(x)
    if "ties" in traits:
        x = x.round()
    if "special_code" in traits:
        # A bureau's code for "never" is the largest and by far the most frequent value.
        never = np.arange(ROWS) % 12 > 0
        x, signal = np.where(never, 9.0, x), np.where(never, -1.5, 2.0) - 0.3 * z
    shares = [0.6, 0.3, 0.07, 0.03] if "rare_category" in traits else [0.4, 0.3, 0.2, 0.1]
    code = rng.permutation(np.repeat(np.arange(4), rng.multinomial(ROWS - 24, shares) + 6))
    return x.round(3), (z * 16).round() / 16, code, signal + 0.8 * (code == 1)


def _draw_facts(rng, traits):
    x, z, code, signal = _draw_features(rng, traits)
    site, arm, years = np.resize(SITES, ROWS), rng.integers(0, 2, ROWS), rng.integers(1, 5, ROWS)
    site = rng.permutation(site)
    risk = signal + rng.logistic(size=ROWS)
    event = (risk > np.quantile(risk, 0.92 if "rare_class" in traits else 0.55)).astype(int)
    if "one_class_party" in traits:
        event[site != SITES[0]] = 0
    if "missing" in traits:
        x[rng.choice(ROWS, 30, replace=False)] = np.nan
    return pd.DataFrame(
        {
            "id": np.arange(1, ROWS + 1),
            "site": site,
            "x": x,
            "z": z,
            "code": code,
            "arm": arm,
            "amount": (5 + signal + 0.5 * arm + 0.5 * rng.normal(size=ROWS)).round(3),
            "visits": rng.poisson(years * np.exp(0.25 * signal.clip(-3, 3))),
            "years": years,
            "time": np.ceil(rng.exponential(3 * np.exp(-0.4 * signal))).clip(1, 5),
            "event": event,
            "w": 1 + 2 * (signal > 0.5),
        }
    )


PRESENTATIONS = {
    "long_codes": lambda table: table.relabel("code", 45000529, 45000530, 45000531, 900000000000207008),
    "leading_zeros": lambda table: table.relabel("code", "042", "0042", "1882", "01882"),
    "strings": lambda table: table.relabel("arm", "placebo", "drug").relabel("code", "oslo", "ghent", "bern", "riga"),
    "string_classes": lambda table: table.relabel("event", "no", "yes"),
    "event_sorts_first": lambda table: table.relabel("event", "LIVING", "DECEASED"),
    "dates": lambda table: replace(table.rescale("z", 16.0, 19700.0), dates=True),
    "tiny_scale": lambda table: table.rescale("x", 1e-9),
    "huge_scale": lambda table: table.rescale("x", 1e9),
    "large_offset": lambda table: table.rescale("x", shift=1.7e9),
    "large_target": lambda table: table.rescale("amount", 1e6),
    "weights": lambda table: replace(table, weighted=True),
}
FACTS = ("missing", "skew", "ties", "collinear", "special_code", "rare_category", "rare_class", "one_class_party")
MIXTURES = ("missing+strings+weights", "skew+dates+long_codes", "ties+large_offset+rare_class+string_classes")
KINDS = ("plain", *FACTS, *PRESENTATIONS, *MIXTURES)


def generate(kind):
    """Return the table of a kind, which is a trait or several joined by ``+``."""
    traits = kind.split("+")
    table = Table(_draw_facts(np.random.default_rng(seed_of(kind)), traits))
    for trait in traits:
        table = PRESENTATIONS[trait](table) if trait in PRESENTATIONS else table
    return table
