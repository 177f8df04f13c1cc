"""A measurement with its baseline, and its output formats."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Final, TypeAlias

from hansa import __version__

_SCALING: Final = {
    "fedavg/parties": "FedAvg, ten times the parties",
    "fedavg/columns": "FedAvg, ten times the parameters",
    "fedavg/rows": "FedAvg, ten times the rows",
    "fedavg/rounds": "FedAvg, ten times the rounds",
    "secure_sum/parties": "Secure aggregation, ten times the parties",
    "secure_sum/columns": "Secure aggregation, ten times the parameters",
    "central_dp/rounds": "Central DP, ten times the rounds",
    "decentralized/parties": "D-PSGD, ten times the parties",
    "decentralized/rounds": "D-PSGD, ten times the rounds",
    "boosting/parties": "Horizontal boosting, ten times the parties",
    "boosting/rows": "Horizontal boosting, ten times the rows",
    "boosting/rounds": "Horizontal boosting, ten times the rounds",
    "statistics/parties": "Summary statistics, ten times the parties",
    "statistics/rows": "Summary statistics, ten times the rows",
    "psi/rows": "KKRT-PSI, ten times the rows",
    "secureboost/rows": "SecureBoost, ten times the rows",
    "secureboost/rounds": "SecureBoost, ten times the rounds",
}
_GPU_WORKLOADS: Final = {
    "cifar-cnn": "CIFAR-10 CNN",
    "femnist-cnn": "FEMNIST CNN",
    "resnet-gn": "ResNet-18 with GroupNorm",
    "lstm": "Shakespeare LSTM",
    "resnet-bn-silos": "Eight silos, ResNet-18",
    "transformer": "Transformer, unequal clients",
}
_GPU_VARIANTS: Final = {"": "", "/first": ", first round", "/dp": ", central DP", "/secure": ", emulated SecAgg"}
LABELS: Final = {
    "simulation/logistic": "FedAvg, logistic regression",
    "simulation/cnn": "FedAvg, CNN",
    "simulation/mlp": "FedAvg, MLP",
    "simulation/architectures/lstm": "LSTM",
    "simulation/architectures/lstm/limit": "LSTM, against the limit",
    "simulation/architectures/wide_lstm": "LSTM of 256 units",
    "simulation/architectures/wide_lstm/limit": "LSTM of 256 units, against the limit",
    "simulation/architectures/lstm/adam": "LSTM with Adam",
    "simulation/architectures/transformer/adam": "Transformer with Adam",
    "simulation/architectures/sequential": "LSTM in the sequential engine",
    "simulation/architectures/gru": "GRU",
    "simulation/architectures/gru/limit": "GRU, against the limit",
    "simulation/architectures/transformer": "Transformer",
    "simulation/architectures/transformer/limit": "Transformer, against the limit",
    "simulation/architectures/group_norm": "Residual CNN with GroupNorm",
    "simulation/architectures/group_norm/limit": "Residual CNN with GroupNorm, against the limit",
    "simulation/architectures/batch_norm": "Residual CNN with BatchNorm",
    "simulation/architectures/batch_norm/limit": "Residual CNN with BatchNorm, against the limit",
    "simulation/scheduler": "Scheduler overhead",
    "simulation/scheduler/coroutines": "Scheduler overhead, one coroutine per client",
    "simulation/scheduler/dropouts": "Scheduler overhead with dropouts",
    "simulation/scheduler/faults": "Scheduler overhead with message delays",
    "simulation/scheduler/top_k": "Scheduler overhead with top-k compression",
    "simulation/scheduler/top_k/compressing": "Top-k, against the same compression",
    "simulation/scheduler/quantize": "Scheduler overhead with quantization",
    "simulation/scheduler/quantize/compressing": "Quantization, against the same compression",
    "simulation/scheduler/top_k/faults": "Top-k with dropouts and delays",
    "simulation/scheduler/faults/logistic": "Logistic regression with message delays",
    "simulation/scheduler/held": "Live Python objects at the end",
    "simulation/secure_sum": "Emulated SecAgg, NumPy MLP",
    "simulation/secure_sum/parties": "Emulated SecAgg, ten times the parties",
    "simulation/secure_sum/faults": "Emulated SecAgg with message delays",
    "simulation/secure_sum/cohort": "Emulated SecAgg, cohort of 5,000",
    "simulation/secure_sum/cohort/faults": "Emulated SecAgg with delays, cohort of 2,000",
    "simulation/secure_sum/logistic": "Emulated SecAgg, logistic regression",
    "simulation/secure_sum/cnn": "Emulated SecAgg, CNN",
    "simulation/secure_sum/mlp": "Emulated SecAgg, MLP",
    "simulation/cores": "Two workers, CNN",
    "simulation/cores/logistic": "Two workers, logistic regression",
    "simulation/cores/mlp": "Two workers, MLP",
    "simulation/ray": "Ray, CNN",
    "simulation/ray/logistic": "Ray, logistic regression",
    "simulation/ray/mlp": "Ray, MLP",
    "simulation/ray/idle": "Ray overhead",
    "simulation/population": "Round with 1,000,000 clients",
    "simulation/population/memory": "Peak memory with 1,000,000 clients",
    "simulation/personal": "Ditto, CNN",
    "simulation/personal/apfl-cnn": "APFL, CNN",
    "simulation/personal/pfedme-cnn": "pFedMe, CNN",
    "simulation/personal/ditto-mlp": "Ditto, MLP",
    "simulation/personal/apfl-mlp": "APFL, MLP",
    "simulation/personal/pfedme-mlp": "pFedMe, MLP",
    "data/embedding": "Embedding images with DINOv2",
    "data/embedding/memory": "Peak memory to embed 200 images",
    "simulation/image_folder": "Peak memory with 4,000 images",
    "learners/convolutions": "CNN with BatchNorm, five clients",
    "learners/convolutions/contiguous": "CNN with BatchNorm, without channels_last",
    "learners/epochs": "Peak memory of 20 local epochs, CNN",
    "learners/epochs/linear": "Peak memory of 20 local epochs, linear model",
    "learners/decoding": "Decoding an image folder on two threads",
    "learners/decoding/caller": "Decoding, CPU time of the training thread",
    "learners/jax": "JAX, logistic regression",
    "learners/jax/mlp": "JAX, MLP",
    "learners/jax/mlp/long": "JAX, MLP, 20 steps per client",
    "learners/jax/cnn": "JAX, CNN",
    "learners/jax/unequal": "JAX, small MLP, unequal clients",
    "learners/jax/single": "JAX, small MLP, one client",
    "learners/jax/single/gru": "JAX, GRU, one client",
    "learners/hugging_face": "SmolLM2-135M with LoRA, round",
    "learners/hugging_face/memory": "SmolLM2-135M with LoRA, peak memory",
    "learners/chats/private": "SmolLM2-135M on chats, step of DP-SGD",
    "learners/chats/private/memory": "SmolLM2-135M on chats with DP-SGD, peak memory",
    "learners/chats/open": "SmolLM2-135M on chats, round without DP",
    "learners/chats/open/memory": "SmolLM2-135M on chats without DP, peak memory",
    "learners/private": "DP-SGD, norms by layer rules",
    "learners/private/built": "DP-SGD, per-sample gradients",
    "learners/secure_noise/script": "Secure noise, script",
    "learners/secure_noise/shake": "Secure noise, SHAKE-256",
    "learners/secure_noise/managed": "Secure noise, Torch",
    "learners/single_row/trees/10": "One row, 100 trees, 10 columns",
    "learners/single_row/trees/60": "One row, 1,000 trees, 60 columns",
    "learners/single_row/linear/60": "One row, linear model, 60 columns",
    "learners/single_row/mlp/60": "One row, MLP, 60 columns",
    "learners/own_loop": "Own loop, round of ResNet-18 on a node",
    "learners/own_loop/memory": "Own loop, peak memory",
    "learners/boosting": "Gradient boosting",
    "horizontal/boosting": "Horizontal GBDT with SecAgg, one tree",
    "horizontal/boosting/bins": "Horizontal GBDT with SecAgg, bin edges",
    "horizontal/pooled_boosting": "Horizontal GBDT with SecAgg, 20 trees",
    "horizontal/proposed_trees": "Default job, 200,000 rows",
    "horizontal/proposed_trees/auc": "Default job, AUC on new rows",
    "horizontal/proposed_trees/rows": "Default job, ten times the rows",
    "quality/proposal_attacks/outcomes": "Outcomes that the hub guesses",
    "quality/proposal_attacks/isolated": "Patients in whom two totals differ",
    "quality/proposal_attacks/small": "Outcomes solved, 300 rows",
    "quality/proposal_attacks/small/exact": "The same from exact histograms, 300 rows",
    "quality/proposal_attacks/small/solved": "Studies solved completely, 300 rows",
    "quality/proposal_attacks/large": "Outcomes solved, 3,000 rows",
    "quality/proposal_attacks/large/exact": "The same from exact histograms, 3,000 rows",
    "quality/proposal_attacks/large/solved": "Studies solved completely, 3,000 rows",
    "horizontal/pooled_boosting/loading": "Horizontal GBDT, loading the kernels",
    "aggregation/mean": "Mean, equal weights",
    "aggregation/mean/weighted": "Mean, unequal weights",
    "aggregation/mean/rows": "Mean of one batch",
    "aggregation/mean/limit": "Single read of the updates",
    "aggregation/mean/100": "Mean of 100 x 1,000,000",
    "aggregation/mean/20": "Mean of 20 x 1,000,000",
    "aggregation/noise": "Gaussian mechanism",
    "aggregation/noise/distributed": "Skellam mechanism, one client",
    "aggregation/noise/correlated": "DP-FTRL noise",
    "aggregation/robust": "NNM + trimmed mean",
    "aggregation/robust/nnm": "NNM + geometric median",
    "aggregation/robust/krum": "Krum",
    "aggregation/robust/multi_krum": "Multi-Krum",
    "aggregation/robust/geometric_median": "Geometric median",
    "aggregation/robust/trimmed_mean": "Trimmed mean",
    "aggregation/robust/median": "Median",
    "aggregation/robust/meamed": "MeaMed",
    "aggregation/robust/bulyan": "Bulyan",
    "aggregation/robust/dnc": "DnC",
    "aggregation/robust/caf": "CAF",
    "aggregation/robust/centered_clip": "Centered clipping",
    "aggregation/robust/norm_bound": "Norm bounding",
    "aggregation/robust/flame": "FLAME",
    "aggregation/robust/foolsgold": "FoolsGold",
    "aggregation/robust/fltrust": "FLTrust",
    "aggregation/robust/20/krum": "Krum, 20 updates",
    "aggregation/robust/20/nnm": "NNM + geometric median, 20 updates",
    "aggregation/robust/20/trimmed_mean": "Trimmed mean, 20 updates",
    "aggregation/robust/20/median": "Median, 20 updates",
    "aggregation/robust/20/geometric_median": "Geometric median, 20 updates",
    "aggregation/robust/memory": "NNM + trimmed mean, memory for 100 updates",
    "aggregation/secure_sum": "SecAgg, client",
    "aggregation/secure_sum/collector": "SecAgg, aggregator",
    "aggregation/encrypted_sum": "RLWE sum, client",
    "aggregation/encrypted_sum/collector": "RLWE sum, aggregator",
    "aggregation/encrypted_sum/bytes": "RLWE sum, upload",
    "aggregation/paillier_sum": "Paillier sum of 4 clients, per value",
    "aggregation/paillier_sum/encryption": "Its four encryptions",
    "aggregation/paillier_sum/decryption": "Its addition and decryption",
    "aggregation/paillier_sum/ten": "Paillier sum of 10 clients, per value",
    "crypto/log": "Merkle tree, bulk append",
    "crypto/log/append": "Merkle tree, single appends",
    "crypto/log/small": "Merkle tree, 64-byte entries",
    "crypto/log/prove": "Inclusion proof",
    "crypto/log/check": "Inclusion proof verification",
    "crypto/committed_sum": "Commitment, d = 10,000",
    "crypto/committed_sum/check": "Sum verification, d = 10,000",
    "crypto/committed_sum/1000": "Commitment, d = 1,000",
    "crypto/committed_sum/1000/check": "Sum verification, d = 1,000",
    "crypto/committed_sum/100000": "Commitment, d = 100,000",
    "crypto/committed_sum/100000/check": "Sum verification, d = 100,000",
    "crypto/committed_sum/1000000": "Commitment, d = 1,000,000",
    "crypto/committed_sum/1000000/check": "Sum verification, d = 1,000,000",
    "crypto/norm_proof": "L2 proof, d = 10,000",
    "crypto/norm_proof/check": "L2 verification, d = 10,000",
    "crypto/norm_proof/1000": "L2 proof, d = 1,000",
    "crypto/norm_proof/1000/check": "L2 verification, d = 1,000",
    "crypto/norm_proof/100000": "L2 proof, d = 100,000",
    "crypto/norm_proof/100000/check": "L2 verification, d = 100,000",
    "crypto/norm_proof/ten": "Batch verification of 10 L2 proofs, d = 10,000",
    "crypto/norm_proof/each": "L2 and L∞ proof, d = 10,000",
    "crypto/norm_proof/each/check": "L2 and L∞ verification, d = 10,000",
    "crypto/norm_proof/each/1000": "L2 and L∞ proof, d = 1,000",
    "crypto/norm_proof/each/1000/check": "L2 and L∞ verification, d = 1,000",
    "data/tables": "CSV of 100,000 x 30",
    "data/tables/numbers": "CSV of 100,000 x 30 numbers",
    "data/tables/wide": "CSV of 100,000 x 117",
    "data/tables/signed": "CSV with signed numbers of varied width",
    "data/tables/missing": "CSV with a fifth of its numbers NA",
    "data/tables/text": "CSV with ten text columns",
    "data/tables/ids": "CSV with a column of ids",
    "data/tables/dates": "CSV with ISO dates and timestamps",
    "data/tables/dates/local": "CSV with dates such as 31.12.2024",
    "data/tables/commas": "CSV with semicolons, decimal commas and CRLF",
    "data/tables/digits": "CSV with 17 digits",
    "data/tables/exponents": "CSV with 19 digits and exponents",
    "data/tables/columns/short": "CSV of 4 rows, ten times the columns",
    "data/tables/columns": "CSV of 2,000 rows, ten times the columns",
    "data/tables/thousands": "CSV of 2,000 x 3,000",
    "data/tables/million": "CSV of 1,000,000 x 30, CPU time",
    "data/tables/memory": "CSV of 1,000,000 x 30, peak memory",
    "data/tables/frame": "Data frame of 1,000,000 x 30",
    "data/tables/rows": "CSV, ten times the rows",
    "cli/first_run/simulate/first": "hansa simulate on 569 rows, the first time",
    "cli/first_run/simulate/later": "hansa simulate on 569 rows, later",
    "cli/first_run/demo/first": "hansa demo, the first time",
    "cli/first_run/demo/later": "hansa demo, later",
    "cli/starter": "hansa simulate on the starter plan",
    "cli/starter/rounds": "hansa simulate without baselines",
    "cli/starter/explain": "hansa explain on the starter plan",
    "data/expressions": "Five filters and ten variables, 1,000,000 rows",
    "data/expressions/rows": "Filters and variables, ten times the rows",
    "data/starter/wide": "Starter plan, 300 rows of 20,000 columns",
    "data/starter/identifiers": "Starter plan, 1,000,000 rows with an identifier",
    "data/linked/narrow/parquet": "Linked Parquet file of 10,000,000 x 4, CPU time",
    "data/linked/narrow/parquet/memory": "Linked Parquet file of 10,000,000 x 4, peak memory",
    "data/linked/narrow/csv": "Linked CSV file of 10,000,000 x 4, CPU time",
    "data/linked/narrow/csv/memory": "Linked CSV file of 10,000,000 x 4, peak memory",
    "data/linked/wide/parquet": "Linked Parquet file of 10,000,000 x 20, CPU time",
    "data/linked/wide/parquet/memory": "Linked Parquet file of 10,000,000 x 20, peak memory",
    "data/linked/wide/csv": "Linked CSV file of 10,000,000 x 20, CPU time",
    "data/linked/wide/csv/memory": "Linked CSV file of 10,000,000 x 20, peak memory",
    "analytics/statistics": "Summary statistics",
    "analytics/stroke": "The stroke study, rehearsed",
    "analytics/stroke_nodes": "The stroke study on nodes",
    "analytics/study": "A study of 14 analyses on a hub and four nodes",
    "analytics/regression": "Logistic regression with SecAgg, 1,000,000 rows",
    "analytics/regression/plain": "Logistic regression without SecAgg, 1,000,000 rows",
    "incentives/gtg_shapley": "GTG-Shapley, evaluations per round",
    "incentives/gtg_shapley/run": "GTG-Shapley, rank correlation per run",
    "incentives/gtg_shapley/round": "GTG-Shapley, rank correlation per round",
    "incentives/linear_shapley": "Exact Shapley values, linear utility",
    "vertical/psi": "ECDH-PSI",
    "vertical/psi/transfer": "KKRT-PSI",
    "vertical/regression": "Paillier linear regression",
    "vertical/mpc_regression": "MPC linear regression",
    "vertical/mpc_regression/l1": "MPC linear regression, L1 penalty",
    "vertical/mpc_regression/counts": "MPC Poisson regression",
    "vertical/mpc_regression/numbers": "Beaver triples for one epoch, no dealer",
    "vertical/schemes": "SecureBoost with Okamoto-Uchiyama",
    "vertical/schemes/estimate": "A rehearsal's estimate of that time",
    "vertical/schemes/paillier": "Looser policy: Paillier with short exponents",
    "vertical/schemes/textbook-paillier": "A new node's policy: textbook Paillier",
    "vertical/schemes/oblivious_transfer": "Looser policy: oblivious transfer",
    "vertical/secureboost": "Encrypted histograms",
    "vertical/secureboost/root/okamoto-uchiyama": "Root node, Okamoto-Uchiyama",
    "vertical/secureboost/root/okamoto-uchiyama/ahead": "Root node, Okamoto-Uchiyama, precomputed",
    "vertical/secureboost/root/paillier": "Root node, Paillier",
    "vertical/secureboost/root/paillier/ahead": "Root node, Paillier, precomputed",
    "vertical/secureboost/tree": "SecureBoost tree of depth 5",
    "vertical/split_learning": "Split learning, pipeline depth 1",
    "vertical/split_learning/three": "Split learning, pipeline depth 3",
    "vertical/split_learning/model": "AUC at pipeline depth 1",
    "vertical/split_learning/three/model": "AUC at pipeline depth 3",
    "deployment/query": "Query over four nodes",
    "deployment/query/command": "Query over four nodes, as a command",
    "deployment/query/million": "Query, 1,000,000 rows a site",
    "deployment/small_round": "Round, 1 kB model",
    "deployment/large_round": "Round, 100 MB model",
    "deployment/large_round/synced": "Round, 100 MB model, against synced bytes",
    **{
        f"deployment/profile/{case}/{part.lower()}": f"CPU time of a round of {size}, {part}"
        for case, size in (("small", "1 kB"), ("medium", "200 kB"), ("large", "100 MB"))
        for part in ("disk", "cryptography", "copies", "network", "Python", "other")
    },
    "deployment/postgresql": "Round with PostgreSQL, 1 kB model",
    "deployment/shared_noise": "DP-SGD step with shared noise",
    "deployment/hub_memory": "Hub resident memory",
    "deployment/hub_memory/anonymous": "Hub anonymous memory",
    "deployment/hub_memory/nodes": "Hub resident memory, ten nodes against two",
    "deployment/secure_memory": "Secure sum of 400 MB, hub memory",
    "deployment/secure_memory/node": "Secure sum of 400 MB, node memory",
    "deployment/secure_disk": "Secure sum, hub disk for each of ten sites",
    "deployment/secure_disk/further": "Secure sum, hub disk for each further site",
    "deployment/idle_nodes": "Round of 1,000 nodes",
    "deployment/idle_nodes/growth": "Scaling from 250 to 1,000 nodes",
    "deployment/idle_nodes/round_memory": "Hub memory in a round of 1,000 nodes",
    "deployment/idle_nodes/memory": "Hub memory, 1,000 idle nodes",
    "deployment/idle_nodes/processor": "Hub CPU, 1,000 idle nodes",
    "deployment/psi": "KKRT-PSI, 100,000 IDs",
    "deployment/psi/memory": "KKRT-PSI memory, 100,000 IDs",
    "deployment/psi/million": "KKRT-PSI, 1,000,000 IDs",
    "deployment/psi/million/memory": "KKRT-PSI memory, 1,000,000 IDs",
    "deployment/prediction": "Prediction latency, 1 row",
    "deployment/prediction/hundred": "Prediction latency, 100 rows",
    "deployment/prediction/applicant": "Prediction latency, a new applicant",
    "deployment/prediction/applicant_open": "Prediction latency, a new applicant, against an open connection",
    "deployment/recovery": "Hub restart",
    "deployment/soak": "Soak, completed runs",
    "deployment/soak/cpu": "CPU time of the last 100 runs",
    "deployment/soak/cpu/worst": "CPU time of the last 100 runs, worst machine",
    "deployment/soak/memory": "Memory in the last 100 runs",
    "deployment/soak/memory/worst": "Memory in the last 100 runs, worst machine",
    "deployment/soak/disk": "All homes after the retention period",
    "deployment/tunnel": "Round with a 1 kB model, through nginx",
    "deployment/tunnel/large": "Round with a 100 MB model, through nginx",
    "deployment/failover": "Failover, median",
    "deployment/failover/worst": "Failover, worst",
    "deployment/failover/paused": "Failover after a pause, worst",
    "deployment/failover/kills": "Kills with an identical final model",
    "fleet/rounds": "Gateway and helper, CPU time per report",
    "fleet/rounds/gateway": "Gateway, CPU time per report",
    "fleet/rounds/helper": "Helper, CPU time per report",
    "fleet/rounds/memory": "Gateway and helper, memory with 100,000 devices",
    "fleet/rounds/upload": "Upload for 100,000 parameters",
    "fleet/proofs": "Gateway and helper, CPU time per verified report",
    "fleet/proofs/gateway": "Gateway, CPU time per verified report",
    "fleet/proofs/helper": "Helper, CPU time per verified report",
    "fleet/proofs/upload": "Upload with a proof for 100,000 parameters",
    "fleet/python": "Local training with the Python SDK, MLP",
    "fleet/python/cnn": "Local training with the Python SDK, CNN",
    "fleet/python/gru": "Local training with the Python SDK, GRU",
    "fleet/browser": "Local training in Chromium, MLP",
    "fleet/browser/cnn": "Local training in Chromium, CNN",
    "fleet/browser/gru": "Local training in Chromium, GRU",
    "fleet/check_ins/hs256/task": "Check-ins with HS256 tokens that get a task",
    "fleet/check_ins/hs256/full": "Check-ins with HS256 tokens that wait",
    "fleet/check_ins/ed25519/task": "Check-ins with EdDSA tokens that get a task",
    "fleet/check_ins/ed25519/full": "Check-ins with EdDSA tokens that wait",
    "fleet/check_ins/es256/task": "Check-ins with ES256 tokens that get a task",
    "fleet/check_ins/es256/full": "Check-ins with ES256 tokens that wait",
    "console/page": "Run page, CPU time",
    "console/page/size": "Run page, size",
    "console/round": "Round with 100 viewers",
    "console/round/viewers": "Console CPU with 100 viewers",
    "jobs/trees": "100 secure trees on three nodes",
    "jobs/rows/100000/memory": "Node memory, 100,000 rows",
    "jobs/rows/1000000": "Three trees, 1,000,000 rows a site",
    "jobs/rows/1000000/memory": "Node memory, 1,000,000 rows",
    "jobs/rows/10000000": "Three trees, 10,000,000 rows a site",
    "jobs/rows/10000000/memory": "Node memory, 10,000,000 rows",
    "jobs/sites": "Three trees, 30 sites",
    "jobs/sites/memory": "Node memory, 30 sites",
    "jobs/hub": "Hub CPU time, default job at 60 sites",
    "jobs/hub/round": "Hub CPU time for each of its rounds",
    "jobs/scorecard": "PSI and the whole training, 100,000 rows",
    "jobs/scorecard/psi": "PSI alone",
    "jobs/scorecard/traffic": "Traffic of the job",
    "jobs/scorecard/memory": "Memory of the larger node",
    "jobs/secureboost/release/2000": "Default SecureBoost, 2,000 rows",
    "jobs/secureboost/release/2000/same_trees": "The trees of 0.5.0, 2,000 rows",
    "jobs/secureboost/release/4000": "Default SecureBoost, 4,000 rows",
    "jobs/secureboost/release/4000/same_trees": "The trees of 0.5.0, 4,000 rows",
    "jobs/secureboost/rows": "PSI and ten trees, 100,000 rows",
    "jobs/secureboost/rows/psi": "PSI alone",
    "jobs/secureboost/rows/tree": "One more tree",
    "jobs/secureboost/rows/traffic": "Traffic of the job",
    "jobs/secureboost/rows/memory": "Memory of the larger node",
    **{f"scaling/{kind}/{name}": label for kind in ("time", "memory") for name, label in _SCALING.items()},
    **{
        f"gpu/rounds/{name}{variant}": label + detail
        for name, label in _GPU_WORKLOADS.items()
        for variant, detail in _GPU_VARIANTS.items()
    },
    "gpu/dp_sgd/cifar-cnn": "DP-SGD, CIFAR-10 CNN",
    "gpu/dp_sgd/resnet-gn": "DP-SGD, ResNet-18 with GroupNorm",
    "gpu/lora/1b": "LoRA with emulated SecAgg, Llama 1B",
    "gpu/lora/1b/memory": "LoRA, Llama 1B, GPU memory",
    "gpu/lora/1b/secure": "LoRA with full SecAgg, Llama 1B",
    "gpu/lora/8b": "LoRA with emulated SecAgg, Llama 8B",
    "gpu/lora/8b/memory": "LoRA, Llama 8B, GPU memory",
    "gpu/lora/8b/secure": "LoRA with full SecAgg, Llama 8B",
    "gpu/nodes": "ResNet-50 on three nodes, beyond training",
    "peers/pfl": "FedAvg, logistic regression",
    "peers/pfl/cnn": "FedAvg, CNN",
    "peers/pfl/mlp": "FedAvg, MLP",
    "peers/flower": "FedAvg, logistic regression",
    "peers/cifar10/pfl": "CIFAR-10, one core",
    "peers/cifar10/flower": "CIFAR-10, all cores",
    "peers/cifar10/accuracy": "CIFAR-10, test accuracy after 30 rounds",
    "peers/flower_app": "Unchanged Flower app, 100 clients",
    "peers/deployed/small/flower": "Deployed job, small model, submission to model",
    "peers/deployed/small/flower/round": "Deployed job, small model, one round",
    "peers/deployed/small/nvflare": "Deployed job, small model, submission to model",
    "peers/deployed/small/nvflare/round": "Deployed job, small model, one round",
    "peers/deployed/large/flower": "Deployed job, 100 MB model, submission to model",
    "peers/deployed/large/flower/round": "Deployed job, 100 MB model, one round",
    "peers/deployed/large/nvflare": "Deployed job, 100 MB model, submission to model",
    "peers/deployed/large/nvflare/round": "Deployed job, 100 MB model, one round",
    "peers/deployed/large/nvflare/secure_round": "Deployed job, 100 MB model, one round with a secure sum",
    "peers/flower_sum": "SecAgg, client",
    "peers/flower_sum/collector": "SecAgg, aggregator",
    "peers/xgboost": "SecureBoost, encrypted",
    "peers/xgboost/cpu": "SecureBoost, encrypted, CPU time",
    "peers/xgboost/setup": "SecureBoost, encrypted, setup",
    "peers/xgboost/wide": "SecureBoost, encrypted, 64 host features",
    "peers/xgboost/sampled": "SecureBoost, encrypted, GOSS",
    "peers/xgboost/transfer": "SecureBoost, OT",
    "peers/xgboost/transfer/sampled": "SecureBoost, OT, GOSS",
    "peers/xgboost_federated": "Default job, round trip of 50 ms",
    "peers/xgboost_federated/loss": "Default job, test loss",
    "peers/heu/okamoto-uchiyama": "Root node, Okamoto-Uchiyama",
    "peers/heu/paillier": "Root node, Paillier",
    "peers/tenseal": "RLWE sum, client",
    "peers/tenseal/collector": "RLWE sum, aggregator",
    "peers/tenseal/bytes": "RLWE sum, upload",
    "peers/byzfl/krum": "Krum",
    "peers/byzfl/median": "Median",
    "peers/byzfl/trimmed_mean": "Trimmed mean",
    "peers/byzfl/meamed": "MeaMed",
    "peers/byzfl/nnm": "NNM + trimmed mean",
    "peers/flower_rules/krum": "Krum",
    "peers/flower_rules/median": "Median",
    "peers/flower_rules/trimmed_mean": "Trimmed mean",
    "peers/openmined": "ECDH-PSI",
    "peers/openmined/transfer": "KKRT-PSI",
}
"""The readable name of each performance figure, as in ``bench/performance.md``."""


class Unavailable(Exception):
    """A suite cannot run here; the one-line message gives the reason."""


class Disagreement(Exception):
    """The timed computation and its baseline gave different results, so a ratio would be meaningless."""


@dataclass(frozen=True)
class Figure:
    """A measurement and its baseline.

    Args:
        name: the stable ID, ``suite`` or ``suite/detail``.
        value: Hansa's value.
        unit: the unit of both values.
        reference: the baseline's name.
        reference_value: the baseline's value.
    """

    name: str
    value: float
    unit: str
    reference: str
    reference_value: float
    ratio: float = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "ratio", self.value / self.reference_value if self.reference_value else float("nan"))

    @property
    def label(self) -> str:
        """The readable name, or ``name`` if there is none."""
        return LABELS.get(self.name, self.name)


@dataclass(frozen=True)
class Size:
    """The problem size of a measurement.

    Args:
        quick: use tiny sizes as a smoke test; the figures are then meaningless.
    """

    quick: bool = False

    def of(self, full: int, quick: int) -> int:
        """Return ``full``, or ``quick`` in a smoke test."""
        return quick if self.quick else full


Figures: TypeAlias = list[Figure]


def as_json(figure: Figure) -> str:
    """Format a figure as one line of JSON.

    >>> as_json(Figure("a/b", 30.0, "s", "a loop", 10.0))
    '{"name": "a/b", "value": 30.0, "unit": "s", "reference": "a loop", "reference_value": 10.0, "ratio": 3.0}'
    """
    return json.dumps(asdict(figure))


def as_text(figure: Figure) -> str:
    """Format a figure as one readable line.

    >>> as_text(Figure("vertical/psi", 30.0, "s", "a loop", 10.0)).split()
    ['ECDH-PSI', '30.0', 's', '3.00x', 'of', 'a', 'loop:', '10.0']
    """
    value = _format_number(figure.value)
    reference = _format_number(figure.reference_value)
    return f"{figure.label:<46} {value:>13} {figure.unit:<11} {figure.ratio:>6.2f}x of {figure.reference}: {reference}"


def as_row(figure: Figure, suite: str) -> str:
    """Format a figure as a Markdown row for ``bench/performance.md``.

    >>> as_row(Figure("vertical/psi/transfer", 30.0, "s", "a loop", 10.0), "vertical/psi").replace(__version__, "1.2.3")
    '| `vertical/psi` | KKRT-PSI | 30.0 s | a loop: 10.0 | 3.00 | 1.2.3 |'
    """
    value = _format_number(figure.value)
    reference = _format_number(figure.reference_value)
    baseline = f"{figure.reference}: {reference}"
    # The summary inverts ratios below 1, so they need a digit more than it shows.
    ratio = format(figure.ratio, ".3g" if figure.ratio < 1 else ".2f" if figure.ratio < 100 else ",.0f")
    return f"| `{suite}` | {figure.label} | {value} {figure.unit} | {baseline} | {ratio} | {__version__} |"


def _format_number(value: float) -> str:
    if abs(value) >= 1000:
        return f"{value:,.0f}"
    return f"{value:.3g}" if abs(value) < 1 else f"{value:.1f}"
