"""Warnings are errors, in every test and on every rank, but for the same few; references are shared
by all processes of a run.

Five marks are set here: "pure" for tests that touch neither TensorFlow nor Keras, which run on one
stack only; "quick" for one test of several ranks of each family, which `make test-quick` runs
beside the pure ones; "oldest" for one test of each feature, which is worth running on the oldest
versions allowed; "every_stack" for what `.ci/run` runs there and on Keras 2; and "rest" for what
`.ci/run` leaves out.
"""

import os
import shutil
import signal
import tempfile

from tests.rank import ALLOWED_WARNINGS, collect_seldom
from tests.references import FOLDER

PURE = (
    "cli/member/test_log.py",
    "cli/member/test_roster.py",
    "cli/test_findings.py",
    "cli/test_output.py",
    "cli/test_host_pool.py",
    "cli/test_hosts.py",
    "cli/test_refused_worker.py",
    "cli/test_signals.py",
    "cli/test_run.py",
    "cli/test_start.py",
    "cli/test_workers.py",
    "comm/backends/tcp/",
    "comm/backends/p2p/test_plan_runner.py",
    "elastic/test_retry.py",
    "data/test_diagnosis.py",
    "data/test_sharding_plan.py",
    "optimizers/kfac/test_inverses.py",
    "pipeline/test_layouts.py",
    "pipeline/test_partition.py",
    "pipeline/test_schedule.py",
    "plans/",
    "comm/test_coordinator.py",
    "comm/test_monitor.py",
    "state/test_checkpoint_storage.py",
    "test_distribution.py",
    "test_docker.py",
    "test_harness.py",
    "test_compatibility.py",
    "test_errors.py",
    "test_selections.py",
    "cluster/test_settings.py",
    "cluster/test_slurm.py",
    "cluster/test_topology.py",
    "cluster/test_notice.py",
    "cluster/test_world.py",
)
QUICK = (
    "callbacks/test_rollback_on_divergence.py::test_all_ranks_go_back[mpi-2x1]",
    "comm/reducers/test_reducers.py::test_what_int8_does_not_send_is_sent_later",
    "comm/backends/test_backends.py::test_host_and_tensor_methods[horovod-2x1]",
    "comm/backends/test_backends.py::test_host_and_tensor_methods[mpi-3x1]",
    "optimizers/test_dgc.py::test_files_hold_what_a_rank_keeps",
    "pipeline/test_hybrid.py::test_the_cut_is_that_of_the_first_rank",
    "strategy/test_failures.py::test_settings_that_differ_are_named_on_every_rank[horovod-2x1]",
    "integration/test_order_of_updates.py",
    "strategy/test_strategy.py",
    "step/test_training.py::test_data_that_each_rank_has_for_itself[mpi-2x1]",
    "step/test_training.py::test_ranks_shuffle_alike_without_a_seed_of_the_user[mpi-2x1]",
)
# None uses Horovod, which would have to be compiled for one more TensorFlow.
OLDEST = (
    "callbacks/test_noise_scale_monitor.py::test_the_batch_follows_it[mpi-2x1]",
    "callbacks/test_rollback_on_divergence.py::test_all_ranks_go_back[mpi-2x1]",
    "comm/reducers/test_low_rank.py::test_the_first_steps_are_exact[mpi-2x1]",
    "dataflow/test_losses.py::test_the_number_of_replicas_is_recognized_wherever_it_was_read",
    "elastic/test_files.py::test_the_next_rank_writes_what_the_first_did[tensorflow-3x1]",
    "optimizers/kfac/test_kfac.py::test_layers_are_dealt_out_if_the_optimizer_is_sharded[mpi-2x1]",
    "optimizers/test_dgc.py::test_files_hold_what_a_rank_keeps[mpi-2x1]",
    "optimizers/test_dgc_rules.py::test_equals_its_twin",
    "optimizers/test_gradient_accumulation.py::test_nothing_is_sent_but_in_the_last_batch[mpi-2x1]",
    "pipeline/test_copied_state.py::test_frozen_weights_lora_and_changed_attributes",
    "pipeline/test_hybrid.py::test_a_rank_whose_first_shard_is_empty_updates_statistics_later[mpi-2x1]",
    "pipeline/test_microbatches.py::test_an_empty_microbatch_changes_no_statistics_or_losses[mpi-2x1]",
    "step/test_unknown_length.py::test_the_end_decays_no_weights_on_any_device[none-1x2]",
    "step/test_unknown_length.py::test_the_end_lets_earlier_steps_of_a_function_finish[mpi-2x2]",
    "pipeline/test_masks.py::test_masks_cross_ranks[mpi-2x1]",
    "preemption/test_fit.py::test_a_signal_to_one_rank_loses_no_step[mpi-2x1]",
    "sharding/test_weight_sharding.py::test_mixed_precision_skips_a_step_on_all_ranks[mpi-2x1]",
    "sync/test_bounded_staleness.py::test_without_staleness_it_is_a_step_of_all[mpi-2x1]",
    "sync/test_federated_averaging.py::test_one_batch_each_is_a_step_of_all[mpi-2x1]",
    "sync/test_rounds.py::test_statistics_are_those_of_all_rows[mpi-2x1]",
    "integration/test_batch_shapes.py::test_ragged_and_sparse_predictions[none-1x2]",
    "data/test_input_kinds.py::test_a_generator_is_not_read_ahead[mpi-2x1]",
    "data/test_python_inputs.py::test_a_pydataset_goes_on_where_it_was[mpi-2x1]",
    "integration/test_metrics.py::test_a_metric_that_adds_sums_gathers_nothing",
    "data/test_per_rank.py::test_each_file_is_read_by_one_rank[mpi-2x1]",
    "step/test_custom_train_steps.py::test_means_of_numbers_of_any_kind[mpi-2x1]",
    "compat/test_private_names.py::test_this_version_has_them",
    "sharding/test_optimizer_sharding.py::test_gradients_of_unknown_shape[mpi-2x1]",  # with LARS
    "sharding/test_optimizer_sharding.py::test_half_precision[mpi-2x1]",
    "step/test_training.py::test_ranks_shuffle_alike_without_a_seed_of_the_user[mpi-2x1]",
    "integration/test_written_weights.py::test_a_gradient_step_by_hand_is_that_of_one_process[mpi-2x1]",
    "comm/backends/test_device.py::test_each_collective[mpi-3x1]",
    "xla/test_compiled_steps.py::test_fit_evaluate_and_predict[none-1x2]",
)
# What `.ci/run` runs on each stack. Each stack has its own stored files.
EVERY_STACK = (
    "compat/test_api.py",
    "compat/test_addons.py",
    "compat/test_private_names.py",
    "compat/test_stored.py",
    "step/test_dummy_samples.py::test_fit_evaluate_predict_and_a_custom_step[none-1x2]",
    "step/test_training.py::test_ranks_shuffle_alike_without_a_seed_of_the_user[mpi-2x1]",
    "step/test_unknown_length.py::test_the_end_decays_no_weights_on_any_device[none-1x2]",
)
# What it adds on the newest stack, besides `PURE`, `QUICK` and `OLDEST`.
NEWEST_STACK = (
    "compat/test_tf_keras.py",
    "step/test_shared_lookups.py::test_every_kind_of_lookup[mpi-2x1]",
    "step/test_training.py::test_training[mpi-2x2]",
    "strategy/test_tensorflow_cluster.py::test_a_job_survives_a_pause_and_obeys_sigterm",
)
# And there, the tests of these that start no ranks.
IN_ONE_PROCESS = (
    "compat/test_interface.py",
    "compression/",
    "data/",
    "optimizers/",
    "state/",
    "test_docs.py",
)
SLOW = ("test_docs.py::test_block_runs",)
ON_GPUS = (
    "gpu/test_emulator.py::test_operations_match_the_cpu",
    "gpu/test_failures.py::test_a_timed_out_step_is_neither_applied_nor_saved[tensorflow-2x1-3-xla]",
    "gpu/test_features.py::test_equals_its_cpu_reference[plain-none-1x2-xla]",
    "gpu/test_features.py::test_equals_its_cpu_reference[lstm-none-1x2-graph]",
    "gpu/test_features.py::test_equals_its_cpu_reference[float16-tensorflow-2x1-graph]",
    "gpu/test_features.py::test_equals_its_cpu_reference[hierarchical_lars-tensorflow-2x2-xla]",
    "gpu/test_features.py::test_equals_its_cpu_reference[shard_weights-tensorflow-2x1-graph]",
    "gpu/test_placement.py::test_code_outside_of_replicas_runs_on_the_gpu_of_its_rank",
)
ON_KERAS_HUB = (
    "hub/test_keras_hub.py::test_causal_lm[plain]",
    "hub/test_keras_hub.py::test_classifier[shard_weights]",
)


def is_in_ci(item):
    """Whether `.ci/run` has time for a test."""
    name = item.nodeid.removeprefix("tests/")
    if name.startswith(PURE + QUICK + OLDEST + EVERY_STACK + NEWEST_STACK + ON_GPUS + ON_KERAS_HUB):
        return True
    return (
        name.startswith(IN_ONE_PROCESS)
        and not name.startswith(SLOW)
        and "layout" not in item.fixturenames
    )


def pytest_collection_modifyitems(items):
    for item in items:
        if not is_in_ci(item):
            item.add_marker("rest")
        place = item.nodeid.removeprefix("tests/")
        for name, places in (
            ("pure", PURE),
            ("quick", QUICK),
            ("oldest", OLDEST),
            ("every_stack", EVERY_STACK),
        ):
            if place.startswith(places):
                item.add_marker(name)


def pytest_configure(config):
    collect_seldom()
    # What a script starts with `&` ignores Ctrl-C, and so would the ranks that tests send it to.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    config.addinivalue_line("markers", "pure: touches neither TensorFlow nor Keras")
    config.addinivalue_line("markers", "quick: one test of several ranks of each family")
    config.addinivalue_line(
        "markers", "oldest: one test of each feature, for the oldest versions allowed"
    )
    config.addinivalue_line(
        "markers", "every_stack: what CI runs on Keras 2 and on the oldest versions"
    )
    config.addinivalue_line("markers", "rest: a change need not wait for it")
    config.addinivalue_line("filterwarnings", "error")
    for message, category in ALLOWED_WARNINGS:
        config.addinivalue_line("filterwarnings", f"ignore:{message}:{category.__name__}")
    if not hasattr(config, "workerinput"):  # the process that starts the others
        os.environ[FOLDER] = tempfile.mkdtemp(prefix="tfdist-references-")


def pytest_unconfigure(config):
    if not hasattr(config, "workerinput"):
        shutil.rmtree(os.environ.pop(FOLDER), ignore_errors=True)
