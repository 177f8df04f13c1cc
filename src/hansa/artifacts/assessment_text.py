"""An :class:`~hansa.core.assessment.Assessment` in words, for the terminal, the report and the model card."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from hansa.artifacts.metric_text import format_metric, get_label
from hansa.artifacts.paper_figures import describe_subgroups
from hansa.core.assessment import Assessment, Difference
from hansa.core.escaping import printable
from hansa.core.plurals import format_count
from hansa.learners.metrics import get_traits, select_ranked

NO_BETTER: Final = "Warning: as far as these rows can show, the model is no better than a constant"
NOT_COMPARABLE: Final = (
    "Each score is of its run's own held-out rows, so after a change of the data the better model can have the lower score."
    " To compare two models on the same rows, run hansa evaluate NEW OLD."
)

_RARE_SHARE: Final = 0.2
"""One of two classes is rare if it has less than this share of the rows."""
_MIN_AVOIDED_ERRORS: Final = 0.05
"""An accuracy says something about a model only if it avoids more than this share of a constant prediction's errors."""


def describe_assessment(assessment: Assessment, classes: Sequence[object] = ()) -> list[str]:
    """Return the headline, and then a line for each thing that a reader needs in order to judge it.

    Args:
        assessment: the model's results.
        classes: the names of the model's classes, or of a multi-label model's targets, if they are known.
    """
    return [state_headline(assessment), *list_remarks(assessment, classes), *describe_subgroups(assessment)]


def state_headline(assessment: Assessment) -> str:
    """Return the main figures, and whose rows they describe.

    >>> state_headline(Assessment(source="file", is_held_out=False, rows=90, headline="r2", metrics={"r2": 0.5}))
    'R² 0.5000 on 90 rows of the file'
    """
    if assessment.is_too_noisy:
        return f"The evaluation on {describe_rows(assessment)} is {_state_noisy_interval(assessment)}"

    figures = [format_headline(assessment)] if assessment.headline in assessment.metrics else []
    for stem, value in _select_other_figures(assessment).items():
        figure = f"{get_label(stem)} {format_metric(stem, value)}"
        if stem == "c_index" and assessment.c_index_interval is not None:
            figure += f" (95% CI {format_interval(assessment.c_index_interval)})"
        figures.append(figure)

    if not figures:
        return f"No {get_label(assessment.headline) or 'score'} for {describe_rows(assessment)}"
    return f"{', '.join(figures)} on {describe_rows(assessment)}"


def _state_noisy_interval(assessment: Assessment) -> str:
    assert assessment.interval is not None
    label = f"{'mean ' if assessment.by_label else ''}{get_label(assessment.headline)}"
    return f"too noisy to use: the {label} may be anything from {format_interval(assessment.interval)} (95% CI)"


def format_headline(assessment: Assessment) -> str:
    """Return the headline metric with its interval; empty if it is undefined.

    >>> format_headline(Assessment(source="site", headline="roc_auc", metrics={"roc_auc": 0.8}, interval=(0.7, 0.9)))
    'AUC 0.8000 (95% CI 0.700 to 0.900)'
    """
    value = assessment.metrics.get(assessment.headline)
    if value is None:
        return ""

    figure = f"{'Mean ' if assessment.by_label else ''}{get_label(assessment.headline)} {value:.4f}"
    if assessment.interval is None:
        return figure
    return f"{figure} (95% CI {format_interval(assessment.interval)})"


def format_interval(interval: tuple[float, float]) -> str:
    """Return an interval's ends, with a fourth decimal if it is so narrow that three would blur it."""
    low, high = interval
    decimals = 3 if high - low >= 0.01 else 4
    return f"{low:.{decimals}f} to {high:.{decimals}f}"


def is_stated(stem: str) -> bool:
    """Return whether a metric is one of the few that a short summary states."""
    traits = get_traits(stem)
    return traits.rank is not None and traits.label is not None


def _select_other_figures(assessment: Assessment) -> Mapping[str, float]:
    """Return the metrics that stand beside the headline. An accuracy that mostly reflects the base rate is not one."""
    omitted = {assessment.headline}
    if is_accuracy_misleading(assessment):
        omitted.add("accuracy")

    stems = [stem for stem in select_ranked(assessment.metrics) if is_stated(stem) and stem not in omitted]
    return {stem: assessment.metrics[stem] for stem in stems}


def is_accuracy_misleading(assessment: Assessment) -> bool:
    """Return whether a classifier's accuracy mostly reflects the base rate, or may do so because a class is too small to show."""
    lacks_reference = "accuracy" not in assessment.constant and assessment.headline not in assessment.metrics
    if assessment.by_label:  # most rows lack most findings
        return True
    if assessment.horizon is not None:  # nobody acts on a risk from one half
        return True
    return lacks_reference or matches_majority(assessment) or _find_rare_class(assessment) is not None


def describe_rows(assessment: Assessment) -> str:
    """Return whose rows were scored, and how many.

    >>> describe_rows(Assessment(source="parties", rows=1410, sites=4))
    '1,410 held-out rows of 4 sites'
    """
    noun = "held-out row" if assessment.is_held_out and assessment.source != "central" else "row"
    if not assessment.rows:
        rows = f"the {noun}s"
    elif assessment.is_noised:
        rows = f"about {format_count(assessment.rows, noun)}"
    else:
        rows = format_count(assessment.rows, noun)

    sites = format_count(assessment.sites, "site") if assessment.sites else "the sites"
    holders = {
        "parties": sites,
        "unseen": f"{sites} that did not train",
        "central": "the central test set",
        "guest": "the guest",
        "site": "this site",
        "file": "the file",
    }
    return f"{rows} of {holders[assessment.source]}"


def name_classes(classes: Sequence[object], n_classes: int) -> list[str]:
    """Return the classes' printable names, or numbered names if ``classes`` does not have one for each."""
    if len(classes) == n_classes:
        return [printable(str(name), 60) for name in classes]
    return [f"class {label}" for label in range(n_classes)]


def name_outcomes(assessment: Assessment, classes: Sequence[object]) -> list[str]:
    """Return the names of an assessment's classes. Those of a survival model are its outcomes at the horizon."""
    if assessment.horizon is None:
        return name_classes(classes, len(assessment.class_shares))
    return ["no event", f"event by {assessment.horizon:g}"]


def format_share(share: float) -> str:
    """Format a share as a percentage, without rounding a rare event away.

    >>> format_share(0.25), format_share(0.00042), format_share(0.0)
    ('25.0%', '0.042%', '0.0%')
    """
    return f"{100 * share:.2g}%" if 0 < share < 0.0095 else f"{share:.1%}"


def list_remarks(assessment: Assessment, classes: Sequence[object] = ()) -> list[str]:
    """Return the lines below the headline: the score within sites, a rare outcome's base rate, the caveats and warnings."""
    names = name_classes(classes, len(assessment.class_shares))

    outcome = _state_base_rate(assessment, names) if assessment.horizon is None else _state_horizon(assessment)
    lines = [_state_within_sites(assessment), *_state_difference(assessment), outcome]
    lines += _state_labels(assessment, classes)
    lines += [printable(caveat[:1].upper() + caveat[1:], 400) for caveat in assessment.caveats]
    if assessment.is_noised and assessment.metrics:
        included = "" if assessment.interval is None else ", which the interval includes"
        lines.append(f"These figures have the noise of differential privacy{included}")
    lines.append(compare_with_constant(assessment))

    return [line for line in lines if line]


def compare_with_constant(assessment: Assessment) -> str:
    """Return a warning if the model's scores do not beat a constant; otherwise nothing."""
    if assessment.beats_constant is not False:
        return ""
    return NO_BETTER if assessment.within_sites is None else f"{NO_BETTER} within a site"


def _state_within_sites(assessment: Assessment) -> str:
    within = assessment.within_sites
    if within is None:
        return ""

    line = (
        f"Within sites: {get_label(assessment.headline)} {within.value:.4f} (95% CI {format_interval(within.interval)})"
    )
    if within.sites < assessment.sites:
        line += f", at the {within.sites} sites that have the rows for it"
    return line


def _state_labels(assessment: Assessment, targets: Sequence[object]) -> list[str]:
    """Return a line for each target of a multi-label model. A reason that hides several targets' AUCs is given once."""
    labels = assessment.by_label
    names = name_classes(targets if len(targets) == len(labels) else range(1, len(labels) + 1), len(labels))

    lines = []
    unscored: dict[str, list[str]] = {}
    for name, label in zip(names, labels, strict=True):
        caveats = [printable(caveat, 400) for caveat in label.caveats]
        if label.is_too_noisy:
            lines.append(f"Target {name!r}: {_state_noisy_interval(label)}")
            continue
        if label.headline not in label.metrics:
            unscored.setdefault("; ".join(caveats), []).append(repr(name))
            continue

        figures = [format_headline(label)]
        if label.within_sites is not None:
            figures.append(f"within sites {label.within_sites.value:.4f}")
        if label.difference is not None:
            figures.append(f"difference {label.difference.gain:+.4f}")
        if len(label.class_shares) == 2 and label.class_shares[1] is not None:
            figures.append(f"base rate {format_share(label.class_shares[1])}")
        lines.append("; ".join([f"Target {name!r}: {', '.join(figures)}", *caveats]))

    omission = ", so the mean leaves that out" if lines else ""
    lines += [f"No AUC for {', '.join(hidden)}{omission}: {reason}" for reason, hidden in unscored.items()]
    return lines


def _state_difference(assessment: Assessment) -> list[str]:
    """Return a second model's score, the paired difference from it, and the verdict."""
    difference = assessment.difference
    if difference is None:
        return []

    other = printable(difference.other, 100)
    low, high = difference.interval
    scope = " within sites" if assessment.sites > 1 else ""
    figure = f"{get_label(assessment.headline)}{scope} {difference.gain:+.4f} (95% CI {low:+.3f} to {high:+.3f})"

    if low > 0:
        verdict = f"This model is better than {other}"
    elif high < 0:
        verdict = f"This model is worse than {other}"
    else:
        verdict = f"These rows cannot tell whether this model is better than {other}"
    return [_state_other_score(assessment, difference), f"Difference from {other}: {figure}", verdict]


def _state_other_score(assessment: Assessment, difference: Difference) -> str:
    """Return the second model's score, which is the first one's minus the difference; empty if that is unknown."""
    if assessment.within_sites is not None:
        own_score = assessment.within_sites.value
        scope = " within sites"
    elif assessment.sites <= 1 and assessment.headline in assessment.metrics:
        own_score = assessment.metrics[assessment.headline]
        scope = ""
    else:
        return ""

    figure = f"{get_label(assessment.headline)}{scope} {own_score - difference.gain:.4f}"
    return f"Score of {printable(difference.other, 100)} on the same rows: {figure}"


def _state_horizon(assessment: Assessment) -> str:
    """Return the line that says which risk a survival model's figures describe, and how well it is calibrated."""
    assert assessment.horizon is not None
    figures = []
    if len(assessment.class_shares) == 2 and assessment.class_shares[1] is not None:
        figures.append(f"observed risk {format_share(assessment.class_shares[1])}")

    risks = assessment.risks
    if risks is not None:
        figures.append(f"Brier score {risks.brier:.3g}")
        line_terms = {"slope": risks.slope, "intercept": risks.intercept}
        figures += [f"calibration {name} {term.value:z.2f}" for name, term in line_terms.items() if term is not None]

    line = f"At the horizon of {assessment.horizon:g}, weighted for censoring"
    return f"{line}: {', '.join(figures)}" if figures else ""


def _state_base_rate(assessment: Assessment, names: Sequence[str]) -> str:
    rare = _find_rare_class(assessment)
    if rare is None:
        return ""

    label, share = rare
    line = f"Base rate: {format_share(share)} of these rows are {names[label]!r}"
    if label == 1 and "average_precision" in assessment.metrics:  # It is defined for the second class.
        line += f"; the average precision is {format_share(assessment.metrics['average_precision'])}"
    return line


def _find_rare_class(assessment: Assessment) -> tuple[int, float] | None:
    """Return the index and the share of the rare one of two classes, if there is one."""
    if len(assessment.class_shares) != 2:
        return None

    for label, share in enumerate(assessment.class_shares):
        if share is not None and share < _RARE_SHARE:
            return label, share
    return None


def matches_majority(assessment: Assessment) -> bool:
    """Return whether always predicting the most frequent class is about as accurate as the model, or more so."""
    if "accuracy" not in assessment.metrics or "accuracy" not in assessment.constant:
        return False

    errors = 1 - assessment.metrics["accuracy"]
    constant_errors = 1 - assessment.constant["accuracy"]
    return errors >= (1 - _MIN_AVOIDED_ERRORS) * constant_errors
