"""Classes, keyword arguments, attributes and result fields in the spellings of 0.3.0."""

import dataclasses

import hansa as hs
from hansa import aggregation, analytics, auditing, decentralized, distillation, horizontal, privacy, vertical
from hansa.aggregation import robust
from hansa.attacks.poisoning import ALIE
from hansa.export.protection import false_claim
from hansa.simulation import Partition
from support.tables import write_table


def check(make, required=None, **settings):
    """Check that each setting can be passed, read back, and changed by dataclasses.replace."""
    value = make(**(required or {}), **settings)
    for name, setting in settings.items():
        assert getattr(value, name) == setting, f"{make.__name__}.{name} is {getattr(value, name)!r}"
    assert dataclasses.replace(value, **settings) == value, make.__name__
    return value


ROUNDS = {"rounds": 3}
COHORT = {"rounds": 3, "cohort": 4}

check(hs.Ditto, COHORT, pull=0.3)
check(hs.PFedMe, COHORT, pull=12.0, rate=0.01)
check(hs.PerFedAvg, COHORT, inner_rate=0.02)
check(hs.APFL, COHORT, share=0.3)
check(hs.FedExP, COHORT, most=7.0)
check(hs.FedEx, COHORT, rate=0.4, held_out=0.3)
check(hs.AFL, COHORT, weight_rate=0.03)
check(hs.FedBABU, COHORT, tuning_epochs=2)
check(hs.RoLoRA, COHORT, turns=("*lora_A*", "*lora_B*"))
check(hs.FedBuff, {"rounds": 3, "concurrency": 4}, buffer=2)
check(hs.Boosting, ROUNDS, shown=True)
check(hs.Stop, patience=2)
check(hs.Evaluation, unseen=2)
check(hs.Simulation, on="ray")
check(horizontal.Comparison, {"models": ("common", "tuned", "neighbours")}, tuning_rate=0.5, tuning_epochs=3)
assert dataclasses.replace(hs.Ditto(**COHORT, pull=0.3), pull=0.4).pull == 0.4

check(hs.DPSGD, ROUNDS, places="links")
check(hs.DPSGD, ROUNDS, radius=2.0)
check(decentralized.Choco, {"rounds": 3, "codec": hs.top_k(share=0.2)}, pace=0.4)
check(decentralized.Ring, reach=2)
check(decentralized.SmallWorld, reach=3)
check(decentralized.Exponential, one_at_a_time=True)
check(distillation.FedGKT, ROUNDS, lessons=distillation.Distillation(epochs=2))
check(distillation.FedMD, ROUNDS, generated=40, first_epochs=2)

private = check(hs.learners.DPSGDConfig, {"noise_multiplier": 1.1}, bound=0.5)
check(hs.learners.Softmax, private=private)
check(hs.learners.BoostedTrees, depth=3, leaves=5, bins=16, rows=0.8, columns=0.7, forest=2)
check(hs.learners.GradientBoosting, depth=3, held_out=0.2)

check(hs.clip, bound=2.5)
check(hs.secure_sum, {"weights": "examples"}, corrupt=0.1, dropped=0.2, most_examples=500)
check(hs.encrypted_sum, corrupt=0.1)
check(hs.two_server_sum, corrupt=0.1)
check(hs.secure_groups, {"rule": hs.trimmed_mean(1), "groups": 4}, least=4)
check(hs.verifiable_sum, largest=0.5)
check(hs.top_k, share=0.2)
check(hs.random_k, share=0.2, feedback=False)
check(hs.count_sketch, share=0.2)
check(hs.soteria, share=0.3)
check(hs.screen, longest=7.0, deviations=2.5)
check(hs.norm_bound, times=2.5, leave_out=True)
check(hs.quarantine, far=2.5)
check(hs.fed_mgda, spread=0.3)
check(robust.Quarantine, far=2.5)
check(aggregation.Clip, bound=2.5)
blt = check(privacy.BLT, reach=3)
assert isinstance(hs.correlated_gaussian(1.0, blt), aggregation.CorrelatedGaussian)
assert isinstance(hs.mean(), aggregation.Averaging)

check(hs.data.Dirichlet, {"alpha": 0.5}, least=3)
check(hs.data.QuantitySkew, least=3)
check(hs.data.Code, deviation=12.0)
write_table("keywords.csv", 20)
hs.data.load("csv:keywords.csv", target="ill", missing="refuse", task="classes")
hs.data.load("csv:keywords.csv", target="a", drop="ill", task="real", codebook={"b": {"deviation": 2.0}})
check(ALIE, knows="all", first=2, last=3, deviations=1.5)
check(Partition, parties=("client-1",), start=1.0, end=2.0)

COLUMNS = {"columns": ("a",)}
noise = check(analytics.RowNoise, epsilon=2.0)
histogram = analytics.Histogram(column="a", edges=(0.0, 1.0, 2.0))
check(analytics.Analysis, {"query": histogram}, row_noise=noise)
check(analytics.Analysis, {"query": histogram}, largest=1e6)
check(analytics.Comparison, column="a", by="b")
check(analytics.Quality, COLUMNS)
check(analytics.Quantiles, COLUMNS, shares=(0.1, 0.9))
check(analytics.QuantileSketch, COLUMNS, shares=(0.1,), accuracy=0.05, smallest=0.1, largest=100.0)
check(analytics.FrequentValues, {"column": "a"}, least=7, most=9)
check(analytics.FrequencySketch, {"column": "a"}, least=7, most=9)
check(analytics.GaussianMixture, {**COLUMNS, "low": (0.0,), "high": (1.0,)}, groups=2, gain=0.02)
check(analytics.PrincipalComponents, {"columns": ("a", "b")}, scaled=False)

check(vertical.UnbalancedPSI, most=50)
check(vertical.InformationValue, {"min_bin_share": 0.05}, weights=True, level="128-bit")
check(vertical.FeatureSelection, weights=False)
check(vertical.TransferLearning, alignment=0.02)
check(vertical.SplitLearning, hide_labels="max_norm", label_penalty=0.2, column_penalty=0.1, bound=2.0, width=4)
assert vertical.PSI(method="oblivious_transfer") != vertical.PSI(method="ecdh")
assert hs.Plan(hs.FedAvg(**COHORT), hs.learners.Softmax(), published_only=True).published_only

# Privacy accounting.
assert privacy.Privacy(epsilon=4.0).epsilon == 4.0
assert privacy.Local(privacy.Pure(1.0)).event.epsilon == 1.0
assert privacy.NoisySteps(1.1, 0.1, 10).steps == 10
assert privacy.Gaussian(1.1).multiplier == privacy.Skellam(1.1, 8).multiplier == privacy.DiscreteGaussian(1.1, 8).multiplier
assert privacy.Finding(epsilon=1.0, claim=None, confidence=0.95).epsilon == 1.0

# Results.
check(auditing.AttackOutcome, {"attack": "backdoor", "metric": "accuracy", "scores": {}}, opened={"mean": 0.9}, untaught=0.1)
leak = {"updates": 1, "psnr": 9.0, "best": {}, "span": 1.0, "labels": None, "guessed": None}
check(auditing.Leak, leak, together=2, blind=8.0, unseen=("later rounds",))
assert false_claim(229) < 1e-40 < false_claim(128)

patients = hs.data.load("sklearn:breast_cancer").partition(hs.data.IID(), parties=3)


def ask(query):
    return hs.simulate(hs.Plan(analytics.Analysis(query=query)), patients).raise_if_failed().results["server"]


statistics = ask(analytics.Statistics(columns=("mean radius",)))
assert 3 < statistics["deviation"]["mean radius"] < 4
fit = ask(analytics.Regression(columns=("mean radius",), family="logistic"))
assert fit["low"]["mean radius"] < fit["coefficient"]["mean radius"] < fit["high"]["mean radius"]
