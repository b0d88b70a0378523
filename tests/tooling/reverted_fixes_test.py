"""The tests find planted bugs: each case undoes a fix in a copy of the Python package.

tests/simulation/planted_bugs.py does the same for the protocols.
"""

import os
import re
import shutil
import subprocess
import sys
from typing import NamedTuple

import pytest
from harness import SOURCE, TESON
from interpreter import PACKAGE, PYTHON


class Bug(NamedTuple):
    file: str
    fixed: str
    reverted: str
    test: str
    symptom: str  # a regular expression for the failure, so that no other failure counts


RESTARTS = "launch/state_test.py::test_a_restart_restores"
SETTINGS = "launch/frameworks_test.py::test_settings_for_torchrun_are_translated_or_named"
COMPILED = "launch/shards_test.py::test_compiled_functions_do_what_they_do_under_plain_python"
SUPERVISION = "torchrun/supervision_test.py::test_"
SIGTERM = SUPERVISION + "a_save_at_sigterm_is_resumed_and_another_run_keeps_it"
FILES = "torchrun/files_test.py::test_"
CHOICE = FILES + "a_renamed_checkpoint_is_chosen_and_a_half_overwritten_one_is_not"
# Each name begins with the commit of the fix.
BUGS = {
    "861df3c6-workers_resumed_at_the_end_of_an_epoch": Bug(
        file="launch/data/starter.py",
        fixed='loaded.get("_iterator_finished")',
        reverted="False",
        test=f"{RESTARTS}[loops]",
        symptom="The script has resumed persistent workers",
    ),
    "8b06191c-later_epochs_lose_rows": Bug(
        file="launch/data/streams.py",
        fixed="load_state(stream, {})",
        reverted="pass",
        test="launch/state_test.py::test_trainers_of_the_oldest_transformers_restart",
        symptom=r'count\("STOPPED"\) == len',  # The shortened run ends before its second stop.
    ),
    "8b06191c-state_of_a_skipped_pass": Bug(
        file="launch/data/loaders.py",
        fixed='not saved.get("is_primed", True)',
        reverted="False",
        test=f"{RESTARTS}[loops]",
        symptom="in an epoch that the restart skips",
    ),
    "9de732c5-a_pass_that_was_left": Bug(
        file="launch/data/sources.py",
        fixed='state | {"kept": None}',
        reverted="state",
        test="launch/state_test.py::test_a_kept_loader_does_not_continue_a_pass_that_the_script_has_left",
        symptom="780024",
    ),
    "c58bd75e-alias_of_a_weight": Bug(
        file="launch/step/sharding.py",
        fixed="list(_aliases_in(root))",
        reverted="[]",
        test="launch/state_test.py::test_spectral_norm_starts_on_shards",
        symptom="weight_orig shares its memory",
    ),
    "60694490-a_converted_file_is_set_aside": Bug(
        file="launch/runtime/journals/first_blocks.py",
        fixed="not is_ours(event.path)",
        reverted="event.change.name != 'REMOVE'",
        test="launch/main_process_test.py::test_a_death_in_a_guarded_block_leaves_no_half_file",
        symptom="converted.txt",  # Its source is gone, so it is not made again.
    ),
    "fefcbc06-types_of_settings": Bug(
        file="launch/integrations/transformers/sharding_settings.py",
        fixed="_check_type(key, value)",
        reverted="pass",
        test=SETTINGS,
        symptom="bf16 is false",
    ),
    "3dbf5580-write_through_data": Bug(
        file="launch/integrations/dynamo.py",
        fixed="_has(graph, _UNCOUNTED_WRITES)",
        reverted="False",
        test=COMPILED,
        symptom=r"AssertionError: \['rebinding'\]",
    ),
    "3dbf5580-changed_saved_tensor": Bug(
        file="launch/tensor/sharded_compile.py",
        fixed="saved[0]._version != saved[1]",
        reverted="False",
        test=COMPILED,
        symptom="the change was not noticed",
    ),
    "88508a09-torchft_is_only_imported": Bug(
        file="torchrun/groups/steps.py",
        fixed="not self.has_manager",
        reverted='"torchft.manager" not in __import__("sys").modules',
        test="torchrun/groups_test.py::test_a_late_group_does_not_end_the_export_of_another",
        symptom=r"expect\(unused",
    ),
    "17fe7eac-save_at_sigterm": Bug(
        file="torchrun/node/processes.py",
        fixed="clean=is_clean",
        reverted="clean=code == 0",
        test=SIGTERM,
        symptom="the save is not complete",
    ),
    "17fe7eac-another_runs_checkpoint": Bug(
        file="torchrun/files/protection.py",
        fixed='bool(job.options["resume"])',
        reverted="False",
        test=SIGTERM,
        symptom="'neither wrote nor resumed from' was not said",
    ),
    "17fe7eac-renamed_checkpoint": Bug(
        file="torchrun/checkpoints.py",
        fixed="recorded + unseen",
        reverted="recorded",
        test=CHOICE,
        symptom="'best.pt' == 'last.pt'",
    ),
    "17fe7eac-stale_index": Bug(
        file="torchrun/checkpoints.py",
        fixed="each.st_mtime_ns >= self.changed_ns",
        reverted="True",
        test=CHOICE,
        symptom="'latest' is None",
    ),
    "1a31d100-no_advice_to_use_torchrun": Bug(
        file="launch/runtime/process.py",
        fixed="isinstance(error, Unsupported)",
        reverted="False",
        test="launch/loops_test.py::test_a_script_that_cannot_start_is_refused[ddp]",
        symptom="advice in run.text",
    ),
}


def test_each_fix_is_still_where_it_is_undone():
    for name, bug in BUGS.items():
        assert (SOURCE / "python/teson" / bug.file).read_text().count(bug.fixed) == 1, name


@pytest.mark.soak
@pytest.mark.parametrize("name", BUGS)
def test_a_test_fails(case, name):
    bug = BUGS[name]
    program = case.folder / "bin/teson"
    program.parent.mkdir()
    shutil.copy(TESON, program)  # It finds the package by its own path.
    program.with_name("teson-worker").symlink_to(TESON.with_name("teson-worker"))
    (case.folder / "venv").symlink_to(PYTHON.parents[1])
    package = case.folder / "python/teson"
    shutil.copytree(PACKAGE / "teson", package, ignore=shutil.ignore_patterns("bin"))
    source = package / bug.file
    source.write_text(source.read_text().replace(bug.fixed, bug.reverted))

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-m", "", "--tb=short", SOURCE / "tests" / bug.test],
        env=os.environ | {"TESON": str(program), "TMPDIR": str(case.folder)},
        stdout=subprocess.PIPE,
        text=True,
    )
    if skip := re.search(r"^SKIPPED \S+ \S+ (.*)", done.stdout, re.M):
        pytest.skip(skip[1])
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout
    assert re.search(bug.symptom, done.stdout), done.stdout
