"""Shows that simulated jobs find what they are for: each of these bugs is put into a copy of its source, the simulation is linked with that
instead, and must find a seed that fails.

    planted_bugs.py BUILD_FOLDER [--update-seeds] [PART_OF_A_NAME…]

planted_seeds.json has a seed that finds each bug. Others are searched only if that one passes; --update-seeds stores what is found.
"""

import json
import pathlib
import re
import subprocess
import sys
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "tools")]
from compile_commands import compile_commands  # noqa: E402

PROGRAM = "teson_simulated_jobs"
SEEDS_MAX = 2000
SEEDS_FILE = pathlib.Path(__file__).with_name("planted_seeds.json")

# Name: changes, each of a source, what stands there once, and what is put in its place.
BUGS = {
    # The rules of epochs.
    "most votes are enough to commit": [
        ("teson/quorum/rules.cpp", "votes.size() != all", "2 * votes.size() <= all")],
    "a lighthouse that starts again uses old epochs": [
        ("teson/quorum/record_store.cpp", "  ++next.term;\n", "")],
    "a record is not applied before its rank answers": [
        ("teson/quorum/member_state.cpp", "if (fence.record && fence.record->epoch > active()", "if (false")],
    "a rank goes on in an epoch that is over": [
        ("teson/quorum/member_state.cpp", "  if (promised_ > epoch) {\n", "  if (false) {\n"),
        ("teson/quorum/member.cpp", "  if (options_.on_fence) options_.on_fence(fence.epoch);\n", "")],
    "an epoch starts before its record is written": [
        ("teson/quorum/lighthouse_server.cpp", "  const Result<void> written = store_.swap(record);\n",
         "  const Result<void> written;\n"
         "  closers_[0] = loop_.after(options_.heartbeat, [this, record] { (void)store_.swap(record); });\n"),
        ("teson/quorum/lighthouse_server.cpp", "state_->on_persisted(*store_.record(), now())", "state_->on_persisted(record, now())"),
        ("teson/quorum/lighthouse_server.cpp", "describe(*store_.record())", "describe(record)")],
    # Steps, and groups of several ranks.
    "a new rank gets no momentum": [
        ("teson/train/recovery/state_transfer.cpp", "array : state.arrays)", "array : std::span(state.arrays).first(1))")],
    "a follower does not apply gradients": [
        ("teson/train/recovery/follower.cpp", "  if (arrays == 0) return true;", "  if (is_gradient) return true;")],
    "a follower keeps waiting for a donor that has died": [
        ("teson/train/recovery/catch_up_schedule.cpp", "if (slices_[slice].donor == donor) forget(slice);", "")],
    "each rank of a group resumes with the moments of the first": [
        ("teson/train/recovery/replica_checkpoint.cpp", "checkpoint.read(array_names[i], first", "checkpoint.read(array_names[i], i > 0 ? 0 : first")],
    # Calls of NCCL that block.
    "connect: a blocked call shows no progress": [
        ("teson/train/gpu/nccl_transport.cpp", "        options_.on_progress();\n", "")],
    "connect: a blocked call is waited for when its epoch ends": [
        ("teson/train/gpu/nccl_transport.cpp", "wait_for(return_usual)", "wait_for(std::chrono::hours(2))")],
    "connect: a communicator is aborted under a blocked call": [
        ("teson/train/gpu/nccl_transport.cpp", "    link.thread.abandon(", "    link.comm = *comm;\n    link.thread.abandon(")],
    "connect: the communicator of an abandoned call is kept": [
        ("teson/train/gpu/nccl_transport.cpp", "if (*comm != nullptr) (void)api.comm_abort(*comm);", "")],
    # The all-reduce beside the backward pass.
    "a tile is released before its gradient is final": [
        ("teson/train/step/overlapped_wave.cpp", "cuts[released_ + 1] >= final_from_", "cuts[released_] >= final_from_")],
    "a tile's owner adds before its own term is released": [
        ("teson/comm/tiled_reduce.cpp", "first_open_ < owned_released_", "first_open_ < owned_.size()")],
    # Checkpoints.
    "a checkpoint's step is counted once more": [
        ("teson/train/recovery/checkpoint_meta.cpp", "state.step = static_cast<std::int64_t>(meta.step);",
         "state.step = static_cast<std::int64_t>(meta.step) + 1;")],
    "a damaged checkpoint is not passed over": [
        ("teson/checkpoint/checkpoint.cpp", "      if (!is_damage(reader.error())) return", "      return")],
    # Audits.
    "the last steps are not audited": [
        ("teson/train/step/auditor.cpp", "is_urgent = is_last || job_ends_ || ", "is_urgent = ")],
    "a failed audit rolls back to the newest checkpoint": [
        ("teson/controller/control/audits.cpp", "begin_rollback(report.clean_step);", "begin_rollback(report.step);")],
    "a host that miscomputes is used again": [
        ("teson/controller/control/audits.cpp", "if (has_others) cordon_.add(", "if (false) cordon_.add(")],
    "the checkpoint of the last clean audit is removed": [
        ("teson/checkpoint/checkpoint.cpp", " || i == audited ||", " ||")],
    # Restarts.
    "nobody says that the workers of a dead controller are dead": [
        ("teson/controller/control/lighthouse_link.cpp", "if (!ours) orphans_.push_back(", "if (false) orphans_.push_back(")],
    "a worker that hangs is not ended": [
        ("teson/controller/control/groups.cpp", "if (signal(group, SIGKILL)) group.life.on(", "group.life.on(")],
    "a slow step is taken for a hang, even in the last replica": [
        ("teson/quorum/lighthouse_watch.cpp", "if (now_ - since > limit) return false;", "if (limit > Duration()) return false;")],
    "a start failure is blamed on the job, not on its host": [
        ("teson/controller/control/group_restarts.cpp", "found.may_be_host && end.blame != Blame::job;", "false;")],
    # Scaling and draining.
    "a replica is ended in the middle of a step when the job shrinks": [
        ("teson/controller/control/resizer.cpp",
         "run_.workers.leave_at_boundary(replica, holders);",
         "on_left(groups_[replica], groups_[replica].instance, run_.step);")],
}
# These are looked for in jobs of `teson launch`.
SCRIPT_BUGS = {
    "a shard raises before the others have saved the last good step": [
        ("teson/train/script/rounds.cpp", "replica_.group().agree(checkpointer_.wait())", "checkpointer_.wait()")],
    "guard: a new leader skips the block that it has waited for": [
        ("teson/train/script/rounds.cpp", "if (!is_level || holders_.leads()) return is_level;",
         "if (!is_level || holders_.leads()) return is_level && !is_new_epoch_;")],
    "guard: a replacement is served while a worker waits at a guard": [
        ("teson/train/script/rounds.cpp", "    TESON_TRY_VOID(wait_for_guards(holders_));\n", "")],
    "a worker that is behind does not get the logged rounds": [
        ("teson/train/script/round_log.cpp", "if (from == *source) return {};", "return {};")],
    "a learner counts the rounds from its boundary": [
        ("teson/train/script/rounds.cpp", "? 0 : log_.passed() + 1", "? 0 : 0")],
    "who was not there may carry the history on": [
        ("teson/quorum/rules.cpp", "answer.status.active == parent.epoch &&\n         rank_of(parent, answer.member.id.instance) >= 0", "true")],
    "a follower gets the snapshot that is meant for another": [
        ("teson/train/script/feed.cpp", "!std::exchange(reader.needs_snapshot, false)", "false")],
    "the log leaves out rounds without a gradient": [
        ("teson/train/script/rounds.cpp", "if (!stopped_) TESON_TRY_VOID(catch_up_.log(*values));", "")],
    "the log is lost with its epoch": [
        ("teson/train/script/feed.cpp", "  readers_.clear();", "  readers_.clear(); is_open_ = false;")],
    "a follower goes on with another leader's log": [
        ("teson/train/script/catch_up.cpp", "if (place_ && (", "if (false && (")],
    "the ranks of a replica do not agree on a reduction": [
        ("teson/train/script/script_step.cpp", "const Result<void> reduced = reduce();",
         "const Result<void> reduced; TESON_TRY_VOID(reduce());")],
    "a worker from a checkpoint of the running step is no learner": [
        ("teson/train/script/script_replica.cpp", "state_.chain = mix({state_.chain});", "")],
    "the values of an interrupted step are forgotten": [
        ("teson/train/script/script_step.cpp", "ScriptStep::begin_epoch() {",
         "ScriptStep::begin_epoch() { own_values_.clear();")],
    "only the last item of a lane is in the gradient": [
        ("teson/train/script/script_replica.cpp", "first = values.empty();", "first = true;")],
    "a replacement need not reproduce the witness's gradient": [
        ("teson/train/script/catch_up.cpp", "if (logged.sample)", "if (false)")],
    "a replacement need not reproduce the witness's update": [
        ("teson/train/script/catch_up.cpp", "if (!leaders_state_.empty())", "if (false)")],
    "a replacement that refuses ends the run": [
        ("teson/controller/control/resizer.cpp", "!is_added && !has_survivors", "!is_added")],
    "a worker that spins is waited for": [
        ("teson/quorum/script_watch.cpp", "if (!is_overdue ||", "if (true ||")],
}

REPLICATED_BUGS = {
    "replicated: a call is doubled, since a logged round is not passed": [
        ("teson/train/script/rounds.cpp", "    log_.skip();\n", "")],
    "replicated: a call is lost, since the log is trimmed before all workers have it": [
        ("teson/train/script/rounds.cpp", "  log_.add({claims_digest(round), values});", "  log_.reset(log_.passed() + 1);")],
    "replicated: the log is trimmed before the first step": [
        ("teson/train/script/rounds.cpp", "if (stepped_at_) log_.reset", "log_.reset")],
    "replicated: a follower does not count an empty step": [
        ("teson/train/script/catch_up.cpp", "if (round.kind == Round::Kind::empty_step)", "if (false)")],
    # These two are in the simulated actor, and show that its caller notices.
    "replicated: a call is lost, since a resumed worker goes on after the next update": [
        ("tests/simulation/small_script.cpp", "if (host_.front != nullptr) return serve_calls();",
         "if (host_.front != nullptr) { while (!saved.empty() && state_.call < calls_.size() && calls_[state_.call++].kind != Kind::step) {} return serve_calls(); }")],
    "replicated: a call is doubled, since a resumed worker asks for the last one again": [
        ("tests/simulation/small_script.cpp", "if (host_.front != nullptr) return serve_calls();",
         "if (host_.front != nullptr) { state_.call -= state_.call > 1; return serve_calls(); }")],
}
TORCHRUN_BUGS = {
    "torchrun: both hosts of a failed pair are blamed": [
        ("teson/torchrun/pairing.cpp", "std::ranges::count_if(rates_.at(node), is_good) >= 2", "!rates_.at(node).empty()")],
    "torchrun: a rank that evaluates alone is ended as hung": [
        ("teson/torchrun/stalls.cpp", " && !places.contains(Collectives::Stuck::no)", "")],
    "torchrun: the first rank that reports is blamed": [
        ("teson/torchrun/failures.cpp", "std::ranges::find_if_not(failures, is_victim)", "failures.begin()")],
    "torchrun: a rank is blamed before a lost host is noticed": [
        ("teson/torchrun/group_supervisor.cpp", "attempt_.teardown.on_node_ended() == parts_.groups.shards()",
         "attempt_.teardown.on_node_ended() == parts_.groups.shards() - attempt_.teardown.has_failed()")],
    "torchrun: the ranks that wait are the suspects": [
        ("teson/torchrun/stalls.cpp", "lags && !leads", "leads && !lags")],
    "torchrun: a checkpoint is complete with its first file": [
        ("teson/torchrun/saves.cpp", "open.writes > 0 || !is_over", "open.writes > 0")],
    "torchrun: a snapshot is complete with its first part": [
        ("teson/torchrun/snapshots.cpp", "request->answers == progress.world_size()", "request->answers > 0")],
}

CONTROLLER_BUGS = {
    "fence: a controller that has lost its lease goes on": [
        ("teson/controller/takeover/lease.cpp", "    exit_at_once(hosts::ExitStatus::failed);\n", "")],
    "fence: a frozen worker's checkpoint is left for it to publish": [
        ("teson/controller/takeover/succession.cpp", "fs::rename(path, checkpoint::removing_name(path), code);", "{}")],
}


def run(command, folder):
    return subprocess.run(command, shell=True, cwd=folder, capture_output=True, text=True, check=False)


def changed_texts(changes):
    """By source; ends if what is to be replaced is not there."""
    texts = {}
    for source, original, planted in changes:
        text = texts.get(source) or (ROOT / source).read_text()
        if text.count(original) != 1:
            sys.exit(f"{source}: expected once: {original.strip()}")
        texts[source] = text.replace(original, planted)
    return texts


def link_with(build, texts, target):
    commands = {entry["file"]: entry["command"] for entry in compile_commands(build)}
    link = run(f"ninja -t commands -s bin/{PROGRAM}", build).stdout.strip()
    # The linker takes the first definition, so the changed objects go before all others.
    objects = []
    for source, text in texts.items():
        changed = target / pathlib.Path(source).name
        changed.write_text(text)
        objects.append(f"{changed}.o")
        command = re.sub(r"teson_headers_\w+", "teson_headers_unoptimized", commands[str(ROOT / source)])
        made = run(re.sub(r" -o \S+ -c \S+", f" -O0 -w -o {changed}.o -c {changed}", command), build)
        if made.returncode:
            sys.exit(f"{source}: {made.stdout}{made.stderr}")
    link = re.sub(r" (?=\S+\.o )", f" -Wl,--allow-multiple-definition {' '.join(objects)} ", link, count=1)
    made = run(link.replace(f"-o bin/{PROGRAM}", f"-o {target}/{PROGRAM}"), build)
    if made.returncode:
        sys.exit(f"{made.stdout}{made.stderr}")


def main():
    build = pathlib.Path(sys.argv[1]).resolve()
    parts = [word for word in sys.argv[2:] if word != "--update-seeds"] or [""]
    bugs = {name: changed_texts(changes) for name, changes in {**BUGS, **SCRIPT_BUGS, **REPLICATED_BUGS, **TORCHRUN_BUGS, **CONTROLLER_BUGS}.items()
            if any(part in name for part in parts)}
    for part in parts:
        if not any(part in name for name in bugs):
            sys.exit(f"no bug's name contains '{part}'")
    seeds = json.loads(SEEDS_FILE.read_text())
    missed = 0
    for name, texts in bugs.items():
        with tempfile.TemporaryDirectory() as folder:
            link_with(build, texts, pathlib.Path(folder))
            began = time.monotonic()
            kind = "--scripted" if name in SCRIPT_BUGS else "--torchrun" if name in TORCHRUN_BUGS else ""
            kind = "--controllers" if name in CONTROLLER_BUGS else kind
            kind = "--replicated" if name in REPLICATED_BUGS else kind
            program = f"./{PROGRAM} {kind}"
            found = run(f"{program} --seeds 1 --first {seeds.get(name, 1)}", folder)
            if found.returncode == 0:
                found = run(f"{program} --seeds {SEEDS_MAX} --until-fault", folder)
        lines = [line.strip() for line in found.stdout.splitlines()]
        print(f"{name}: {' | '.join(lines[:2]) if found.returncode else 'NOT FOUND'}, after {time.monotonic() - began:.0f} s", flush=True)
        failure = re.match(r"seed (\d+):", found.stdout)
        if not failure:
            missed += 1
            continue
        seed = int(failure[1])
        if run(f"{program} --seeds 1 --first {seed}", build / "bin").returncode:
            print(f"  seed {seed} fails without the bug too")
            missed += 1
        elif "--update-seeds" in sys.argv:
            seeds[name] = seed
            SEEDS_FILE.write_text(json.dumps(seeds, indent=2, sort_keys=True) + "\n")
        elif seed != seeds.get(name):
            print("  this took a search; store its seed with --update-seeds")
    sys.exit(1 if missed else 0)


if __name__ == "__main__":
    main()
