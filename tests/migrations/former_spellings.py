"""Plans, node.toml and hub.toml with every renamed key, name and value, each written as ``<today's|former>``."""

import re

ALIAS = re.compile(r"<(\w+)\|(\w+)>")
SOFTMAX = '[learner]\nname = "softmax"\n'
FEDAVG = '[protocol]\nname = "fedavg"\nrounds = 2\ncohort = 4\n'
CLIP = 'name = "clip"\n<clip_norm|bound> = 1.0'
RING = 'topology = "ring"'
MEAN = 'name = "mean"'
PSI = 'method = "<ecdh|multiplication>", <min_intersection|least> = 7'
TREES = "<min_samples_leaf|least_rows> = 3, <min_split_gain|least_gain> = 0.5"
WITH_PSI = (
    "<feature_selection|column_selection>",
    "information_value",
    "joint_correlation",
    "joint_prediction",
    "prediction_service",
    "secureboost",
    "<mpc_regression|shared_regression>",
    "<split_learning|split_network>",
    "transfer_learning",
    "vertical_regression",
)


def protocol(name, *settings):
    inputs = 'inputs = { model = "run:first" }\n' if "prediction" in name else ""
    return f'{inputs}[protocol]\nname = "{name}"\n' + "".join(f"{line}\n" for line in settings)


def fedavg(*stages):
    return FEDAVG + SOFTMAX + "".join(f"[[aggregation]]\n{stage}\n" for stage in stages)


def spell_today(template):
    return ALIAS.sub(r"\1", template)


def spell_formerly(template):
    return ALIAS.sub(r"\2", template)


BASIC_PLANS = {
    "psi": protocol("<psi|align>", *PSI.split(", ")),
    "unbalanced_psi": protocol("<unbalanced_psi|publish_ids>"),
    "d_psgd": protocol("<d_psgd|dpsgd>", RING, "rounds = 2") + SOFTMAX,
    **{f"{spell_today(name)}.align": protocol(name, f"align = {{ {PSI} }}") for name in WITH_PSI},
    "pipeline_depth": protocol("<split_learning|split_network>", "<pipeline_depth|ahead> = 2"),
    "max_rows_per_day": protocol("prediction_service", "<max_rows_per_day|rows_a_day> = 9"),
    "min_rows": protocol("analysis", 'query = { name = "statistics", columns = ["x0"] }', "<min_rows|least_rows> = 9"),
    "information_value": protocol("information_value", "<min_bin_share|least_share> = 0.1"),
    "feature_selection": protocol(
        "<feature_selection|column_selection>",
        "<min_information_value|least_value> = 0.1",
        "<max_vif|most_inflation> = 5.0",
        "<min_bin_share|least_share> = 0.1",
    ),
    "trees": protocol("secureboost", f"trees = {{ {TREES}, <top_rate|top> = 0.2, <other_rate|other> = 0.1 }}"),
    "boosted_trees": f'learner = {{ name = "boosted_trees", {TREES} }}\n'
    + protocol("boosting", "rounds = 2", "<reveal_histograms|shown> = true"),
    "verifiable_sum": fedavg(CLIP, 'name = "<verifiable_sum|proven_sum>"'),
    "local_gaussian": fedavg(CLIP, 'name = "<local_gaussian|gaussian_each>"\nnoise_multiplier = 2.0', MEAN),
    "local_laplace": fedavg(CLIP, 'name = "<local_laplace|laplace_each>"\nepsilon = 2.0', MEAN),
    "fltrust": fedavg('name = "<fltrust|fl_trust>"\ntrusted = "client-0"'),
    "powersgd": fedavg('name = "<powersgd|low_rank>"\nrank = 3', MEAN),
    "signsgd": fedavg('name = "<signsgd|one_bit>"', MEAN),
    "broadcast": FEDAVG + 'broadcast = { name = "<powersgd|low_rank>", rank = 3 }\n' + SOFTMAX,
    "codec": protocol("choco", "rounds = 2", "<gamma|pace> = 0.5", 'codec = "<signsgd|one_bit>"') + SOFTMAX,
}

DP_SGD = "<dp_sgd|private> = { noise_multiplier = 1.0, <max_grad_norm|bound> = 2.0 }"
MLP = f'{{ name = "mlp", {DP_SGD} }}'
LEVEL = '<security_level|level> = "128-bit"'
WOE = "<woe_encode|weights> = true"
TREE_SIZES = "<max_depth|depth> = 2, <max_leaves|leaves> = 3, <max_bins|bins> = 9"
ROW_NOISE = "<record_level_dp|row_noise> = { epsilon = 1.0, delta = 1e-6 }"
SECURE = '<max_colluding_fraction|corrupt> = 0.1\nweights = "examples"\n<max_weight|most_examples> = 9.0'
HEAVY_HITTERS = 'column = "x0", <min_count|least> = 7, <max_values|most> = 9'
GENERATED = "<synthetic_examples|generated> = 9"
PLACEMENT = '<placement|places> = "links"'
LORA = (
    'model = { name = "lora", base = "hf:some/model", <target_modules|targets> = ["q"],'
    " <gradient_checkpointing|checkpointing> = true, %s }"
)
CSV = "csv:rows.csv?target=y&missing=<error|refuse>&task=<classification|classes>"


def horizontal(name, *settings):
    return protocol(name, "rounds = 2", "cohort = 4", *settings) + SOFTMAX


def gossip(name, *settings):
    return protocol(name, "rounds = 2", *settings) + SOFTMAX


def query(name, settings, *others):
    aggregation = f'[[aggregation]]\n{CLIP}\n[[aggregation]]\nname = "secure_sum"\n'
    return protocol("analysis", f'query = {{ name = "{name}", {settings} }}', *others) + aggregation


def learner(name, *settings):
    return FEDAVG + f'[learner]\nname = "{name}"\n' + "".join(f"{line}\n" for line in settings)


def stage(name, *settings):
    return "\n".join((f'name = "{name}"', *settings))


def data(*settings):
    return FEDAVG + SOFTMAX + "[data]\n" + "".join(f"{line}\n" for line in settings)


def partition(table):
    return data('source = "sklearn:iris"', "parties = 4", f"partition = {{ {table}, <min_partition_size|least> = 3 }}")


PLANS = {
    **BASIC_PLANS,
    # The top level, and the tables that name no component
    "published": "<published_constructions_only|published_only> = true\n" + FEDAVG + SOFTMAX,
    "codebook": FEDAVG + SOFTMAX + "[codebook]\nage = { mean = 1.0, <std|deviation> = 2.0 }\n",
    "source": data(f'source = "{CSV}"'),
    "source.roles": protocol("<psi|align>") + f'[data]\nroles = {{ guest = "{CSV}", host = {{ shop = "{CSV}" }} }}\n',
    "source.options": data(
        'source = "rows.csv"', 'options = { missing = "<error|refuse>", task = "<regression|real>" }'
    ),
    "source.sites": data('source = "csv:"', 'sites.north = { path = "north.csv", task = "<regression|real>" }'),
    "dirichlet": partition('name = "dirichlet", alpha = 0.3'),
    "quantity_skew": partition('name = "quantity_skew"'),
    # Horizontal protocols
    "afl": horizontal("afl", "<lambda_learning_rate|weight_rate> = 0.25"),
    "apfl": horizontal("apfl", "<alpha|share> = 0.35"),
    "ditto": horizontal("ditto", "<lam|pull> = 0.25"),
    "fedbabu": horizontal("fedbabu", "<finetune_epochs|tuning_epochs> = 7"),
    "fedex": horizontal(
        "fedex",
        "learning_rates = [0.1, 0.2]",
        "<policy_learning_rate|rate> = 0.25",
        "<validation_fraction|held_out> = 0.35",
    ),
    "fedexp": horizontal("fedexp", "<max_server_learning_rate|most> = 7.0"),
    "perfedavg": horizontal("perfedavg", "<inner_learning_rate|inner_rate> = 0.25"),
    "pfedme": horizontal("pfedme", "<lam|pull> = 0.25", "<local_learning_rate|rate> = 0.35"),
    "rolora": horizontal("rolora", '<alternating_tensors|turns> = ["weight", "bias"]'),
    "fedbuff": gossip("fedbuff", "concurrency = 9", "<buffer_size|buffer> = 3"),
    "round_robin": horizontal("fedavg", 'sampling = "<round_robin|turns>"'),
    "evaluation": horizontal(
        "fedavg",
        "evaluation = { parties = 2, <held_out_clients|unseen> = 1, compare = {"
        ' models = ["<global|common>", "<finetuned|tuned>", "<knn_per|neighbours>"],'
        " <finetune_epochs|tuning_epochs> = 3, <finetune_lr_scale|tuning_rate> = 0.5 } }",
    ),
    "attribution": horizontal("fedavg", 'attribution = { method = "<retraining|auto>" }'),
    "boosting": f'learner = {{ name = "boosted_trees", {TREE_SIZES}, <num_parallel_tree|forest> = 2,'
    " <subsample|rows> = 0.5, <colsample_bynode|columns> = 0.5 }\n"
    + protocol("boosting", "rounds = 2", "<reveal_histograms|shown> = true"),
    "boosting.dp": 'learner = "boosted_trees"\n'
    + protocol("boosting", "rounds = 2", ROW_NOISE, "ranges = [[0.0, 1.0]]", "<reveal_histograms|shown> = true"),
    # Distillation
    "fedmd": gossip("fedmd", GENERATED, "<pretrain_epochs|first_epochs> = 7"),
    "fedmd.learners": gossip("fedmd", f"learners = {{ north = {MLP} }}") + DP_SGD,
    "feddf": gossip("feddf", GENERATED),
    "one_shot": protocol("one_shot", GENERATED) + SOFTMAX,
    "fedgkt": gossip("fedgkt", "<distillation|lessons> = { epochs = 7 }"),
    # Decentralized protocols
    **{
        f"{name}.placement": gossip(name, PLACEMENT)
        for name in ("gradient_tracking", "exact_diffusion", "d2", "push_sum")
    },
    "d_psgd.placement": gossip("<d_psgd|dpsgd>", RING, PLACEMENT),
    "d_psgd.radius": gossip("<d_psgd|dpsgd>", RING, "<clip_radius|radius> = 2.0"),
    "choco": gossip("choco", PLACEMENT, "<gamma|pace> = 0.5", 'codec = { name = "top_k", <fraction|share> = 0.5 }'),
    "ring": gossip("d2", 'topology = { name = "ring", <neighbors_per_side|reach> = 3 }'),
    "small_world": gossip("d2", 'topology = { name = "small_world", <neighbors_per_side|reach> = 3 }'),
    "exponential": gossip("push_sum", 'topology = { name = "exponential", <one_peer|one_at_a_time> = true }'),
    # Vertical protocols
    "kkrt": protocol("<psi|align>", 'method = "<kkrt|oblivious_transfer>"'),
    "max_queries": protocol("<unbalanced_psi|publish_ids>", "<max_queries|most> = 7"),
    "information_value.woe": protocol("information_value", WOE, LEVEL, "<min_bin_share|least_share> = 0.1"),
    "feature_selection.woe": protocol("<feature_selection|column_selection>", WOE, LEVEL),
    "joint_correlation": protocol("joint_correlation", LEVEL),
    "vertical_regression": protocol("vertical_regression", LEVEL),
    "secureboost": protocol("secureboost", LEVEL, f"trees = {{ {TREE_SIZES}, <validation_fraction|held_out> = 0.2 }}"),
    "transfer_learning": protocol("transfer_learning", LEVEL, "<alignment_loss_weight|alignment> = 0.25"),
    "split_learning": protocol(
        "<split_learning|split_network>",
        "<embedding_dim|width> = 7",
        "<embedding_clip_norm|bound> = 2.0",
        '<label_defense|hide_labels> = "marvell"',
        "label_auc = 0.7",
        "<label_dcor_weight|label_penalty> = 0.25",
        "<feature_dcor_weight|column_penalty> = 0.35",
    ),
    # Analytics
    "analysis": query("histogram", 'column = "x0", edges = [0.0, 1.0]', ROW_NOISE, "<max_abs_sum|largest> = 1e6"),
    "frequency_sketch": query("frequency_sketch", HEAVY_HITTERS),
    "frequent_values": query("frequent_values", HEAVY_HITTERS),
    "gaussian_mixture": query(
        "gaussian_mixture", 'columns = ["x0"], low = [0.0], high = [1.0], <n_components|groups> = 7, <tol|gain> = 0.25'
    ),
    "principal_components": query("principal_components", 'columns = ["x0", "x1"], <standardize|scaled> = false'),
    "quantiles": query("quantiles", 'columns = ["x0"], <q|shares> = [0.35]'),
    "quantile_sketch": query(
        "quantile_sketch",
        'columns = ["x0"], <q|shares> = [0.35], <relative_accuracy|accuracy> = 0.25,'
        " <min_value|smallest> = 0.5, <max_value|largest> = 7.0",
    ),
    # Learners
    **{f"{name}.dp_sgd": learner(name, DP_SGD) for name in ("linear", "softmax", "mlp")},
    "pretrained": learner("pretrained", 'base = "models:net"', DP_SGD),
    "torch.dp_sgd": learner("torch", 'model = "models:net"', DP_SGD),
    "torch": learner(
        "torch",
        'model = "models:net"',
        "<max_grad_norm|clip_gradient> = 2.0",
        "<layer_lr_scales|rates> = { body = 0.5 }",
        "<unfreeze_at_round|unfreezes> = { body = 2 }",
        "<accumulate_grad_batches|accumulate> = 3",
    ),
    **{
        f"torch.{index}": learner("torch", 'model = "models:net"', f'engine = "{engine}"')
        for index, engine in enumerate(("<layerwise|low_rank>", "<batched|vectorized>", "<batched|compiled>"))
    },
    "lora.freeze_a": learner("torch", LORA % "<freeze_a|fixed_a> = true"),
    "lora.exchange": learner("torch", LORA % "<exchange_base_weights|folds> = true"),
    # Aggregation stages
    "top_k": fedavg(stage("top_k", "<fraction|share> = 0.35"), MEAN),
    "random_k": fedavg(stage("random_k", "<fraction|share> = 0.35", "<error_feedback|feedback> = true"), MEAN),
    "count_sketch": fedavg(stage("count_sketch", "<fraction|share> = 0.35", "keep = 0.1"), MEAN),
    "soteria": fedavg(stage("soteria", "<fraction|share> = 0.35"), MEAN),
    "secure_sum": fedavg(CLIP, stage("secure_sum", SECURE, "<dropout_rate|dropped> = 0.25")),
    "encrypted_sum": fedavg(CLIP, stage("encrypted_sum", SECURE)),
    "two_server_sum": fedavg(CLIP, stage("two_server_sum", SECURE)),
    "linf_bound": fedavg(CLIP, stage("<verifiable_sum|proven_sum>", "<linf_bound|largest> = 0.5")),
    "secure_groups": fedavg(
        CLIP,
        stage(
            "secure_groups",
            'rule = { name = "trimmed_mean", byzantine = 1 }',
            "groups = 3",
            "<min_group_size|least> = 7",
            "<max_colluding_fraction|corrupt> = 0.1",
        ),
    ).replace("cohort = 4", "cohort = 60"),
    "screen": fedavg(
        stage("screen", "<max_norm_ratio|longest> = 7.0", "<max_cosine_z|deviations> = 9.0"), stage("median")
    ),
    "quarantine": fedavg(stage("quarantine", "<outlier_threshold|far> = 7.0"), stage("median")),
    "norm_bound": fedavg(stage("norm_bound", "<median_multiple|times> = 7.0", "<exclude|leave_out> = true")),
    "fed_mgda": fedavg(stage("fed_mgda", "<epsilon|spread> = 0.35")),
    "dp_ftrl": fedavg(
        CLIP,
        stage("mean", 'weights = "uniform"'),
        stage(
            "<dp_ftrl|correlated_gaussian>",
            "noise_multiplier = 2.0",
            'correlation = { name = "<blt|buffered>", <min_separation|reach> = 7 }',
        ),
    ).replace("cohort = 4", 'cohort = 4\nsampling = "<round_robin|turns>"'),
}

BESIDE = {
    "simulation": '[simulation]\n<backend|on> = "ray"\n',
    "deployment": "[deployment]\n<min_parties|least> = 3\n<join_timeout|within> = 7.0\n",
    "attack": '[[attack]]\nname = "alie"\nparties = 1\n<z|deviations> = 0.5\n<knowledge|knows> = "all"\n'
    "<start_round|first> = 2\n<end_round|last> = 3\n",
}
"""The tables beside a plan."""
GRANTS = f"""
<allowed_imports|code> = ["models:net"]
<aggregators|servers> = ["north"]
<require_stages|require> = [{{ stage = "clip", <min|least> = {{ clip_norm = 1.0 }}, <max|most> = {{ clip_norm = 2.0 }} }}]
<forbid_stages|forbid> = ["median"]
<plan_digests|digests> = ["{"0" * 64}"]
<published_constructions_only|published_only> = true
"""
MACHINE = """
<metrics_listen|health> = "127.0.0.1:7401"
<log_format|log> = "json"
<otlp_endpoint|traces> = "http://127.0.0.1:4318"
"""
LIMITS = """
[limits]
<max_run_time|run> = "1h"
<max_cpu_time|cpu> = "2h"
<retention|keep> = "3d"
<max_concurrent_runs|runs_at_once> = 7
<inherit_env|environment> = ["HF_TOKEN"]
"""
NODE = f"""{MACHINE}{LIMITS}<data_load_timeout|reading> = "4h"
[policy]{GRANTS}
<min_parties|least_parties> = 7
<min_intersection|least_common> = 7
<min_rows|least_rows> = 7
<max_rounds|most_rounds> = 7
<max_deadline|most_deadline> = 7.0
<max_delta|largest_delta> = 1e-7
<max_queries|most_queries> = {{ hearts = 7 }}
<max_epsilon|largest_epsilon> = {{ hearts = 7.0 }}
<max_rows_per_day|most_rows_a_day> = {{ hearts = 7 }}
[policy.require_attestation]
platform = "sev-snp"
measurements = ["{"0" * 96}"]
<min_firmware|least_firmware> = {{ bootloader = 1, tee = 0, snp = 1, microcode = 1 }}
[[policy.rules]]
submitters = ["ada"]
data = ["hearts"]{GRANTS}
"""
HUB = f"""{MACHINE}<extra_addresses|others> = ["127.0.0.1:7402"]{LIMITS}
<max_runs_per_submitter|runs_each> = 7
<max_message_size|message> = "1GB"
<join_timeout|join> = 7
<approval_timeout|approval> = 8
<offline_timeout|offline> = 9
[policy]
<allowed_imports|code> = ["models:net"]
[certificates]
<ca_lifetime|authority> = "999d"
<user_lifetime|person> = "9d"
[store]
url = "postgresql://127.0.0.1/hansa"
<object_store_url|objects> = "s3://bucket/folder"
"""
