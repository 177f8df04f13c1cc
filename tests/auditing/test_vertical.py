"""The vertical audit finds each planted leak, and reports the defences' effect."""

import json

import numpy as np
import pytest
from typer.testing import CliRunner

import hansa as hs
from hansa.auditing.vertical import audit_vertical
from hansa.cli.privacy_audit.command import privacy_audit
from hansa.crypto.ot import arithmetic
from hansa.errors import ConfigError
from hansa.vertical import PSI, MPCRegression, SecureBoost, SplitLearning, VerticalRegression
from hansa.vertical.linear import target_noise
from hansa.vertical.linear.he_beaver_triples import TripleGenerator
from hansa.vertical.linear.mpc_sgd import SharedSGD
from hansa.vertical.linear.point_scale import PointSettings
from hansa.vertical.secureboost import guest as secureboost_guest

pytestmark = pytest.mark.slow

receive_features = SharedSGD.receive
expand_masks = TripleGenerator._expand


def as_zeros(matrices):
    return {name: np.zeros_like(matrix) for name, matrix in matrices.items()}


def tables(rows=400, features=3, missing=0.0):
    rng, ids = np.random.default_rng(0), np.arange(rows)
    x = rng.normal(size=(rows, 1 + features))
    y = (x.sum(axis=1) + rng.normal(size=rows) > 1).astype(int)
    x[:, 1:][rng.random((rows, features)) < missing] = np.nan
    return {
        "guest": hs.data.arrays(x[:, :1], y, ids=ids),
        "host": hs.data.arrays(x[::-1, 1:], None, ids=ids[::-1], missing="keep"),
    }


def test_split_learning_reports_the_strongest_attack_first():
    plain, defended = (
        audit_vertical(hs.Plan(SplitLearning(epochs=3, label_defense=how)), tables()) for how in ("none", "max_norm")
    )
    assert {attack.attack for attack in plain.attacks} == {"norm", "direction", "unsigned direction", "spectral"}
    assert plain.attacks[0].score == max(attack.score for attack in plain.attacks) > 0.95
    assert next(attack.score for attack in plain.attacks if attack.attack == "spectral") > 0.9
    assert defended.attacks[0].score < 0.9 and defended.attacks[0].epoch in (1, 2, 3)
    assert plain.exact_metrics and not plain.refuted


def test_lattice_attack_refutes_a_regression_without_target_noise(monkeypatch):
    pytest.importorskip("fpylll")
    plan = hs.Plan(VerticalRegression(epochs=1, batch_size=40, scheme="okamoto-uchiyama", security_level="toy"))
    assert not audit_vertical(plan, tables(100, 10)).refuted
    monkeypatch.setattr(target_noise, "calibrate_noise", lambda *arguments: 0.0)
    leak = audit_vertical(plan, tables(100, 10))
    assert leak.attacks[0].score == 1 and leak.refuted


def test_bin_noise_also_covers_missing_values():
    trees = hs.learners.GradientBoosting(rounds=20, learning_rate=0.3, max_bins=8, min_samples_leaf=4)
    plain, noisy = (
        audit_vertical(hs.Plan(SecureBoost(trees=trees, bin_noise=p)), tables(150, 2, 0.3)).attacks[0] for p in (0, 0.5)
    )
    assert plain.score > 0.85 and noisy.baseline < noisy.score < 0.75


def test_metrics_of_true_test_labels_refute_label_epsilon(monkeypatch):
    plan = hs.Plan(SecureBoost(trees=hs.learners.GradientBoosting(rounds=2, max_depth=2), label_epsilon=0.5))
    leak = audit_vertical(plan, tables())
    assert leak.exact_metrics is False and not leak.refuted

    async def keep_labels(me, rows, epsilon):
        return rows

    monkeypatch.setattr(secureboost_guest, "randomize_aligned_labels", keep_labels)
    assert audit_vertical(plan, tables()).refuted == ("label_epsilon covers the metrics",)


def audit_scorecard(encryption, **settings):
    plan = hs.Plan(MPCRegression(epochs=3, bands=4, encryption=encryption, **settings))
    leak = audit_vertical(plan, tables(600, missing=0.1))
    searches = [attack for attack in leak.attacks if attack.attack == "masked value"]
    return leak, {attack.target: attack.score - attack.baseline for attack in searches}


@pytest.mark.parametrize("encryption", [None, "toy"])
def test_shares_reveal_neither_columns_nor_labels(encryption):
    leak, gains = audit_scorecard(encryption)
    assert gains.keys() == {"the columns of host", "the columns of the guest", "the labels"}
    assert max(gains.values()) < 0.2 and not leak.refuted


def test_unmasked_features_are_found(monkeypatch):
    monkeypatch.setattr(SharedSGD, "mask_features", lambda sgd: sgd._features)
    monkeypatch.setattr(SharedSGD, "receive", lambda sgd, sent: receive_features(sgd, as_zeros(sent)))
    leak, gains = audit_scorecard("toy")
    assert gains["the columns of host"] > 0.3 and gains["the columns of the guest"] > 0.3
    assert len(leak.refuted) >= 2


def test_unmasked_residuals_are_found(monkeypatch):
    def expand_without_residual_masks(generator, label, *shape):
        return expand_masks(generator, label, *shape) * np.uint64(label != "residuals")

    monkeypatch.setattr(TripleGenerator, "_expand", expand_without_residual_masks)
    leak, gains = audit_scorecard("toy")
    assert gains["the labels"] > 0.3
    assert any("the labels" in claim for claim in leak.refuted)


@pytest.mark.parametrize("has_pads", [True, False])
def test_oblivious_transfers_hide_the_labels_only_with_their_pads(has_pads, monkeypatch):
    if not has_pads:
        monkeypatch.setattr(arithmetic, "_derive_word_pads", lambda keys, dtype, _: np.zeros(keys.shape[:-1], dtype))

    leak, gains = audit_scorecard("112-bit", ridge=1.0, oblivious_transfer=True)

    assert (gains["the labels"] < 0.2) == has_pads
    assert any("the labels" in claim for claim in leak.refuted) != has_pads


def test_audit_names_the_attacks_that_it_cannot_run():
    plan = hs.Plan(VerticalRegression(epochs=1, batch_size=200, scheme="okamoto-uchiyama", security_level="toy"))
    leak = audit_vertical(plan, tables())
    assert not leak.attacks and "the lattice attack" in str(leak) and leak.exact_metrics
    with pytest.raises(ConfigError, match="not PSI"):
        audit_vertical(hs.Plan(PSI()), tables())


def test_command_audits_a_plan_file(tmp_path):
    x = np.random.default_rng(0).normal(size=(200, 2))
    (tmp_path / "g.csv").write_text(
        "id,a,y\n" + "".join(f"{i},{a},{int(a + b > 0)}\n" for i, (a, b) in enumerate(x)), encoding="utf-8"
    )
    (tmp_path / "h.csv").write_text("id,b\n" + "".join(f"{i},{b}\n" for i, b in enumerate(x[:, 1])), encoding="utf-8")
    (tmp_path / "plan.toml").write_text(
        '[protocol]\nname = "split_learning"\nepochs = 2\n'
        '[data.roles]\nguest = "csv:g.csv?ids=id&target=y"\nhost = { shop = "csv:h.csv?ids=id" }\n',
        encoding="utf-8",
    )
    result = CliRunner().invoke(privacy_audit, ["vertical", str(tmp_path / "plan.toml"), "--json"])
    assert result.exit_code == 0, result.output
    assert [attack["attacker"] for attack in json.loads(result.stdout)["attacks"]] == ["shop"] * 4


def decode(protocol, data):
    """Return the accuracy and the baseline of the decoded bands, and the audit."""
    leak = audit_vertical(hs.Plan(protocol), data)
    decoded = [attack for attack in leak.attacks if attack.target.startswith("the bands of")]
    return next(((attack.score, attack.baseline) for attack in decoded), None), leak


@pytest.mark.parametrize("family", ["logistic", "linear"])
def test_unrounded_scores_give_away_the_bands(family):
    (accuracy, baseline), leak = decode(MPCRegression(family=family, bands=8), tables(1500, features=6, missing=0.1))

    assert accuracy > 0.99 and baseline < 0.2
    assert "whole points" not in leak.defence


@pytest.mark.parametrize("features", [6, 25])
def test_whole_points_give_away_far_less(features):
    protocol = MPCRegression(bands=8, scorecard=PointSettings())

    (accuracy, baseline), leak = decode(protocol, tables(5000, features))

    assert baseline < accuracy < 0.35
    assert "whole points" in leak.defence


def test_whole_points_of_a_single_column_give_away_its_band():
    protocol = MPCRegression(bands=4, scorecard=PointSettings())

    (accuracy, _), _ = decode(protocol, tables(1500, features=1))

    assert accuracy == 1


def test_masked_scores_of_two_hosts_give_away_the_bands_of_three_classes():
    rng, ids = np.random.default_rng(0), np.arange(900)
    x = rng.normal(size=(900, 5))
    hosts = {name: hs.data.arrays(x[:, start : start + 2], None, ids=ids) for name, start in (("a", 1), ("b", 3))}
    guest = hs.data.arrays(x[:, :1], np.digitize(x.sum(axis=1) + rng.normal(size=900), [-1, 1]), ids=ids)

    (accuracy, _), _ = decode(MPCRegression(classes=3, bands=5), {"guest": guest, "host": hs.data.Columns(hosts)})

    assert accuracy > 0.99


def test_audit_states_its_limit_for_unrounded_scores():
    outcome, leak = decode(MPCRegression(bands=8, epochs=3), tables(1500, features=20))

    assert outcome is None
    assert any("decoding of scores" in caveat for caveat in leak.unseen)
