"""Families of costly tests, of which each CI run takes one member.

The members of a family check the same kind of thing on different subjects, so that kind is checked in every run. They are
listed here instead of being marked, because a family may span files, and a run of one file must make the same choice as
a run of all files.
"""

FAMILIES = {
    "hubs, nodes and commands of 0.1.0": [
        "tests/releases/test_live.py::test_current_hub_names_versions_to_0_1",
        "tests/releases/test_live.py::test_hub_of_0_1_is_named_by_current_node_and_commands",
    ],
    # Each of these also checks that secure aggregation never mixes the rules of two releases.
    "hubs, nodes and commands of 0.2.0": [
        "tests/releases/test_live.py::test_current_hub_with_node_and_commands_of_0_2",
        "tests/releases/test_live.py::test_hub_of_0_2_with_current_nodes_and_commands",
        "tests/releases/test_live.py::test_secure_run_never_mixes_rules_while_machines_are_upgraded",
    ],
    "hubs, nodes and commands of 0.3.0": [
        "tests/releases/test_live_0_3.py::test_current_hub_with_nodes_and_commands_of_0_3",
        "tests/releases/test_live_0_3.py::test_hub_of_0_3_with_current_nodes_and_commands",
    ],
    # Each has a case for every such release, of which a run takes one.
    "hubs, nodes and commands of 0.4.0 and later": [
        "tests/releases/test_live_since_0_4.py::test_current_hub_with_former_nodes_and_commands",
        "tests/releases/test_live_since_0_4.py::test_former_hub_with_current_nodes_and_commands",
    ],
    "a long guide runs as written": [
        "tests/docs/test_operate.py::test_tutorial_runs_as_written",
        "tests/docs/test_scorecard.py::test_commands_print_what_the_page_shows",
        "tests/docs/test_vertical.py::test_only_the_guest_gets_useful_risks",
    ],
    "the packaging starts a working federation": [
        "tests/packaging/test_start.py::test_chart_runs_the_plans",
        "tests/packaging/test_start.py::test_compose_runs_the_plans",
    ],
    # The lease and the fencing on which failover rests have tests of their own, which always run.
    "a federation recovers from killed processes": [
        "tests/cli/federation/test_members.py::test_killed_hub_restarts_on_same_address",
        "tests/deployment/faults/test_processes.py::test_decentralized_run_completes_without_lost_peer",
        "tests/deployment/faults/test_processes.py::test_killed_hub_and_node_recover_without_orphans",
        "tests/deployment/faults/test_processes.py::test_sigkill_at_crash_points",
        "tests/deployment/hub/test_failover.py::test_run_survives_leader_kill_leader_pause_and_database_restart",
    ],
    "a run recovers from a killed worker": [
        "tests/deployment/worker/test_process.py::test_external_sigkill_is_detected_and_recovered",
        "tests/deployment/worker/test_process.py::test_killed_process_does_not_change_result",
    ],
    "real processes recover from a loss of storage": [
        "tests/cli/test_backup.py::test_nodes_reconnect_to_restored_hub",
        "tests/deployment/faults/test_full_disk.py::test_full_disk_exits_with_error_and_run_resumes",
    ],
    "a run survives a faulty network": [
        "tests/deployment/faults/test_namespaces.py::test_long_partition_only_excludes_partitioned_node",
        "tests/deployment/faults/test_namespaces.py::test_slow_lossy_link_does_not_change_model",
    ],
    "the TypeScript SDK joins a real fleet": [
        "tests/fleet/test_browsers.py::test_a_private_run_completes_while_tabs_close_and_go_offline",
        "tests/fleet/test_browsers.py::test_node_js_reports_and_gets_the_trained_model",
        "tests/fleet/test_browsers.py::test_without_noise_chromium_python_and_the_simulator_train_the_same_model",
        "tests/fleet/test_demo.py::test_visitor_joins_the_training_without_shakespeare",
    ],
    "a user's own training code survives crashes under secure aggregation": [
        "tests/deployment/test_own_loop.py::test_state_survives_crashes_of_a_worker_and_a_node",
        "tests/learners/flower/test_deployment.py::test_secure_run_equals_flower_after_hub_and_node_are_killed_in_training",
    ],
    "a whole Flower app off its usual path": [
        "tests/driver/flower/test_apps.py::test_app_in_its_own_environment_reports_its_own_metrics",
        "tests/driver/flower/test_apps.py::test_app_that_cannot_finish_fails_with_the_cause",
        "tests/driver/flower/test_apps.py::test_client_that_misses_the_apps_timeout_is_dropped",
        "tests/driver/flower/test_apps.py::test_crashed_app_is_replayed_to_the_same_result",
    ],
    "a Flower script off its usual path": [
        "tests/driver/flower/test_scripts.py::test_clients_see_the_variables_that_the_server_changes",
        "tests/driver/flower/test_scripts.py::test_hydra_module_gets_its_overrides_and_leaves_one_output_folder",
        "tests/driver/flower/test_scripts.py::test_later_simulations_see_earlier_histories_and_keep_the_servers_files",
        "tests/driver/flower/test_scripts.py::test_script_that_cannot_run_fails_with_the_cause",
    ],
    "a script with a patched trainer": [
        "tests/learners/script/test_torch_scripts.py::test_patch_adds_the_proximal_term_once_per_step",
        "tests/learners/script/test_torch_scripts.py::test_patched_hugging_face_trainer_under_torchrun",
        "tests/learners/script/test_torch_scripts.py::test_patched_lightning_trainer",
    ],
    "a first script runs as a new user would run it": [
        "tests/cli/test_templates.py::test_project_runs_as_generated",
        "tests/docs/test_pytorch_script.py::test_tutorial_runs_as_written",
    ],
    "a long example learns": [
        "tests/docs/test_language_model_tutorial.py::test_adapter_changes_the_answers_as_shown",
        "tests/examples/test_handwriting.py::test_personalization_improves_the_global_model",
        "tests/examples/test_keyboards.py::test_phones_gain_under_dp_ftrl",
        "tests/examples/test_recommender.py::test_users_gain_behind_secure_aggregation",
        "tests/examples/test_sensors.py::test_new_stations_gain_from_the_fleet",
        "tests/learners/test_lora_texts.py::test_pretrained_classifier_learns_from_updates_under_one_percent",
    ],
    "an example with its own training loop learns": [
        "tests/examples/test_images.py::test_segmentation_lowers_the_test_loss",
        "tests/examples/test_images.py::test_sites_learn_colours_with_a_tiny_resnet",
        "tests/examples/test_language_model.py::test_archives_tune_a_tiny_model",
    ],
    "a long case study learns": [
        "tests/examples/test_credit.py::test_bank_gains_as_much_as_by_pooling",
        "tests/examples/test_credit.py::test_scorecard_gives_reason_codes",
        "tests/examples/test_flower_app.py::test_app_matches_pooled_training",
        "tests/examples/test_study.py::test_hospitals_gain_precision_but_little_accuracy",
    ],
    "a watermark is as robust as documented": [
        "tests/export/protection/test_watermark.py::test_documented_mnist_results",
        "tests/horizontal/engine/test_waffle.py::test_watermark_robustness_matches_the_guide",
    ],
}
"""The test functions of each family, by what they have in common."""
