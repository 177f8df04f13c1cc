"""``python -m bench``: run benchmark suites and print their figures.

python -m bench                      all suites
python -m bench headline             the figures of the manual's summary
python -m bench simulation/cnn       one suite
python -m bench simulation peers     all suites with these prefixes
python -m bench --json               JSON lines
python -m bench --list               list the suites
python -m bench --quick              smoke test at tiny sizes
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from bench import peers
from bench.analytics import descriptive as analytics
from bench.analytics import queries, regression, stroke, study
from bench.data import embedding, expressions, linked, starter_plan, tables
from bench.deployment import console, failover, round_profile, secure_memory, tunnel
from bench.deployment import rounds as deployment
from bench.deployment.soak import year as soak
from bench.figure import Disagreement, Figure, Size, Unavailable, as_json, as_row, as_text
from bench.fleet import check_ins, device_training
from bench.fleet import gateway_rounds as fleet
from bench.gpu import dp_sgd as gpu_dp_sgd
from bench.gpu import lora as gpu_lora
from bench.gpu import nodes as gpu_nodes
from bench.gpu import rounds as gpu_rounds
from bench.gpu import runner as gpu_runner
from bench.jobs import scale, trees
from bench.jobs import vertical as vertical_jobs
from bench.learners import (
    boosting,
    chats,
    convolutions,
    dp_sgd,
    epoch_memory,
    horizontal_boosting,
    hugging_face,
    image_folder,
    jax_training,
    own_loop,
    single_row,
)
from bench.peers import cifar10, flower_app, robust_rules
from bench.peers.deployed import suite as deployed_peers
from bench.progress import report_progress
from bench.protection import (
    averaging,
    dp_noise,
    encrypted_aggregation,
    merkle_log,
    paillier_aggregation,
    proofs,
    robust,
    secure_aggregation,
    shared_noise,
)
from bench.quality import boosting as boosting_quality
from bench.quality import (
    bucketing,
    byzantine,
    digits,
    evaluation,
    heart,
    label_skew,
    mnist,
    proposal_attacks,
    search,
    secureboost,
    secureboost_bins,
    split_attacks,
    split_learning,
    transfer,
)
from bench.quality import (
    personalization as personalization_quality,
)
from bench.quality import vertical as vertical_quality
from bench.simulation import (
    architectures,
    cores,
    emulated_sum,
    first_run,
    incentives,
    personalization,
    population,
    ray_cluster,
    scaling,
    scheduler,
    starter,
    throughput,
)
from bench.vertical import (
    mpc_regression,
    paillier_regression,
    prediction,
    psi,
    secureboost_schemes,
    split_learning_pipeline,
)
from hansa.errors import nearest

SUITES: Final[dict[str, Callable[[Size], Iterable[Figure]]]] = {
    "simulation/logistic": partial(throughput.measure, "logistic"),
    "simulation/cnn": partial(throughput.measure, "cnn"),
    "simulation/mlp": partial(throughput.measure, "mlp"),
    "simulation/architectures": architectures.measure,
    "simulation/scheduler": scheduler.measure,
    "simulation/secure_sum": emulated_sum.measure,
    "simulation/cores": cores.measure,
    "simulation/ray": ray_cluster.measure,
    "simulation/population": population.measure,
    "simulation/personal": personalization.measure,
    "data/embedding": embedding.measure,
    "simulation/image_folder": image_folder.measure,
    "learners/convolutions": convolutions.measure,
    "learners/epochs": epoch_memory.measure,
    "learners/decoding": image_folder.measure_decoding,
    "learners/jax": jax_training.measure,
    "learners/hugging_face": hugging_face.measure,
    "learners/chats": chats.measure,
    "learners/own_loop": own_loop.measure,
    "learners/private": dp_sgd.measure,
    "learners/boosting": boosting.measure_plaintext,
    "learners/single_row": single_row.measure,
    "horizontal/boosting": horizontal_boosting.measure,
    "horizontal/pooled_boosting": horizontal_boosting.measure_against_xgboost,
    "horizontal/proposed_trees": horizontal_boosting.measure_proposed_trees,
    "learners/secure_noise": dp_noise.measure_dp_sgd,
    "aggregation/mean": averaging.measure,
    "aggregation/noise": dp_noise.measure,
    "aggregation/robust": robust.measure,
    "aggregation/secure_sum": secure_aggregation.measure,
    "aggregation/encrypted_sum": encrypted_aggregation.measure,
    "aggregation/paillier_sum": paillier_aggregation.measure,
    "crypto/log": merkle_log.measure,
    "crypto/committed_sum": proofs.measure_commitments,
    "crypto/norm_proof": proofs.measure_proofs,
    "data/tables": tables.measure,
    "cli/first_run": first_run.measure,
    "cli/starter": starter.measure,
    "data/expressions": expressions.measure,
    "data/linked": linked.measure,
    "data/starter": starter_plan.measure,
    "analytics/statistics": analytics.measure,
    "analytics/regression": regression.measure,
    "analytics/study": study.measure,
    "analytics/stroke": stroke.measure_rehearsal,
    "analytics/stroke_nodes": stroke.measure_nodes,
    "incentives/gtg_shapley": incentives.measure_gtg,
    "incentives/linear_shapley": incentives.measure_linear,
    "vertical/schemes": secureboost_schemes.measure,
    "vertical/psi": psi.measure_one_core,
    "vertical/regression": paillier_regression.measure,
    "vertical/mpc_regression": mpc_regression.measure,
    "vertical/secureboost": boosting.measure_secureboost,
    "vertical/split_learning": split_learning_pipeline.measure,
    "deployment/query": queries.measure,
    "deployment/small_round": deployment.measure_small_round,
    "deployment/postgresql": deployment.measure_postgresql,
    "deployment/shared_noise": shared_noise.measure_step,
    "deployment/failover": failover.measure,
    "deployment/tunnel": tunnel.measure,
    "deployment/large_round": deployment.measure_large_round,
    "deployment/profile": round_profile.measure,
    "deployment/hub_memory": deployment.measure_hub_memory,
    "deployment/secure_memory": secure_memory.measure,
    "deployment/secure_disk": secure_memory.measure_disk,
    "deployment/idle_nodes": deployment.measure_idle_nodes,
    "deployment/recovery": deployment.measure_recovery,
    "deployment/soak": soak.measure,
    "deployment/psi": psi.measure_two_nodes,
    "deployment/prediction": prediction.measure,
    "fleet/check_ins": check_ins.measure,
    "fleet/rounds": fleet.measure,
    "fleet/proofs": fleet.measure_proofs,
    "fleet/python": device_training.measure_python,
    "fleet/browser": device_training.measure,
    "console/page": console.measure_page,
    "console/round": console.measure_viewers,
    "jobs/trees": trees.measure_on_nodes,
    "jobs/rows": scale.measure_rows,
    "jobs/sites": scale.measure_sites,
    "jobs/hub": scale.measure_hub,
    "jobs/scorecard": vertical_jobs.measure_scorecard,
    "jobs/secureboost/release": vertical_jobs.measure_against_release,
    "jobs/secureboost/rows": vertical_jobs.measure_trees,
    "scaling/time": scaling.measure_time,
    "scaling/memory": scaling.measure_memory,
    "quality/heart": heart.measure,
    "quality/mnist": mnist.measure,
    "quality/personal": personalization_quality.measure,
    "quality/digits": digits.measure,
    "quality/shared_noise": shared_noise.measure_accuracy,
    "quality/drift": label_skew.measure,
    "quality/search": search.measure,
    "quality/attacked": byzantine.measure,
    "quality/bucketing": bucketing.measure,
    "quality/split_learning": split_learning.measure,
    "quality/split_attacks": split_attacks.measure,
    "quality/secureboost": secureboost.measure,
    "quality/secureboost_bins": secureboost_bins.measure,
    "quality/boosting": boosting_quality.measure,
    "quality/evaluation": evaluation.measure,
    "quality/proposal_attacks": proposal_attacks.measure,
    "quality/vertical": vertical_quality.measure,
    "quality/transfer": transfer.measure,
    "gpu/rounds": partial(gpu_runner.measure, gpu_rounds.compare),
    "gpu/dp_sgd": partial(gpu_runner.measure, gpu_dp_sgd.compare),
    "gpu/lora": partial(gpu_runner.measure, gpu_lora.compare),
    "gpu/nodes": partial(gpu_runner.measure, gpu_nodes.compare),
    "peers/pfl": peers.measure_pfl,
    "peers/flower": peers.measure_flower,
    "peers/cifar10/pfl": cifar10.measure_pfl,
    "peers/cifar10/flower": cifar10.measure_flower,
    "peers/cifar10/accuracy": cifar10.measure_accuracy,
    "peers/flower_app": flower_app.measure,
    "peers/deployed/small": deployed_peers.measure_small,
    "peers/deployed/large/flower": partial(deployed_peers.measure_large, "flower"),
    "peers/deployed/large/nvflare": partial(deployed_peers.measure_large, "nvflare"),
    "peers/flower_sum": peers.measure_flower_sum,
    "peers/tenseal": peers.measure_tenseal,
    "peers/byzfl": robust_rules.measure_byzfl,
    "peers/flower_rules": robust_rules.measure_flower_rules,
    "peers/openmined": peers.measure_openmined,
    "peers/heu": peers.measure_heu,
    "peers/xgboost": peers.measure_xgboost,
    "peers/xgboost_federated": trees.measure_against_xgboost,
}
HEADLINE: Final = (
    "simulation/logistic",
    "simulation/cnn",
    "simulation/architectures",
    "simulation/secure_sum",
    "learners/jax",
    "learners/boosting",
    "horizontal/proposed_trees",
    "vertical/schemes",
    "data/tables",
    "deployment/query",
    "deployment/small_round",
    "deployment/large_round",
    "peers/cifar10/pfl",
    "peers/cifar10/flower",
    "peers/deployed/small",
    "peers/deployed/large/nvflare",
    "peers/xgboost",
    "peers/xgboost_federated",
)


def select_suites(names: Sequence[str]) -> list[str]:
    """Return the suites that ``names`` select by name, prefix or ``"headline"``; all of them if it is empty.

    Raises:
        SystemExit: a name matches no suite.
    """
    if not names:
        return list(SUITES)

    chosen: dict[str, None] = {}
    for name in names:
        matches = [suite for suite in SUITES if suite == name or suite.startswith(name.rstrip("/") + "/")]
        matches += HEADLINE if name == "headline" else ()
        if not matches:
            raise SystemExit(f"unknown suite {name!r}; {nearest(name, [*SUITES])}")
        chosen.update(dict.fromkeys(matches))

    return list(chosen)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the suites; return 1 if any could not run, else 0."""
    parser = argparse.ArgumentParser(prog="python -m bench", description="Benchmark Hansa against baselines.")
    parser.add_argument("suites", nargs="*", metavar="SUITE", help="a suite (simulation/cnn), a prefix or headline")
    parser.add_argument("--json", action="store_true", help="print JSON lines")
    parser.add_argument("--table", action="store_true", help="print Markdown table rows")
    parser.add_argument("--list", action="store_true", help="list the suites and exit")
    parser.add_argument("--quick", action="store_true", help="smoke test at tiny sizes")
    args = parser.parse_args(arguments)
    names = select_suites(args.suites)
    if args.list:
        print("\n".join(names))
        return 0

    if len(names) == 1:
        return run_suite(names[0], args)

    # A fresh interpreter per suite: the libraries and heap of earlier suites would slow down forks and garbage collection.
    flags = [f"--{flag}" for flag in ("json", "table", "quick") if getattr(args, flag)]
    failed = False
    for number, name in enumerate(names, 1):
        print(f"suite {number} of {len(names)}", file=sys.stderr, flush=True)
        failed |= subprocess.run([sys.executable, "-m", "bench", *flags, name], check=False).returncode != 0

    return int(failed)


def run_suite(name: str, args: argparse.Namespace) -> int:
    """Run one suite in this process and print its figures; return 1 if it could not run, else 0."""
    if args.json:
        format_figure = as_json
    elif args.table:
        format_figure = partial(as_row, suite=name)
    else:
        format_figure = as_text

    try:
        with report_progress(name):
            for figure in SUITES[name](Size(args.quick)):
                print(format_figure(figure), flush=True)
    except (Unavailable, Disagreement) as reason:
        print(f"{name}: {reason}", file=sys.stderr, flush=True)
        return 1

    return 0


if __name__ == "__main__":
    sys.exit(main())
