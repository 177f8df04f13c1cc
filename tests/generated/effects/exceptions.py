"""The settings that neither change their scenario's outcome nor cause a message, each with the reason.

A case that matches an entry must have no effect, so an entry cannot outlive its reason.
"""

EXCEPTIONS = {
    "protocols:psi:split_key": "this PSI holds out no rows; tests/vertical/linear/test_bands.py has a split by ID",
    "learners|torch|mlp:*:engine": "the engines compute the same update, and differ only in speed",
    "learners|torch:*:channels_last": "it changes only speed and rounding; tests/learners/test_channels_last.py has its effect",
    "mlp:*:non_negative": "these scenarios predict classes; see tests/starter/test_outputs.py",
    "learners:boosted_trees|mlp:non_negative": "these scenarios predict classes; see tests/starter/test_outputs.py",
    "learners|torch:*:evaluation_batch_size": "it bounds the memory of evaluation, whose result is a mean over all examples",
    "torch:d_psgd|gradient_tracking|exact_diffusion|d2|push_sum|gosgd|choco:drop_last": (
        "their one step per round takes the first batch of an epoch, which is complete"
    ),
    "torch:perfedavg|pfedme:drop_last": "each step samples its own batches, so no epoch has a last one",
    "torch:lg_fedavg:buffers|roles": "LG-FedAvg keeps every layer below the head local either way",
    "torch:fedbn:buffers": "FedBN keeps the whole normalization layers local either way",
    "torch:rolora|fedex_lora|flora|hetlora:buffers": "the adapted model of these scenarios has no running statistics",
    "torch:fedmd|fedgkt:buffers": "they cannot train a model with running statistics",
    "protocols:fleet:release": "a simulation has no apps; tests/fleet/test_model_releases.py has real ones",
    "protocols:fleet:prefix": "it chooses the files that real devices download, and simulated ones call the learner",
    "learners:script:nvflare": "it acts only on a script that imports nvflare",
    "mlp:cross_site:dtype": "its result is a table of metrics, which agree up to rounding",
    "stages:secure_sum:dropout_rate|complete_graph": (
        "they choose the masking graph, which is complete either way for a cohort this small"
    ),
    "protocols:fedper|fedrep|fedbn|lg_fedavg:evaluation.every|evaluation.keep_best": (
        "some layers stay with the clients, so the server has no whole model to test or to keep"
    ),
}
"""By pattern ``group:component:setting``."""
