"""CI runs a test of each promise in the README. Measured speeds are left to the benchmarks."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
LINK = re.compile(r"\[([^]]*)\]\([^)]*\)")

PROMISES = {
    # The first screen
    "any machine can join, sleep or crash": (
        "tests/library/simulation/test_quorum_runs.py"
        "::test_the_promises_of_a_new_run_hold_under_drawn_faults"
    ),
    "each bring data that stays at home": (
        "tests/integration/commands/test_own_data.py"
        "::test_everybody_learns_a_result_and_nothing_else"
    ),
    "both end with the same model in Ollama": (
        "tests/clients/test_train_with_a_friend.py"
        "::test_ollama_gives_the_answers_that_an_owner_and_a_friend_have_trained"
    ),
    "in a size that fits your graphics card": (
        "tests/library/export/test_ollama_fit.py"
        "::test_qwen3_8b_gets_the_best_type_that_fits_the_card"
    ),
    "prompted as it was trained": (
        "tests/integration/export/test_asked_as_trained.py"
        "::test_all_ask_with_the_system_message_and_the_thinking_of_the_data"
    ),
    "the checkpoint is saved in `chats-model/`": (
        "tests/integration/commands/test_train.py"
        "::test_train_and_a_friend_start_together_and_reach_the_export_across_a_kill"
    ),
    "`p2pdiloco sample chats-model` lets you talk to it": (
        "tests/integration/preflight/test_check.py::test_sample_answers_as_the_model_was_taught"
    ),
    "her machine takes each of your later runs that names her": (
        "tests/integration/commands/test_follow.py"
        "::test_a_friend_takes_the_next_run_with_her_limits_and_one_base"
    ),
    # `.ci/example` runs the example itself.
    "let `make` play both people": "tests/test_docs.py::test_the_example_s_commands_are_valid",
    # How it works
    "checks your model and data": (
        "tests/integration/preflight/test_judgement.py"
        "::test_a_loss_of_most_of_the_data_comes_with_its_remedy"
    ),
    "`train` checks your model": (
        "tests/integration/preflight/test_check.py::test_damaged_weights_are_refused_by_name"
    ),
    "prints an invite for each friend": (
        "tests/integration/commands/test_train.py"
        "::test_train_and_a_friend_start_together_and_reach_the_export_across_a_kill"
    ),
    "with no account, data file, VPN or open port": (
        "tests/network/test_train_between_homes.py"
        "::test_friends_fine_tune_together_although_one_stays_relayed"
    ),
    "meet at a public relay and connect directly": (
        "tests/network/test_tunnels.py::test_ordinary_nats_go_direct_and_a_symmetric_one_is_relayed"
    ),
    "Each member trains a LoRA adapter": (
        "tests/integration/swarm/test_invite_alone.py"
        "::test_members_with_the_invite_alone_merge_and_export"
    ),
    "on its share of the data": (
        "tests/daemon/training/shell/test_dealing.py"
        "::test_an_epoch_shows_each_example_once_where_own_orders_miss_a_quarter"
    ),
    "in a precision that fits its memory": (
        "tests/daemon/owner/preflight/test_machines.py"
        "::test_every_machine_takes_the_best_precision_that_fits"
    ),
    "down to 4 bits (QLoRA)": (
        "tests/devices/test_four_bit.py"
        "::test_the_device_holds_what_was_planned_with_its_tables_in_16_bits"
    ),
    "CUDA's host code has run on an imitated card": (
        "tests/cuda/test_train.py::test_two_cards_train_in_4_bits_and_a_third_exports_and_samples"
    ),
    "A model of 8 B then fits an imitated GPU of 8 GB": (
        "tests/daemon/owner/preflight/test_what_fits.py::test_8_b_fits_every_card"
    ),
    "sends only the largest values of its update": (
        "tests/library/compress/test_sparse.py::test_each_chunk_and_the_tail_keep_their_largest"
    ),
    "keeps training meanwhile": (
        "tests/library/simulation/test_quorum_runs.py"
        "::test_the_promises_of_a_new_run_hold_under_drawn_faults"
    ),
    "The members take turns merging the updates": (
        "tests/library/simulation/test_quorum_runs.py"
        "::test_equal_members_take_turns_at_synchronizing"
    ),
    "training goes on when any of them leaves": (
        "tests/integration/swarm/test_swarm.py"
        "::test_a_joiner_ends_at_the_head_and_leaves_without_a_trace"
    ),
    "or crashes": (
        "tests/integration/commands/test_demo_command.py"
        "::test_a_node_is_killed_and_the_others_agree"
    ),
    "even yours": (
        "tests/daemon/training/shell/test_absent_owner.py"
        "::test_the_owner_and_a_friend_end_with_one_model"
    ),
    "Each can pause": (
        "tests/integration/commands/test_pause.py::test_a_node_pauses_takes_a_limit_and_leaves"
    ),
    "cap its bandwidth": (
        "tests/network/test_capped_hosts.py"
        "::test_the_interface_stays_below_the_cap_while_messages_and_bodies_move"
    ),
    "memory and hours": (
        "tests/integration/commands/test_pause.py::test_each_limit_pauses_or_restarts_a_node"
    ),
    "export it for transformers, peft": (
        "tests/integration/preflight/test_check.py"
        "::test_both_exports_of_an_adapter_compute_what_was_trained"
    ),
    "or llama.cpp": (
        "tests/integration/export/test_export_gguf.py"
        "::test_the_file_has_the_model_its_settings_and_its_template"
    ),
    # The other tasks, serving and scripts
    "it can run DPO": (
        "tests/integration/commands/test_train_dpo.py"
        "::test_a_preference_is_learnt_and_reversed_in_a_second_round"
    ),
    "and GRPO": (
        "tests/integration/rl/test_own_task_swarm.py"
        "::test_members_that_agree_learn_and_others_run_nothing"
    ),
    "fine-tune vision-language models": (
        "tests/integration/commands/test_train_pictures.py"
        "::test_a_model_learns_the_colours_of_pictures"
    ),
    "image classifiers": (
        "tests/integration/training/test_vision.py"
        "::test_a_folder_of_images_is_enough_for_a_classifier_that_pipeline_and_sample_load"
    ),
    "or pretrain": (
        "tests/integration/commands/test_demo_command.py"
        "::test_a_node_is_killed_and_the_others_agree"
    ),
    "chat with the model while it learns": (
        "tests/integration/commands/test_train.py"
        "::test_train_and_a_friend_start_together_and_reach_the_export_across_a_kill"
    ),
    "attach your own training loop with one call": (
        "tests/integration/attach/test_attach.py"
        "::test_scripts_join_survive_their_node_and_end_with_one_model"
    ),
    # Result
    "computes that text only once": (
        "tests/library/learn/test_shortcuts.py"
        "::test_each_family_is_exact_and_only_recurrent_ones_repeat_the_prefix"
    ),
    "computes logits only for the answers": (
        "tests/library/learn/test_cross_entropy.py::test_only_targets_get_logits"
    ),
    "`p2pdiloco check` forecasts the gain of your run": (
        "tests/integration/preflight/test_forecast.py"
        "::test_the_benchmark_reads_the_forecast_that_is_printed"
    ),
    # The table's figures come from `benchmarks.devices.vram`.
    "how much VRAM QLoRA needs": (
        "tests/cuda/test_real_sizes.py"
        "::test_a_plan_has_room_for_its_longest_chat_and_offloads_no_short_one"
    ),
    "and 5.6 GB of RAM": (
        "tests/devices/test_family_memory.py::test_lookup_tables_never_reach_a_card"
    ),
    "streams the layers that do not fit from RAM": (
        "tests/devices/test_offloading.py::test_other_checkpoints_stream_too"
    ),
    # Only `benchmarks.devices.ladder` plans Qwen3-32B.
    "Qwen3-14B then trains on 8 GB": (
        "tests/daemon/owner/preflight/test_what_fits.py"
        "::test_a_model_larger_than_the_card_is_admitted_if_the_ram_holds_the_rest"
    ),
    # Limits
    "`check` says how much memory and disk a run takes, and how much a node writes": (
        "tests/integration/preflight/test_check.py::test_the_report_says_what_a_node_needs"
    ),
    "updates are limited in size": (
        "tests/library/optim/test_robust_merge.py::test_a_scaled_contribution_is_bounded"
    ),
    "members spot-check each other's merges": (
        "tests/daemon/training/shell/strategies/quorum/test_faulty_members.py"
        "::test_a_false_merge_is_proven_and_undone_for_good"
    ),
    "the owner can go back to an earlier model": (
        "tests/integration/swarm/test_rollback.py"
        "::test_members_go_back_to_the_model_before_an_amendment"
    ),
    "a member that sends random updates is caught": (
        "tests/daemon/training/shell/strategies/quorum/test_faulty_members.py"
        "::test_a_faulty_contributor_is_flagged_and_left_out"
    ),
    "unless each member brings its own": (
        "tests/integration/commands/test_own_data.py"
        "::test_everybody_learns_a_result_and_nothing_else"
    ),
    # References
    "rounds with a quorum": (
        "tests/library/simulation/test_quorum_runs.py"
        "::test_below_the_quorum_nothing_is_merged_and_training_goes_on"
    ),
    "2606.22768: gossip": (
        "tests/integration/swarm/test_gossip_daemons.py"
        "::test_a_new_run_measures_its_uplinks_and_ends_with_the_mean_of_its_members"
    ),
    "workload-aware-diloco`: pacing": (
        "tests/daemon/training/shell/test_paced_swarm.py"
        "::test_a_busy_machine_gets_its_time_whoever_is_the_synchronizer"
    ),
    "2607.17299: drafting": (
        "tests/library/rollout/test_engine.py::test_drafts_of_a_known_answer_save_most_passes"
    ),
    "placement of rollouts": (
        "tests/library/tasks/rl/test_rollout_swarm.py"
        "::test_one_and_three_replicas_make_the_same_episodes"
    ),
}
"""The test that proves each phrase of the README."""

WHOLE_RUNS = {
    "a whole demo": (
        "tests/integration/commands/test_demo_command.py"
        "::test_a_node_is_killed_and_the_others_agree"
    ),
    "a run to a real client": (
        "tests/clients/test_train_with_a_friend.py"
        "::test_ollama_gives_the_answers_that_an_owner_and_a_friend_have_trained"
    ),
}
"""The runs that CI must keep, whatever the README says."""


def collected_for_ci(files: set[str]) -> set[str]:
    """Returns the tests in these files that have at least one case that is not exhaustive."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "not exhaustive"]
    done = subprocess.run([*command, *sorted(files)], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return {line.partition("[")[0] for line in done.stdout.splitlines()}


def test_each_promise_is_still_in_the_readme() -> None:
    without_links = LINK.sub(r"\1", (ROOT / "README.md").read_text("utf-8"))
    text = " ".join(without_links.split())
    assert [phrase for phrase in PROMISES if phrase not in text] == []


@pytest.mark.slow
def test_ci_runs_a_case_of_each_named_test(request: pytest.FixtureRequest) -> None:
    """Collects only the files of tests that this session does not have."""
    items = (item for item in request.session.items if not item.get_closest_marker("exhaustive"))
    in_session = {item.nodeid.partition("[")[0] for item in items}
    named = {*PROMISES.values(), *WHOLE_RUNS.values()} - in_session
    missing = named - collected_for_ci({test.partition("::")[0] for test in named})
    assert not missing, f"these tests are gone, or all their cases are exhaustive: {missing}"
