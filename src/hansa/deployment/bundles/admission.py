"""A node's decision on an offer with a *bundle*, the code that comes with a plan. The node's process treats it as text only.

An approval covers the bundle for one submitter and dataset, together with the *references* of the approved plan: its
script or classes, and its initial model. A later plan that goes beyond these, and beyond the policy's allowlist, waits for the
owner whatever ``approval`` says. A reference that starts with ``SCHEME`` is the digest of an initial model file; any other
names code, or a script with its arguments.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

from hansa.config import registry, schema
from hansa.config.bundles.format import Bundle
from hansa.config.programs import LAUNCHER, Program
from hansa.core.initial_model import SCHEME
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.plan_summary import is_command_line
from hansa.deployment.wire.reasons import format_admit_command
from hansa.deployment.wire.worker_messages import Described
from hansa.deployment.worker.data.binding import BUNDLE, PROGRAMS
from hansa.errors import MessageRefused, PolicyRefused

if TYPE_CHECKING:
    from hansa.deployment.store import BundleTable


def require_acceptable(
    settings: BundleSettings, offer: Offer, plan: Described, *, code: Collection[str], min_batch_size: int
) -> None:
    """Check that an offer has exactly the bundle that its plan names, and that the owner's settings allow it.

    Args:
        settings, offer, plan: the node's ``[bundles]``, the offer, and its plan as this node read it.
        code, min_batch_size: the policy's settings of these names.

    Raises:
        PolicyRefused: the settings do not allow it.
        MessageRefused, ConfigError: the bundle is missing, unexpected or invalid.
    """
    if bool(plan.bundle) != bool(offer.bundle):
        raise MessageRefused("invalid offer: it must carry a code bundle exactly if its plan names one")
    if not offer.bundle:
        return
    if not settings.enabled:
        raise PolicyRefused(explain_disabled(offer))
    if plan.bundle in settings.deny:
        raise PolicyRefused(f"node.toml: [bundles] deny lists the code bundle {plan.bundle[:19]}")

    bundle = Bundle.decode(offer.bundle, plan.bundle)
    _require_within_limits(settings, size=len(offer.bundle), files=len(bundle.files))
    if min_batch_size > 1:
        raise PolicyRefused(
            f"node.toml: [policy] min_batch_size = {min_batch_size} cannot be enforced on a code bundle"
        )

    # Code that the policy does not list must come from the bundle, where the owner can review it.
    for reference in _list_unlisted(plan, code):
        if not (reference.startswith(SCHEME) or is_command_line(reference) or bundle.provides(reference)):
            raise PolicyRefused(
                f"node.toml: [policy] {registry.name_allowlist(reference)} does not allow {reference[:80]!a}, which is not in the code bundle"
            )


def require_sandbox(settings: BundleSettings, offer: Offer) -> None:
    """Check that this machine can confine an offer's bundle, unless the owner has named a launcher without a sandbox.

    Raises:
        PolicyRefused: it cannot.
    """
    if offer.bundle and (reason := settings.explain_missing_sandbox()):
        raise PolicyRefused(reason)


def explain_disabled(offer: Offer) -> str:
    """Return the obstacle for an offer with a bundle, at a node that accepts none."""
    return (
        "node.toml: [bundles] enabled = false does not allow code that comes with a plan; the node's owner can allow"
        f" it with: {format_admit_command(offer.run)}"
    )


def _require_within_limits(settings: BundleSettings, size: int, files: int) -> None:
    """Check a bundle's size in bytes and its number of files."""
    if size > settings.max_size:
        raise PolicyRefused(
            f"node.toml: [bundles] max_size = {settings.max_size} does not allow a bundle of {size} bytes"
        )
    if files > settings.max_files:
        raise PolicyRefused(
            f"node.toml: [bundles] max_files = {settings.max_files} does not allow a bundle of {files} files"
        )


def explain_review(
    settings: BundleSettings, table: BundleTable, offer: Offer, plan: Described, *, code: Collection[str]
) -> str:
    """Return why an acceptable offer's code needs the owner's approval; empty if it has none, or has been approved."""
    if not plan.bundle:
        return ""

    approved = table.read_approval(offer.submitter, offer.data, plan.bundle)  # its approved references, or None
    unlisted = _list_unlisted(plan, code)
    if plan.bundle in settings.allow:  # this covers all of the bundle's code, but no initial model
        unlisted = [reference for reference in unlisted if reference.startswith(SCHEME)]
    elif approved is None:
        return "this bundle has not been approved for this submitter and dataset"

    unapproved = set(unlisted) - (approved or set())
    if not unapproved:
        return ""

    reference = min(unapproved)
    if reference.startswith(SCHEME):
        return f"the initial model {reference} has not been approved with this bundle, and is not in [policy] allowed_models"
    return f"{reference[:80]!a} has not been approved as an entry point of this bundle"


def record_approval(table: BundleTable, offer: Offer, plan: Described | None) -> None:
    """Remember that the owner approved an offer's bundle, if it has one."""
    if plan is not None and plan.bundle:
        table.approve(offer.submitter, offer.data, plan.bundle, _list_unlisted(plan, ()))


def record_baseline(table: BundleTable, offer: Offer, now: float) -> None:
    """Keep an accepted offer's bundle, if it has one, as the base of the next diff."""
    if offer.bundle:
        table.keep_baseline(offer.submitter, offer.data, offer.bundle, now)


def make_entries(settings: BundleSettings, offer: Offer, programs: Mapping[str, Program]) -> dict[str, Any]:
    """Return the entries of a worker's binding with which it launches the node's programs, and an accepted offer's bundle."""
    if not offer.bundle or not settings.enabled:
        return {PROGRAMS: schema.write(programs)}
    return {BUNDLE: offer.bundle, PROGRAMS: schema.write({**programs, LAUNCHER: settings.choose_launcher()})}


def _list_unlisted(plan: Described, code: Collection[str]) -> list[str]:
    """Return the plan's references that the allowlist ``code`` does not cover."""
    references = plan.summary.safeguards.references
    return [reference for reference in references if not registry.is_listed(reference, code)]
