"""The text of ``hansa audit summary``."""

from types import SimpleNamespace

from hansa.aggregation.secure.messages import Masked
from hansa.cli.audit.activity import _format_run
from hansa.deployment.audit_log.activity import RunLabel
from hansa.horizontal import SiteEvaluation


def summarize(*kinds):
    transfers = [
        SimpleNamespace(receiver="server", tag=kind.tag, discloses=kind.discloses, messages=1, bytes=8)
        for kind in kinds
    ]
    return _format_run("ec75b7", RunLabel(), transfers)


def test_scores_are_qualified_only_beside_a_secure_sum():
    assert "per_site_output" in summarize(SiteEvaluation, Masked)
    assert "per_site_output" not in summarize(SiteEvaluation)
    assert "per_site_output" not in summarize(Masked)
