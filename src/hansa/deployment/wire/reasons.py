"""The codes of a node's answer to an offer, of a rejected request, and of a program's failure.

:mod:`hansa.core.codes` explains how codes are sent and stored. A reason on which nothing depends has only its sentence.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Final, TypeAlias, final

from msgspec import Meta

from hansa.core.codes import Code
from hansa.deployment.wire.events import join_names

NO_SANDBOX: Final = (
    "this node runs on Windows, where Hansa has no sandbox and so runs no submitted code; use a built-in method, leave"
    " this site out, or have its owner run the node on Linux or in WSL 2"
)
"""The end of the reason for which a node on Windows refuses a plan with code."""
SANDBOX_REQUIRED: Final = "this node runs submitted code only in a sandbox"
"""The beginning of the reason for which any other node refuses a bundle that it cannot confine."""


def is_missing_sandbox(obstacle: object) -> bool:
    """Return whether a node refuses a plan's code because it has no sandbox."""
    return str(obstacle).startswith(SANDBOX_REQUIRED) or str(obstacle).endswith(NO_SANDBOX)


def format_aside(reason: str) -> str:
    """Return a party's reason as the cause of a failed run quotes it. ``hansa watch`` omits those that it has shown."""
    return f" ({reason})"


def format_admit_command(run: str) -> str:
    """Return the command with which a node's owner admits a refused run. A rehearsal has no ID."""
    return f"hansa approve {run[:6] or 'RUN'} --admit"


# Why a node has not decided on an offer yet.


@final
class Busy(Code, frozen=True, tag="busy"):
    """All of the node's run slots are taken."""

    def __str__(self) -> str:
        return "busy with another run; it will answer when that run ends"


@final
class LoadingData(Code, frozen=True, omit_defaults=True, tag="loading-data"):
    """The node is still loading the dataset. If it embeds a column, `percent` of that is done, in steps of ten."""

    percent: Annotated[int, Meta(ge=0, le=100)] | None = None

    def __str__(self) -> str:
        progress = "" if self.percent is None else f" (embedding: {self.percent}% done)"
        return f"busy loading its data{progress}"


@final
class AwaitingApproval(Code, frozen=True, tag="awaiting-approval"):
    """The node has asked its owner."""

    run: str

    def __str__(self) -> str:
        return f"hansa approve {self.run}"


# Why a run cannot start or continue with a node that has accepted it.


@final
class OnStandby(Code, frozen=True, tag="on-standby"):
    """The node has released its reservations while the run waits for another party."""

    def __str__(self) -> str:
        return "on standby"


@final
class Awaited(Code, frozen=True, tag="awaited"):
    """The node is offline, and the run is paused because it needs the node."""

    def __str__(self) -> str:
        return "the run is paused until it returns"


@final
class CalledUp(Code, frozen=True, tag="called-up"):
    """The node was asked to renew its reservations or to send its survey, and has not answered yet."""

    def __str__(self) -> str:
        return "called up"


@final
class Left(Code, frozen=True, tag="left"):
    """The node has left the run for good, because it `was_revoked` or has lost its state."""

    was_revoked: bool

    def __str__(self) -> str:
        return "was revoked, and left the run" if self.was_revoked else "left the run"


# Why a node refuses an offer.


@final
class PolicyViolation(Code, frozen=True, tag="policy-violation"):
    """The node's `[policy]` forbids the run by `setting`, which is set at `location` in `node.toml`."""

    location: str
    setting: str
    explanation: str

    def __str__(self) -> str:
        return f"{self.location}: [policy] {self.setting} {self.explanation}"


@final
class DatasetNotBound(Code, frozen=True, tag="dataset-not-bound"):
    """The node has no dataset of the requested name."""

    dataset: str

    def __str__(self) -> str:
        return f"no dataset named {self.dataset!r} is bound in node.toml"


Obstacle: TypeAlias = PolicyViolation | DatasetNotBound | str
"""One reason for which a node refuses a plan, with the change that removes it."""


@final
class Obstacles(Code, frozen=True, tag="obstacles"):
    """The node refuses the run for each of several `reasons`."""

    reasons: tuple[Obstacle, ...]

    def __str__(self) -> str:
        return ". ".join(map(str, self.reasons))


def split_refusal(code: object, sentence: str) -> tuple[Obstacle, ...]:
    """Return the obstacles in a refusal. If its code names none, its sentence is the only one."""
    if isinstance(code, Obstacles):
        return code.reasons
    return (code if isinstance(code, PolicyViolation | DatasetNotBound) else sentence,)


def format_obstacles(
    obstacles_by_site: Mapping[str, Iterable[Obstacle]], *, all_sites: Iterable[str] = ()
) -> list[str]:
    """Return a line for each distinct obstacle, which names its sites unless they are ``all_sites``.

    By default, those are the sites that have any obstacle.

    >>> learner = PolicyViolation("node.toml line 9", "learners", "does not allow mlp")
    >>> format_obstacles({"north": [learner], "south": [learner, "no program named 'train'"], "west": []})
    ['[policy] learners does not allow mlp', "at south: no program named 'train'"]
    """
    sites_by_text: dict[str, set[str]] = {}
    for site, obstacles in obstacles_by_site.items():
        for obstacle in obstacles:
            text = str(obstacle)
            if isinstance(obstacle, PolicyViolation):  # its line differs between the sites' files
                text = text.removeprefix(f"{obstacle.location}: ")
            sites_by_text.setdefault(text, set()).add(site)

    refusing = set(all_sites) or {site for sites in sites_by_text.values() for site in sites}
    return [
        text if sites == refusing else f"at {join_names(sorted(sites))}: {text}"
        for text, sites in sites_by_text.items()
    ]


def omit_locations(code: object, sentence: str) -> str:
    """Return a refusal without its line numbers, so that the refusals of several sites can be stated once."""
    return ". ".join(format_obstacles({"": split_refusal(code, sentence)}))


@final
class DataUnusable(Code, frozen=True, tag="data-unusable"):
    """The approved plan cannot use the node's dataset. The cause may depend on the rows, so only the owner learns it."""

    dataset: str

    def __str__(self) -> str:
        return (
            f"its dataset {self.dataset!r} cannot be used with this plan; check the plan's column names and its"
            " optional_columns, or ask the node's owner, who finds the cause in the node's log"
        )


SUBMIT_AGAIN: Final = (
    "this run cannot continue on other rows; to use the new data, submit the plan again. To finish this run, have the"
    " site restore its former data, and resume it"
)
"""The remedy for a change of the data in a run whose saved state depends on its rows."""


@final
class StateOutdated(Code, frozen=True, tag="state-outdated"):
    """The run's saved state is valid only for a version of the node's data that the node no longer has."""

    def __str__(self) -> str:
        return "its data has changed, and the run's saved state is valid only for the earlier rows"


@final
class DatasetFrozen(Code, frozen=True, tag="dataset-frozen"):
    """The node may have lost its count of what was spent under the limit `setting`, and waits for its owner."""

    dataset: str
    setting: str

    def __str__(self) -> str:
        return (
            f"its dataset {self.dataset!r} is frozen: the node may have lost records of earlier runs, and so cannot"
            f" enforce [policy] {self.setting}; ask its owner to run: hansa budget confirm {self.dataset}"
        )


@final
class Rejected(Code, frozen=True, tag="rejected"):
    """The node's owner has rejected the run. Their `reason` is for the submitter alone, so the readable text omits it."""

    reason: str = ""

    def __str__(self) -> str:
        return "its owner's decision"


# Why the hub excludes a node that has accepted.


@final
class DataMismatch(Code, frozen=True, tag="data-mismatch"):
    """The node has accepted, but its data cannot share a model with the other parties', for this `reason`."""

    reason: str

    def __str__(self) -> str:
        return self.reason


ANSWER_CODES: Final[tuple[type[Code], ...]] = (
    Busy,
    LoadingData,
    AwaitingApproval,
    OnStandby,
    CalledUp,
    Awaited,
    Left,
    PolicyViolation,
    DatasetNotBound,
    Obstacles,
    DataUnusable,
    StateOutdated,
    DatasetFrozen,
    Rejected,
    DataMismatch,
)


def is_occupied(code: Code | None) -> bool:
    """Return whether a node with this pending answer will decide by itself, once it has finished other work.

    Any other pending node, also one whose code is unknown, may take as long as a person does.
    """
    return isinstance(code, Busy | LoadingData)


# Why the hub rejects a request.


@final
class TooFewParties(Code, frozen=True, tag="too-few-parties"):
    """The run could start with fewer parties than are `needed`; `setting` is empty if no protocol setting is the cause."""

    needed: int
    invited: int
    min_parties: int
    setting: str

    def __str__(self) -> str:
        if self.setting:
            requirement = f"[protocol] {self.setting} = {self.needed}"
            option = f"--set protocol.{self.setting}={self.min_parties}"
            alternative = f"set {self.setting} to {self.min_parties} or less ({option}), or "
        else:
            requirement = "the plan"
            alternative = ""

        if self.needed > self.invited:
            verb = "is" if self.invited == 1 else "are"
            shortfall = f"and {self.invited} {verb} invited"
            remedy = "invite more parties"
        else:
            shortfall = f"but with --min-parties {self.min_parties} the run could start with fewer"
            remedy = f"raise --min-parties to {self.needed}"

        return f"{requirement} needs {self.needed} parties, {shortfall}: {alternative}{remedy}"


@final
class PartiesFixed(Code, frozen=True, tag="parties-fixed"):
    """The run cannot resume without the nodes in `left`, or with those in `joined`, for this `reason`."""

    run: str
    left: tuple[str, ...]
    joined: tuple[str, ...]
    reason: str

    def __str__(self) -> str:
        changes = []
        if self.left:
            changes.append(f"without {join_names(self.left)}")
        if self.joined:
            changes.append(f"with {join_names(self.joined)}")

        return (
            f"run {self.run} cannot continue {' or '.join(changes)}: {self.reason}; submit the plan as a new run, or resume"
            " it with its earlier sites (a revoked node must be invited again, and join in its earlier home)"
        )


@final
class TooFewToResume(Code, frozen=True, tag="too-few-to-resume"):
    """The run could resume with only `min_parties` of the `invited` parties, and more are `needed` for this `reason`."""

    run: str
    needed: int
    invited: int
    min_parties: int
    reason: str

    def __str__(self) -> str:
        if self.needed <= self.invited:
            remedy = f"resume it with: hansa resume {self.run} --min-parties {self.needed}"
        else:
            remedy = f"name {self.needed} sites with --parties, or submit a plan for fewer sites as a new run"
        return f"run {self.run} cannot continue with {self.min_parties} of the {self.needed} sites that it needs for {self.reason}; {remedy}"


@final
class ResultWithheld(Code, frozen=True, tag="result-withheld"):
    """The owner of `node` has withheld the result of the run, for this `reason`, which may be empty."""

    run: str
    node: str
    reason: str = ""

    def __str__(self) -> str:
        sentence = f"the result of run {self.run} is withheld by the owner of {self.node}"
        return f"{sentence}: {self.reason}" if self.reason else sentence


@final
class ResultAwaitsRelease(Code, frozen=True, tag="result-awaits-release"):
    """The run has completed, and the owners of these `nodes` have not decided on its result yet."""

    run: str
    nodes: tuple[str, ...]

    def __str__(self) -> str:
        owners = "owners" if len(self.nodes) > 1 else "owner"
        return f"the result of run {self.run} is waiting for release by the {owners} of {join_names(self.nodes)}"


PROBLEM_CODES: Final[tuple[type[Code], ...]] = (
    ResultWithheld,
    ResultAwaitsRelease,
    PartiesFixed,
    TooFewToResume,
    TooFewParties,
)


# Why a program failed.


@final
class PartiesMissing(Code, frozen=True, tag="parties-missing"):
    """The program lacked the messages of the `missing` parties; those in `failed` said that their programs had raised.

    It has no sentence of its own, because each protocol words this error itself.
    """

    missing: tuple[str, ...]
    failed: tuple[str, ...]


@final
class DataChanged(Code, frozen=True, tag="data-changed"):
    """A party's data is no longer the one that it joined the run with. It continues on `version`, or withdraws if that is empty."""

    version: str = ""

    def __str__(self) -> str:
        if self.version:
            return f"its data changed, and it continues with version {self.version}"
        return "its data changed since it joined the run, so it withdraws"


TROUBLE_CODES: Final[tuple[type[Code], ...]] = (
    PartiesMissing,
    DataChanged,
)
