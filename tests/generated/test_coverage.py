"""Each registered query, learner, protocol and source is a subject, is compared in a named test, or is exempt."""

import re
from pathlib import Path

import pytest

from hansa.config import registry
from tests.generated.file_forms import FORMS
from tests.generated.subjects import SUBJECTS
from tests.generated.vertical import JOINT

TESTS = Path(__file__).parent.parent
COMPARED_ELSEWHERE = {
    "queries:attrition": "analytics/test_accounting.py::test_attrition_equals_pandas",
    "learners:keras": "learners/test_keras_fit.py::test_rounds_of_one_party_equal_fit",
    "learners:lightning": "learners/test_lightning.py::test_one_party_equals_lightning",
    "learners:hugging_face": "learners/test_hugging_face.py::test_one_party_equals_the_trainer",
    "learners:flower": "learners/flower/test_learner.py::test_secure_sum_by_examples_equals_flower",
    "learners:torch_loop": "learners/test_own_loop.py::test_program_equals_plain_training_and_runs_behind_secure_sum",
    "learners:script": "learners/script/test_torch_scripts.py::test_patched_lightning_trainer",
    "learners:pretrained": "learners/test_pretrained.py::test_training_matches_head_on_features",
    "learners:mlp": "learners/test_numpy.py::test_reference_gradient_matches_finite_differences",
    "learners:torch": "learners/test_torch_dp_opacus.py::test_clipped_gradients_match_opacus",
    "stages:krum": "aggregation/robust/test_rules.py::test_rule_matches_byzfl",
    "queries:study": "analytics/studies/test_study.py::test_each_analysis_equals_the_query_alone",
    "queries:per_site": "analytics/compound/test_groups.py::test_per_site_equals_statsmodels_on_each_site",
    "queries:validation": "analytics/studies/test_validation.py::test_folds_equal_scikit_learn",
    "protocols:cross_site": "horizontal/test_cross_site.py::test_table_matches_direct_training_and_evaluation",
    "protocols:evaluate": "cli/test_evaluate.py::test_untidy_file_matches_scikit_learn",
    "protocols:fleet": "fleet/protocols/test_training.py::test_without_noise_it_equals_fedopt_on_the_same_cohorts",
    "protocols:fleet_statistics": "fleet/protocols/test_analytics.py::test_without_noise_it_equals_pandas",
    "protocols:flower": "driver/flower/test_apps.py::test_unchanged_app_equals_flower",
    "protocols:rolora": "horizontal/lora/test_rolora.py::test_aggregation_is_exact_and_both_factors_learn",
    "protocols:fedmd": "distillation/test_distillation.py::test_fedmd_with_one_party_is_local_training",
    "protocols:feddf": "distillation/test_distillation.py::test_feddf_without_distillation_is_fedavg",
    "protocols:one_shot": "distillation/test_distillation.py::test_one_shot_distils_the_mean_logits",
    "protocols:prediction_service": (
        "vertical/inference/test_service.py::test_each_request_matches_batch_inference_in_one_round_trip"
    ),
    "sources:partition": "data/test_memory_mapped.py::test_stored_population_equals_in_memory_one",
    "sources:sklearn": "data/readers/test_sklearn_datasets.py::test_toy_datasets_match_sklearn",
    "sources:hf": "data/test_sources.py::test_hugging_face_folder",
    "sources:folder": "data/lazy/test_folder_source.py::test_pixels_of_every_mode_are_upright_and_scaled",
    "sources:images": "data/test_embedded_columns.py::test_class_folder_equals_table_of_paths",
    "sources:text": "data/lazy/test_text_source.py::test_file_forms_give_the_same_padded_batch",
    "sources:npz": "generated/test_metamorphic.py::test_numeric_formats_equal_csv",
    "sources:libsvm": "generated/test_metamorphic.py::test_numeric_formats_equal_csv",
}
EXEMPT = {
    **dict.fromkeys(
        ("protocols:fedex_lora", "protocols:flora", "protocols:hetlora", "protocols:fedbn", "protocols:fedgkt"),
        "it needs a special architecture, and reads a table as fedavg does",
    ),
    **dict.fromkeys(("sources:python", "sources:loader", "sources:site"), "the user's own code reads the data"),
    "protocols:federaser": "it replays an earlier run",
    "protocols:unbalanced_psi": "it only publishes blinded IDs, which it normalizes as psi does",
}


@pytest.mark.parametrize("group", ["queries", "learners", "protocols", "sources"])
def test_every_component_is_covered(group):
    covered = {entry for subject in SUBJECTS.values() for entry in subject.covers}
    covered |= {f"sources:{form}" for form in FORMS} | {f"protocols:{name}" for name in JOINT}
    assert not covered & EXEMPT.keys()
    built_in = {f"{group}:{name}" for name, path in registry.names(group).items() if path.startswith("hansa.")}
    assert built_in - covered - COMPARED_ELSEWHERE.keys() - EXEMPT.keys() == set()


def test_every_query_has_an_oracle():
    assert all(subject.oracle for subject in SUBJECTS.values() if "protocols:analysis" in subject.covers)


def test_listed_components_and_tests_exist():
    for entry in (*COMPARED_ELSEWHERE, *EXEMPT):
        group, name = entry.split(":")
        assert name in registry.names(group)
    for test in COMPARED_ELSEWHERE.values():
        file, function = test.split("::")
        assert re.search(rf"^def {function}\(", (TESTS / file).read_text(), re.MULTILINE), test
