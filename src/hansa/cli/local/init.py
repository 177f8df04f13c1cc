"""``hansa init``: commented plans and small projects to start from."""

from __future__ import annotations

import os
import re
import sys
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from hansa.cli.home import Home, hint, home_of, same_home
from hansa.cli.local.init_project import PLAN_NAME, list_templates, read_project
from hansa.cli.output import Json, Quiet, emit, show, show_step, wrap_to_terminal, write
from hansa.config.extras import Need, require
from hansa.config.source_strings import find_scheme
from hansa.core.table.spelling import fold
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.starter.draft import Draft
    from hansa.starter.guesses import Guess
    from hansa.starter.vertical.draft import VerticalDraft

TEMPLATE = """\
# Run this example with: hansa simulate {name}
# For your own tables: hansa init --data 'sites/*.csv' --target COLUMN
name = "digits"
purpose = "Try federated training on handwritten digits."
seed = 7

[protocol]
name = "fedavg"                   # hansa list protocols; its settings: hansa list fedavg
rounds = 40
cohort = {{ fraction = 0.5, at_least = 3 }}   # clients per round

[learner]
name = "mlp"                      # hansa list learners
hidden = [64]
batch_size = 10
epochs = 2
optimizer = {{ name = "sgd", learning_rate = 0.2 }}

[[aggregation]]                   # stages, applied in order: hansa list stages
name = "clip"
clip_norm = 10.0

[[aggregation]]
name = "secure_sum"               # the server learns only the sum of the updates

[data]
source = "sklearn:digits"         # hansa list sources
parties = 20
partition = {{ name = "dirichlet", alpha = 0.3 }}

[simulation]
baselines = true                  # also train each party alone, to see who gains
"""

PRIVATE_TEMPLATE = """\
# Run this example of differential privacy with: hansa simulate {name}
# For your own tables: hansa init --private --data 'sites/*.csv' --target COLUMN
name = "private-digits"
purpose = "Try differentially private training on handwritten digits."
published_constructions_only = true

[protocol]
name = "fedavg"
rounds = 10                       # more rounds need more noise per round

[learner]
name = "softmax"                  # small models tolerate more noise
batch_size = 64
epochs = 2
optimizer = {{ name = "sgd", learning_rate = 2.0 }}

[privacy]                         # adds clipping and calibrated noise: hansa explain {name}
epsilon = 3.0                     # the budget of the whole run
unit = "example"                  # protects a record; "client" protects a whole site, and needs dozens of them

[data]
source = "sklearn:digits"
parties = 3
partition = {{ name = "iid" }}
"""


def init(
    file: Annotated[
        Path,
        typer.Argument(
            metavar="PLAN", help="The plan file to create. With --data, --script or --template, it may be a folder."
        ),
    ] = Path(PLAN_NAME),
    private: Annotated[
        bool | None,
        typer.Option(
            "--private/--no-private",
            show_default=False,
            help="Write a plan with or without differential privacy. By default, only a language model has it.",
        ),
    ] = None,
    json: Json = False,
    *,
    template: Annotated[
        str | None,
        typer.Option("--template", metavar="NAME", help=f"Write a plan with its code: {', '.join(list_templates())}."),
    ] = None,
    script: Annotated[
        Path | None,
        typer.Option("--script", metavar="FILE", help="Write a plan for your own training script, such as train.py."),
    ] = None,
    base: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="Fine-tune this language model, a name on the Hugging Face Hub or a folder, on --data."
        ),
    ] = None,
    data: Annotated[
        list[str] | None,
        typer.Option(
            "--data",
            metavar="TABLES",
            help="The sites' tables ('sites/*.csv') or image folders ('sites/*'). You can also give just one of them,"
            " or the name of a dataset that the sites have published. With --script, each site's file or folder."
            " With --base, each site's file of chats.",
        ),
    ] = None,
    target: Annotated[
        list[str] | None,
        typer.Option(
            "--target",
            metavar="COLUMN",
            show_default=False,
            help="The column to predict. Repeat the option to predict several yes/no columns at once.",
        ),
    ] = None,
    text: Annotated[
        list[str] | None,
        typer.Option("--text", metavar="COLUMN", help="Use this column of free text as a feature. Repeatable."),
    ] = None,
    model: Annotated[
        Literal["linear", "trees"] | None,
        typer.Option(help="The kind of model to train on --data. Default: the one that suits the data."),
    ] = None,
    horizon: Annotated[
        float | None,
        typer.Option(
            metavar="TIME",
            help="With 'sites/*.csv?event=COLUMN', predict the risk of the event by this time, in the target's unit."
            " Default: one that the follow-up supports.",
        ),
    ] = None,
    home: Home = None,
    # A shell expands an unquoted --data sites/*.csv into further arguments, which the help need not list.
    expanded: Annotated[list[Path] | None, typer.Argument(metavar="[TABLE]...", hidden=True)] = None,
    quiet: Quiet = False,
) -> None:
    """Create a starter plan, for your own data or an example.

    With --data and --target, the plan trains boosted trees at all sites, with secure aggregation. With --private, it
    trains a linear model with differential privacy instead. The plan file contains no rare value from any row, and
    the command says which common ones it lists.

    The command prints each guess that it makes about your data, such as which column identifies a person. At a
    terminal, it asks you to confirm each guess.

    With --script, the plan runs your script at each site and averages the models with secure aggregation. With
    --private, the script trains with DP-SGD. The command never changes the script, but shows any lines that it lacks.

    With --base, the plan fine-tunes that language model on the sites' chats with LoRA and secure aggregation. A language
    model can repeat what it was trained on, so the sites train with DP-SGD for each person, unless you pass --no-private.

    For images and free text, the command downloads a pretrained network, and the plan trains a linear model on that
    network's features.

    If the tables share an identifier and only one of them has the target, the plan is vertical: it trains a scorecard
    with secret sharing. In place of a partner's table, you can give a file with just its header row, or the name of a
    published dataset. If neither class is rare, the command asks which one is bad. Without a terminal, it leaves
    bad_class in the plan for you to fill in, unless you name that class, as in 'bank.csv?positive_class=Bad'.
    """
    tables = data or []
    targets = target or []
    if horizon is not None and not (tables and targets):
        raise ConfigError("--horizon needs tables of follow-up, as in --data 'sites/*.csv?event=died' --target years")

    if base is not None:
        if script is not None or template is not None or target or text or model:
            raise ConfigError(
                "a language model learns the chats' answers; with --base, pass only --data and --no-private"
            )
        _init_for_chats(base, [file, *(expanded or [])], tables, private=private is not False, json=json, quiet=quiet)
        return

    private = bool(private)
    if script is not None:
        if template is not None or target or text or model:
            raise ConfigError("a script has its own model and target; with --script, pass only --data and --private")
        _init_for_script(script, [file, *(expanded or [])], tables, private=private, json=json)
        return

    if data or target or text or expanded or model:
        file, tables = _separate_arguments([file, *(expanded or [])], tables)
    if template is not None and tables:
        raise ConfigError("--data and --template each choose a plan; pass only one of them")
    if (tables or template is not None) and file.suffix.lower() != ".toml":
        file = file / PLAN_NAME

    draft = None
    confirmed: set[Guess] = set()
    if tables:
        make_draft = partial(
            _draft_plan,
            targets=targets,
            folder=file.parent,
            home=home,
            private=private,
            text=text or [],
            model=model or "",
            horizon=horizon,
            on_step=(lambda _: None) if quiet else hint,
        )
        can_ask = sys.stdin.isatty() and sys.stderr.isatty() and not (json or quiet or file.exists())
        if can_ask:
            tables, confirmed = _ask_about_guesses(make_draft, tables)
        draft = _settle_bad_class(make_draft(tables), can_ask=can_ask)

    if draft is not None:
        files = {file: draft.to_toml()}
    elif template is not None:
        files = read_project(template, file, private=private)
    else:
        files = {file: (PRIVATE_TEMPLATE if private else TEMPLATE).format(name=file)}

    # All files are checked first, so that a conflict leaves no half-written project.
    for path in files:
        if path.exists():
            raise ConfigError(f"{path} already exists; choose another {'folder' if template else 'file name'}")

    if tables or template is not None:
        _create_folder(file.parent)
    for path, content in files.items():
        write(path, content)

    names = [str(path) for path in files]
    if json:
        chosen = {} if draft is None else draft.to_json()
        if draft is not None and draft.guesses:
            chosen["guesses"] = [guess.summarize(tables) for guess in draft.guesses]
        emit({"plan": str(file), "files": names, **chosen})
    elif draft is None:
        show(f"Wrote {', '.join(names)}")
        show_step(f"Next: hansa simulate {file}")
    else:
        show_step("\n".join(draft.summarize()))
        for guess in draft.guesses:
            if guess not in confirmed:
                show(guess.summarize(tables))
        show(f"Wrote {file}: {draft.method}, {'with' if private else 'without'} differential privacy")
        for sentence in _summarize_exposure(file, draft):
            show_step(wrap_to_terminal(sentence))
        if draft.has_rows:
            show_step(f"Next: hansa simulate {file}")
        else:
            dataset = next(filter(lambda table: _is_dataset_name(table, home), tables), "NAME")
            show_step(f"Next: hansa submit {file} --data {dataset} --fetch{same_home(home)}")


def _init_for_script(script: Path, arguments: list[Path], data: list[str], *, private: bool, json: bool) -> None:
    """Write the plan for a script. ``arguments`` holds the plan's path, and the sites that a shell has expanded."""
    from hansa.starter.script_plan import draft_for_script

    # A shell expands --data sites/* into the option's value and further arguments, which exist and are equally deep.
    def is_site(path: Path) -> bool:
        is_as_deep = bool(data) and os.path.exists(data[0]) and len(path.parts) == len(Path(data[0]).parts)
        return is_as_deep and path.exists() and path.suffix.lower() != ".toml" and path != script.parent

    plans = [path for path in arguments if not is_site(path)]
    if len(plans) > 1:
        raise ConfigError("name one plan, as in: hansa init plan.toml --script train.py --data 'sites/*'")

    file = plans[0] if plans else Path(PLAN_NAME)
    if file.suffix.lower() != ".toml":
        file = file / PLAN_NAME
    if file.exists():
        raise ConfigError(f"{file} already exists; choose another file name")

    sites = [*data, *(str(path) for path in arguments if is_site(path))]
    draft = draft_for_script(script, sites, file, private=private)
    _create_folder(file.parent)
    write(file, draft.text)

    for remark in draft.remarks:
        hint(remark)
    if json:
        emit({"plan": str(file), "files": [str(file)]})
        return

    show(f"Wrote {file}: FedAvg with secure aggregation, {'with' if private else 'without'} differential privacy")
    show_step(f"Next: hansa simulate {file}")


def _init_for_chats(
    base: str, arguments: list[Path], data: list[str], *, private: bool, json: bool, quiet: bool
) -> None:
    """Write the plan for a language model. ``arguments`` are as for :func:`_init_for_script`."""
    if not data:
        raise ConfigError("name the sites' chats, as in: hansa init --data 'chats/*.jsonl' --base NAME")

    # A shell expands --data chats/* into the option's value and further arguments, which are in the same folder.
    folder = Path(data[0]).parent
    sites = [
        path for path in arguments if path.name and path.parent == folder and path.exists() and path.suffix != ".toml"
    ]
    file, data = _separate_arguments([path for path in arguments if path not in sites], [*data, *map(str, sites)])
    if file.suffix.lower() != ".toml":
        file = file / PLAN_NAME
    if file.exists():
        raise ConfigError(f"{file} already exists; choose another file name")

    require("hansa init --base", [Need("lora")])
    from hansa.starter.chats import DRAFT_FOR_CHATS

    draft_for_chats = DRAFT_FOR_CHATS.load()
    draft = draft_for_chats(data, base, file, private=private, on_step=(lambda _: None) if quiet else hint)
    _create_folder(file.parent)
    write(file, draft.text)

    guesses = [guess.summarize(data) for guess in draft.guesses]
    if json:
        emit({"plan": str(file), "files": [str(file)], "guesses": guesses})
        return

    show_step("\n".join(draft.summary))
    for guess in guesses:
        show(guess)
    show(f"Wrote {file}: LoRA with secure aggregation, {'with' if private else 'without'} differential privacy")
    if not private:
        show_step(
            "The model can repeat a record word for word, so a new node refuses the plan until its owner admits it."
        )
    show_step(f"Next: hansa simulate {file}")


def _ask_about_guesses(
    make_draft: Callable[[list[str]], Draft | VerticalDraft], tables: list[str]
) -> tuple[list[str], set[Guess]]:
    """Ask the user whether each guess is right.

    Returns:
        The tables, with an option that reverses each rejected guess, and the guesses that the user has confirmed.
    """
    confirmed: set[Guess] = set()
    answered = set()
    while True:
        with warnings.catch_warnings(action="ignore"):  # only those of the final draft apply
            guesses = make_draft(tables).guesses

        # A reversal can lead to other guesses, such as a split by time once a column is no longer a person.
        for guess in guesses:
            if guess in answered:
                continue

            answered.add(guess)
            if not typer.confirm(f"Guess: {guess.statement}. Is that right?", default=True, err=True):
                tables = guess.reverse(tables)
                break
            confirmed.add(guess)
        else:
            return tables, confirmed


def _settle_bad_class(draft: Draft | VerticalDraft, *, can_ask: bool) -> Draft | VerticalDraft:
    """Ask which class lowers a scorecard's score if the data cannot tell, or else warn that the plan leaves it open."""
    from hansa.plan.bad_class import UNDECIDED
    from hansa.starter.vertical.draft import VerticalDraft

    if not isinstance(draft, VerticalDraft) or draft.bad_class != UNDECIDED:
        return draft
    if not can_ask:
        draft.warn_of_open_choice()
        return draft

    # There is no default, because a user who only pressed Enter could get the card upside down.
    by_answer = {fold(name): name for name in draft.classes}
    question = f"Which class of {draft.target.name} is bad, and should lower the score: {' or '.join(draft.classes)}?"
    answer = None
    while answer not in by_answer:
        answer = fold(typer.prompt(question, prompt_suffix=" ", err=True))
    return draft.with_bad_class(by_answer[answer], "your answer")


def _summarize_exposure(file: Path, draft: Draft | VerticalDraft) -> list[str]:
    """Return what an owner's review of the new plan begins with, the remedy, and the cost of a private setup."""
    from hansa.plan import Plan
    from hansa.privacy.statement import statement
    from hansa.starter.data_table import STAND_IN_SITES
    from hansa.starter.vertical.draft import VerticalDraft

    try:
        plan = Plan.load(file)
        if isinstance(draft, VerticalDraft):
            return draft.describe_exposure(plan)
        sentences = statement(plan, STAND_IN_SITES).summarize_exposure(on_hub=True)
    except ConfigError:  # the plan is written, and the next command explains what it still needs
        return []

    if plan.private_setup is not None:
        sentences.append(
            f"The run spends {plan.private_setup.share:.0%} of its budget on learning the columns' ranges and"
            " categories. To save that share, list publicly known ranges and categories under [codebook]."
        )
    return sentences


def _separate_arguments(arguments: list[Path], tables: list[str]) -> tuple[Path, list[str]]:
    """Return the plan's path and all tables. A shell expands ``--data sites/*.csv`` into an option and further arguments."""
    from hansa.starter.data_table import holds_images

    plans = [path for path in arguments if path.suffix.lower() == ".toml" or not (path.suffix or path.is_file())]
    if tables and os.path.exists(tables[0]) and not find_scheme(tables[0]):
        # The folders of images beside the first one are sites, and not the place for the plan.
        parent = Path(tables[0]).parent
        plans = [path for path in plans if not (path.name and path.parent == parent and holds_images(path))]

    tables = [*tables, *(str(path) for path in arguments if path not in plans)]
    if len(plans) > 1 or not tables:
        raise ConfigError(
            "name one plan and the sites' tables, as in: hansa init plan.toml --data 'sites/*.csv' --target COLUMN"
        )
    return plans[0] if plans else Path(PLAN_NAME), tables


def _is_dataset_name(table: str, home: Path | None) -> bool:
    """Return whether an argument of ``--data`` names a published dataset, and no file."""
    is_local = Path(table).is_file() or (home is None and Path(table).exists())
    return not is_local and bool(re.fullmatch(r"[\w-]+", table))


def _draft_plan(
    tables: list[str],
    targets: list[str],
    folder: Path,
    home: Path | None,
    *,
    private: bool,
    text: list[str],
    model: str,
    horizon: float | None,
    on_step: Callable[[str], None],
) -> Draft | VerticalDraft:
    """Draft a plan from files, from the catalogue, or from the guest's file and the hosts' columns in the catalogue."""
    from hansa.starter.draft import draft_from_catalogue, draft_from_tables, find_published

    names = [table for table in tables if _is_dataset_name(table, home)]
    if not names:
        return draft_from_tables(
            tables, targets, folder, private=private, text=text, model=model, horizon=horizon, on_step=on_step
        )
    if horizon is not None:
        raise ConfigError("--horizon needs one site's file; otherwise add event and horizon under [preparation]")

    home_dir = home_of(home, "hansa init --data NAME")
    from hansa.deployment import client

    nodes = client.list_nodes(client.credentials_at(home_dir))
    files = [table for table in tables if table not in names]
    if not files:
        return draft_from_catalogue(nodes, names[0], targets, private=private, text=text, model=model)

    target = targets[0] if targets else ""
    hosts = {
        node: dataset
        for node, dataset in find_published(nodes, names[0]).items()
        if fold(target) not in (fold(column.name) for column in dataset.columns)
    }
    if not hosts:
        raise ConfigError(
            f"every node has '{target}' in {names[0]}, so the plan is horizontal; pass only the name, or files"
        )
    return draft_from_tables(files, targets, folder, private=private, text=text, model=model, published=hosts)


def _create_folder(folder: Path) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"cannot create the folder {folder}: {error.strerror}; choose another") from None
