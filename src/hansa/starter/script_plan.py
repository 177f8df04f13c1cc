"""The starter plan for a user's own training script: FedAvg with a secure sum, and with DP-SGD on request.

The script is never changed. If it lacks something that the plan needs, the error shows the lines to add.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from hansa.config.bundles.folder import IGNORE_FILE, collect_bundle
from hansa.config.file_patterns import match_paths
from hansa.config.source_strings import Source
from hansa.config.toml import format_key, inline
from hansa.errors import ConfigError
from hansa.starter.data_table import name_sites, relate_path
from hansa.starter.names import name_after
from hansa.starter.script_outline import ScriptOutline, outline_script

_PLAN: Final = """\
# Try this plan on your machine: hansa simulate {plan_name}
name = "{name}"
purpose = {purpose}
{seed}{code:<33} # the Python files in this folder are sent with the plan, for each owner to approve

[protocol]
name = "fedavg"                   # hansa list protocols
{rounds:<33} # each round runs the body of the script's loop once
{evaluation}
[learner]
name = "script"
{learner}

# By default a secure sum hides each site's update, but not their mean, which is weighted by examples.
{privacy}{checkpoints}
[data]                            # the sites of a simulation; on a node, the owner binds the data
source = "site:"
{sites}
"""
_EVALUATION: Final = "evaluation = { parties_every = 1 }   # the sites evaluate the global model after each round\n"
_DP_SGD: Final = (
    "dp_sgd = {{ sample_rate = {:g}, max_grad_norm = 1.0 }}   # a batch has this share of a site's examples"
)
_PRIVACY: Final = """
[privacy]
epsilon = 3.0                     # the budget of the whole run
unit = "example"                  # protects a record, not a whole site
"""
_CHECKPOINTS: Final = (
    "\n[checkpoints]                     # a node's sandbox has no network, so these models come with the plan\n"
)

_DEFAULT_ROUNDS: Final = 10
_STAND_IN_SITES: Final = ("north", "south", "west")
_DOCUMENT: Final = re.compile(r"(readme|licen[cs]e)(\.\w+)?|.*\.(md|rst|pdf|py)", re.IGNORECASE)
"""Matches the name of a file that may lie beside the sites, but is not one."""
_SET_NAMES: Final = ("train", "training", "val", "valid", "validation", "dev", "test")
_LARGE_FILE_BYTES: Final = 20_000_000
_SAMPLE_RATES: Final = (0.1, 0.05, 0.02, 0.01, 0.005, 0.002, 0.001)
_MAX_BATCH_SIZE: Final = 256
"""Opacus holds a gradient for each example of a batch, so the batches of a large site must be a smaller share of it."""

_IMPORT_LINE: Final = "from hansa import client"
_LOOP_LINES: Final = """\
for task in client.rounds(model, evaluate=evaluate):  # in place of the loop over epochs
    ...  # train for one epoch, as before
    client.send(model, examples=len(train_set))"""
_SEND_LINE: Final = "client.send(model, examples=len(train_set))  # at the end of the loop's body"
_PATCH_LINE: Final = "client.patch(trainer)  # before train() or fit()"
_PRIVATE_LINE: Final = "optimizer, loader = client.make_private(model, optimizer, loader)  # before the loop"
_DATA_LINE: Final = 'path = os.environ["HANSA_DATA"]  # the file or folder of this site'
_EVALUATE_LINES: Final = """\
def evaluate():
    return len(test_set), {"accuracy": ...}

for task in client.rounds(model, evaluate=evaluate):"""


class ScriptDraft(NamedTuple):
    """A starter plan's text, and the remarks that its user should read."""

    text: str
    remarks: list[str]


def draft_for_script(script: Path, data: Sequence[str], plan: Path, *, private: bool) -> ScriptDraft:
    """Return the plan for a script on disk. Its folder becomes the plan's code bundle.

    Args:
        script: the training script.
        data: paths or patterns, each match of which is one site's file or folder. Without any, the script finds its own data.
        plan: where the plan will be written.
        private: whether the script trains with DP-SGD.

    Raises:
        ConfigError: the script or the data is missing, or the script lacks a call.
    """
    if script.suffix != ".py" or not script.is_file():
        raise ConfigError(f"--script must be a Python file such as train.py, and there is none at {script}")

    bundle = collect_bundle(script.parent)
    if script.name not in bundle.files:
        reason = bundle.omitted.get(script.name, "excluded")
        raise ConfigError(f"{script} would be left out of its own code bundle ({reason})")

    site_paths = _find_site_paths(data)
    _check_data_stays_out(bundle.files, script.parent, site_paths)
    name = name_after(script.stem, "script")
    return draft_for_files(script, bundle.files, site_paths, plan, name=name, private=private)


def draft_for_files(
    script: Path, files: Mapping[str, str], site_paths: Sequence[Path], plan: Path, *, name: str, private: bool
) -> ScriptDraft:
    """Return the plan named ``name`` for a script, whose folder has these ``files``. See :func:`draft_for_script`."""
    outline = outline_script(script.name, files)
    _check_federated(script, outline)
    _check_privacy(script, outline, private)

    learner = [f"program = {inline(script.name)}"]
    arguments = _list_arguments(script, outline, site_paths)
    if arguments:
        learner.append(f"args = {inline(arguments)}")
    if private:
        learner.append(_DP_SGD.format(_choose_sample_rate(site_paths)))

    # A name that is a folder beside the script is no model of the Hub.
    pretrained = [model for model in outline.pretrained_models if not (script.parent / model).exists()]
    checkpoints = "".join(f'{inline(model)} = ""\n' for model in pretrained)

    # Epsilon would not cover the sites' metrics, so a private plan asks for none. A simulation calls the script's
    # evaluation anyway, after the last round.
    evaluates = _can_evaluate(outline)
    code_folder = Path(os.path.relpath(script.parent.resolve(), plan.parent.resolve())).as_posix()
    epoch_count = None if outline.epochs is None else outline.epochs.number
    text = _PLAN.format(
        plan_name=plan.name,
        name=name,
        purpose=inline(f"Train the model of {script.name} at several sites."),
        seed="" if private else "seed = 7\n",  # a stated seed would make the noise of a simulation public
        code=f"code = {inline(code_folder)}",
        rounds=f"rounds = {epoch_count or _DEFAULT_ROUNDS}",
        evaluation=_EVALUATION if evaluates and not private else "",
        learner="\n".join(learner),
        privacy=_PRIVACY if private else "",
        checkpoints=_CHECKPOINTS + checkpoints if checkpoints else "",
        sites=_format_sites(site_paths, plan.parent),
    )

    return ScriptDraft(text, _list_remarks(script, outline, site_paths, private))


def _list_remarks(script: Path, outline: ScriptOutline, site_paths: Sequence[Path], private: bool) -> list[str]:
    """Return what the plan has guessed, and what it could not know."""
    remarks = []
    if not _can_evaluate(outline):
        remarks.append(
            f"{script} does not evaluate the model, so a run shows no score. To get one, add these lines and write the"
            f" plan again:\n{_indent(_EVALUATE_LINES)}\n"
        )

    epochs = outline.epochs
    if epochs is not None and epochs.is_option:
        remarks.append(f"The script gets the number of rounds as its argument {epochs.name}; see args in the plan.")
    elif epochs is not None:
        remarks.append(
            f"The plan has {epochs.number} rounds, as {epochs.name} in {script}. To set both in one place, give the script"
            " the option --epochs, and write the plan again."
        )

    if site_paths and not outline.reads_data_variable:
        remarks.append(
            f"The script gets each site's path as its argument {outline.data_arguments[0]}; see args in the plan."
        )
    if not site_paths and outline.reads_data_variable:
        remarks.append(f"{script} reads HANSA_DATA, which a simulation sets only for sites with a path; see --data.")
    if len(site_paths) == 1:
        remarks.append(
            f"--data matches only {site_paths[0]}, so all {len(_STAND_IN_SITES)} simulated sites read all of it. To divide"
            f' it, replace [data] by: source = "site:PATH", partition = "iid" and parties = {len(_STAND_IN_SITES)}.'
        )

    if private and any(path.is_file() and path.stat().st_size > _LARGE_FILE_BYTES for path in site_paths):
        remarks.append(
            "A batch has a tenth of a site's examples. If that is more than a few hundred, lower sample_rate."
        )
    if outline.has_unnamed_model:
        remarks.append(
            f"{script} loads a pretrained model whose name is not a constant. A node's sandbox has no network, so add the"
            ' line "NAME" = "" under [checkpoints] if that model comes from the Hugging Face Hub.'
        )
    return remarks


def _find_site_paths(data: Sequence[str]) -> list[Path]:
    """Return the files or folders that the arguments of ``--data`` match, one for each site."""
    paths: list[Path] = []
    for pattern in data:
        source = Source.parse(pattern)  # a user may write it as a node's binding
        matches = match_paths(pattern) or match_paths(source.location)
        if not matches:
            raise ConfigError(f"--data: nothing matches {pattern}; name each site's file or folder, as in 'sites/*'")
        paths += map(Path, matches)

    sites = [path for path in dict.fromkeys(paths) if not _DOCUMENT.fullmatch(path.name)] or paths
    if len(sites) > 1 and all(path.stem.lower() in _SET_NAMES for path in sites):
        raise ConfigError(
            f"--data matches {sites[0]} and {sites[1]}, which are the sets of one data set and not sites; name the folder"
            " above them, or one such folder for each site"
        )
    return sites


def _check_data_stays_out(files: Mapping[str, str], code_folder: Path, site_paths: Sequence[Path]) -> None:
    """Check that the bundle, which every site can read, holds no data of a site. Python files are code wherever they are."""
    root = code_folder.resolve()
    sites_inside = [path.resolve() for path in site_paths if not root.is_relative_to(path.resolve())]
    for name in files:
        if not name.endswith(".py") and any((root / name).is_relative_to(site) for site in sites_inside):
            raise ConfigError(
                f"{code_folder / name} belongs to a site's data, but would be sent to all sites with the code; list it or"
                f" its folder in {code_folder / IGNORE_FILE}"
            )


def _check_federated(script: Path, outline: ScriptOutline) -> None:
    """Check that the script takes the global model and sends its own."""
    calls = outline.client_calls
    receives = bool(calls & {"rounds", "receive"})
    if receives and "send" not in calls and "patch" not in calls:
        raise ConfigError(f"{script} never sends its model. Add this line:\n{_indent(_SEND_LINE)}")

    if not receives and "patch" not in calls:
        raise ConfigError(
            f"{script} is not federated yet. Add these lines:\n{_indent(_IMPORT_LINE, _LOOP_LINES)}\n\n"
            f"With a trainer of Lightning, Hugging Face or TRL, add these instead:\n{_indent(_IMPORT_LINE, _PATCH_LINE)}"
        )


def _check_privacy(script: Path, outline: ScriptOutline, private: bool) -> None:
    """Check that the script trains with DP-SGD if, and only if, the plan will have a budget."""
    calls = outline.client_calls
    if "make_private" in calls and not private:
        raise ConfigError(f"{script} calls make_private, which needs a privacy budget; pass --private")
    if "make_private" in calls or not private:
        return

    if not calls & {"rounds", "receive"}:
        raise ConfigError(
            f"--private: a patched trainer cannot train with DP-SGD. Give {script} its own PyTorch loop:\n"
            + _indent(_PRIVATE_LINE, _LOOP_LINES)
        )
    raise ConfigError(
        f"--private: {script} does not train with DP-SGD yet. Add this line, which needs PyTorch, a DataLoader and"
        f" the package opacus:\n{_indent(_PRIVATE_LINE)}"
    )


def _list_arguments(script: Path, outline: ScriptOutline, site_paths: Sequence[Path]) -> list[str]:
    """Return the script's command-line arguments."""
    arguments = []
    if site_paths and not outline.reads_data_variable:
        arguments += _pass_data_as_argument(script, outline)

    # With a placeholder, the script's schedule ends with the run even if the user changes the rounds.
    if outline.epochs is not None and outline.epochs.is_option:
        arguments += [outline.epochs.name, "{rounds}"]
    return arguments


def _pass_data_as_argument(script: Path, outline: ScriptOutline) -> list[str]:
    """Return the arguments that give the site's path to a script which does not read ``HANSA_DATA``."""
    if len(outline.data_arguments) == 1:
        (argument,) = outline.data_arguments
        return [argument, "{path}"] if argument.startswith("-") else ["{path}"]

    raise ConfigError(
        f"{script} does not read the path of its site's data, so --data would have no effect. Load the data from:\n"
        + _indent(_DATA_LINE)
    )


def _can_evaluate(outline: ScriptOutline) -> bool:
    """Return whether the script may answer a request to evaluate."""
    if "rounds" in outline.client_calls:
        return outline.passes_evaluate or "is_evaluate" in outline.client_calls

    # The source does not show whether a patched trainer has validation data, so the plan asks it.
    return True


def _choose_sample_rate(site_paths: Sequence[Path]) -> float:
    """Return the largest sampling rate whose batches fit in memory, if each file in a site's folder is one example."""
    file_counts = [sum(len(files) for _, _, files in os.walk(path)) for path in site_paths]
    largest_site = max(file_counts, default=0)
    fitting_rates = (rate for rate in _SAMPLE_RATES if rate * largest_site <= _MAX_BATCH_SIZE)
    return next(fitting_rates, _SAMPLE_RATES[-1])


def _format_sites(site_paths: Sequence[Path], plan_folder: Path) -> str:
    """Return the lines of ``[data]`` that list the sites."""
    if not site_paths:
        first, *others = (f"sites.{name} = {{}}" for name in _STAND_IN_SITES)
        comment = '# with { path = "data/north" }, the script finds that path in $HANSA_DATA'
        return "\n".join([f"{first:<33} {comment}", *others])

    if len(site_paths) == 1:
        paths_by_site = dict.fromkeys(_STAND_IN_SITES, site_paths[0])
    else:
        paths_by_site = dict(zip(_name_sites(site_paths), site_paths, strict=True))

    lines = []
    for name, path in paths_by_site.items():
        options = {"path": relate_path(str(path), plan_folder)}
        lines.append(f"sites.{format_key(name)} = {inline(options)}")
    return "\n".join(lines)


def _name_sites(site_paths: Sequence[Path]) -> list[str]:
    """Return the sites' names, in the letters that a party's name may have."""
    numbered = [f"site-{number}" for number in range(1, len(site_paths) + 1)]
    names = list(map(name_after, name_sites(site_paths), numbered, strict=True))
    return names if len(set(names)) == len(names) else numbered


def _indent(*blocks: str) -> str:
    """Return blocks of code as a message shows them: indented, and each after a blank line."""
    lines = [line for block in blocks for line in ("", *block.splitlines())]
    return "\n".join(f"    {line}".rstrip() for line in lines)
