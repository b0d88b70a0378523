"""The Python actor examples under random kills, on one host and on clusters."""

import contextlib
import os
import random
import re
import shutil
import signal
import time

import pytest
import with_torchft
from actor_programs import PROGRAMS, finish, processes, script, start
from harness import SOURCE, TINY, wait_until
from kubernetes import Kubernetes
from namespaces import Cluster, Machines
from slurm import Slurm
from sweeps import SEED
from torchrunning import LIBRARIES, write_titans_data

pytestmark = pytest.mark.soak

EXAMPLES = SOURCE / "examples/python"
GRPO = EXAMPLES / "grpo.py"
VICTIMS = ["generator-0", "generator-1", "evaluator"]
# The emulated hosts have no names that Gloo could look up.
GLOO = {"GLOO_SOCKET_IFNAME": "line", "RES_OPTIONS": "attempts:0"}
dice = random.Random(SEED)


def kill_each(case, run, victims, marks):
    """Kills one process of each kind, in random order, soon after random lines of output."""
    moments = sorted(dice.sample(range(len(marks)), len(victims)))
    for victim, moment in zip(dice.sample(victims, len(victims)), moments):
        wait_until(lambda mark=marks[moment]: mark in run.text(), 300, run.text)
        time.sleep(dice.uniform(0, 0.1))
        wait_until(lambda victim=victim: kill_one(case, victim), 60, run.text)


def kill_one(case, last_word):
    pids = [pid for pid, words in processes(case).items() if words[-1:] == [last_word]]
    with contextlib.suppress(IndexError, ProcessLookupError):
        os.kill(dice.choice(pids), signal.SIGKILL)
        return True


def rewards_of(text):
    rewards = list(
        map(float, dict(re.findall(r"step (\d+): held-out reward (\d\.\d+)", text)).values())
    )
    print(f"reward {rewards[0]} -> {rewards[-1]}, {text.count('restarting')} restarts")
    assert rewards[0] < 0.2 and rewards[-1] > 0.6, rewards
    return rewards


def grpo_with_kills(case, *words, **how):
    run = start(case, *words, **how)
    marks = [f"step {step}:" for step in range(0, 70, 10)]
    kill_each(case, run, VICTIMS, marks)
    text = finish(case, run, seconds=300)
    assert len(re.findall("^restarting", text, re.M)) == len(VICTIMS), text
    return rewards_of(text)


def undisturbed_rewards(case, *words, **how):
    """Neither resumes an earlier run, nor leaves a run to resume."""
    shutil.rmtree(case.folder / "runs/grpo-0", ignore_errors=True)
    rewards = rewards_of(finish(case, start(case, *words, **how), seconds=600))
    shutil.rmtree(case.folder / "runs/grpo-0", ignore_errors=True)
    return rewards


def test_grpo_learns_on_three_seeds_and_kills_change_nothing(case):
    curves = [grpo_with_kills(case, GRPO, seed) for seed in "012"]
    assert curves[0] == undisturbed_rewards(case, GRPO, "0", "--replicas=2")


def test_grpo_resumes_from_disk_after_its_main_program_is_killed(case):
    undisturbed = undisturbed_rewards(case, GRPO)
    killed = start(case, GRPO)
    wait_until(lambda: "step 60:" in killed.text(), 300, killed.text)
    killed.process.kill()
    before = finish(case, killed, -signal.SIGKILL)
    after = finish(case, start(case, GRPO), seconds=300)
    assert int(re.search(r"step (\d+): held-out", after)[1]) >= 60, after
    assert rewards_of(before + after) == undisturbed


def test_grpo_across_network_namespaces(case):
    with Cluster(2, case.folder, apart=case.folder / "runs") as cluster:
        how = {"prefix": cluster.on("login"), "env": {"TESON_SSH": str(cluster.ssh), **GLOO}}
        grpo_with_kills(case, "--hosts=n1,n2", "--listen=tcp:10.97.54.1:0", GRPO, "1", **how)


def test_grpo_ends_with_the_same_reward_when_a_spare_replaces_a_host(case):
    with Cluster(3, case.folder) as cluster:
        how = {"prefix": cluster.on("login"), "env": {"TESON_SSH": str(cluster.ssh), **GLOO}}
        words = "--hosts=n1,n2,n3", "--spares=1", "--listen=tcp:10.97.54.1:0", GRPO
        undisturbed = undisturbed_rewards(case, *words, **how)
        run = start(case, *words, **how)
        wait_until(lambda: "step 30:" in run.text(), 600, run.text)
        spare = spare_of(run)
        victim = dice.choice([host for host in cluster.hosts if host != spare])
        cluster.cut(victim)
        cluster.kill(victim)
        text = finish(case, run, seconds=600)
    assert f"host '{spare}' replaces '{victim}'" in text and rewards_of(text) == undisturbed, text


def spare_of(run):
    wait_until(lambda: "as a spare" in run.text(), 300, run.text)
    return re.search(r"host '(\S+)' has joined as a spare", run.text())[1]


def test_a_host_that_is_cut_off_fails_its_calls_and_gets_no_new_procs(case):
    body = """
        import teson.actor
        teson.actor.unhandled_fault_hook = print
        hosts = cluster_hosts()
        probes = hosts.spawn_procs().spawn("probes", Probe)
        print("far is", probes.slice(hosts=1).pid.call_one().get())
        try:
            probes.slice(hosts=0).relay.call(probes.slice(hosts=1), "misbehave", "hang").get()
        except ActorError as error:
            assert type(error.exception) is SupervisionError
        print(hosts.spawn_procs().spawn("again", Probe).echo.call("here").get().values())
    """
    with Cluster(2, case.folder) as cluster:
        how = {"prefix": cluster.on("login"), "env": {"TESON_SSH": str(cluster.ssh)}}
        run = start(
            case,
            "--hosts=n1,n2",
            "--listen=tcp:10.97.54.1:0",
            "--spare-timeout=1",
            script(case, body),
            **how,
        )
        run.wait_text("about to hang")
        far = re.search(r"far is (\d+)", run.text())[1]
        cluster.cut("n1" if far in cluster.processes("n1") else "n2")
        text = finish(case, run)
    assert "rank 1 of 'probes' failed" in text and "['here', 'here']" in text, text


def test_grpo_under_slurm(case):
    with Slurm(2, case.folder) as slurm:
        how = {"prefix": slurm.prefix, "env": slurm.environment()}
        grpo_with_kills(case, "--nodes=2", GRPO, "2", **how)
        wait_until(lambda: not slurm.run("squeue", "--noheader"), 60, lambda: "the nodes are kept")


def test_a_slurm_allocation_gives_all_its_nodes(case):
    program = script(case, "print(cluster_hosts().spawn_procs())")
    with Slurm(3, case.folder) as slurm:
        prefix = [*slurm.prefix, "salloc", "--nodes=3"]
        text = finish(case, start(case, program, prefix=prefix, env=slurm.environment()))
        assert "{'hosts': 3}" in text, text


def test_grpo_on_kubernetes(case):
    with Kubernetes(2, case.folder) as cluster:
        options = "--on=kubernetes", "--nodes=2", "--image=none", "--limits=cpu=1"
        run = start(case, *options, GRPO, "1", prefix=cluster.on_near(), env=cluster.environment())
        rewards_of(finish(case, run, seconds=300))


def test_a_spare_pod_replaces_a_lost_one(case):
    program = case.folder / "pods.py"
    program.write_text((PROGRAMS / "scripts/lost_pod.py").read_text())
    with Kubernetes(3, case.folder) as cluster:
        options = "--on=kubernetes", "--nodes=2", "--spares=1", "--image=none", "--limits=cpu=1"
        run = start(case, *options, program, prefix=cluster.on_near(), env=cluster.environment())
        text = finish(case, run, seconds=300)
    lost, successor = re.search(r"(\S+) became (\S+)", text).groups()
    assert lost != successor and f"host '{successor}' replaces '{lost}'" in text, text


def test_torchtitan_loses_a_process_and_then_a_host_under_slurm(case):
    variables = with_torchft.variables("torchtitan_0_2")
    write_titans_data(case)
    variables |= {"RUST_LOG": "error", "HF_HUB_OFFLINE": "1"}
    variables |= {"STEPS": "100000", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    words = [
        EXAMPLES / "torchtitan_groups.py",
        "--gpus=2",
        "--",
        PROGRAMS / "scripts/logged_titan.py",
    ]
    words += [
        LIBRARIES,
        "torchtitan",
        "out",
        "--checkpoint.interval=100000",
        "--metrics.log_freq=1",
    ]
    words += ["--metrics.disable_color_printing", "--fault_tolerance.enable"]
    words += ["--fault_tolerance.group_size=2", "--fault_tolerance.replica_id=${replica_id}"]

    def steps(group, text):
        found = re.findall(rf"\[group{group} 0\].* step: +(\d+) .*grad_norm: +(\S+)", text)
        return [(int(step), norm) for step, norm in found]

    def train_together(restarts):
        """Groups that average their gradients report the same norm for the same step."""

        def shared():
            assert run.process.poll() is None, run.text()[-6000:]
            assert run.text().count("restarting group") <= restarts, run.text()[-6000:]
            since = "".join(run.text().split("restarting group 1")[restarts:])
            return set(steps(0, since)) & set(steps(1, since))

        wait_until(lambda: time.sleep(1) or len(shared()) >= 10, 600, lambda: run.text()[-6000:])
        print(f"after {restarts} restarts, both groups train from step {min(shared())[0]}")

    def pids(group):
        return {pid for pid, words in processes(case).items() if words[-1:] == [f"group{group}"]}

    with Slurm(3, case.folder) as slurm:
        how = {"prefix": slurm.prefix, "env": variables | slurm.environment()}
        run = start(case, "--nodes=2", "--spares=1", *words, **how)
        spare = spare_of(run)
        train_together(0)
        survivors = pids(0)
        kill_one(case, "group1")
        train_together(1)
        python = with_torchft.python().name
        (node,) = (each for each in slurm.nodes if pids(1) & set(slurm.processes(each, python)))
        slurm.kill_node(node)
        train_together(2)
        assert pids(0) == survivors and pids(1) <= set(slurm.processes(spare, python))
        text = run.text()
    run.wait(60)
    assert re.findall(r"restarting group (\d)", text) == ["1", "1"], text
    numbers = [step for step, _ in steps(0, text)]
    assert numbers == sorted(set(numbers))


def test_every_checkpoint_is_evaluated_and_kills_change_nothing(case):
    def results(victims):
        run = start(case, EXAMPLES / "train_and_evaluate.py")
        kill_each(case, run, victims, [f"checkpoint {step}:" for step in (20, 40, 60)])
        text = finish(case, run, seconds=300)
        assert text.count("restarting:") == victims.count("evaluators"), text
        return re.findall(r"checkpoint (\d+): accuracy (\d\.\d+)", text)

    found = results(["evaluators", "teson.training.models.export.compiled_worker"])
    print(found)
    assert [int(step) for step, _ in found] == list(range(20, 201, 20))
    assert float(found[-1][1]) > 0.9 and found == results([])


def test_training_does_not_outlive_its_program(case):
    body = f"import teson; teson.train('{TINY}', {{'train.steps': 10**6}}, on_step=print)"
    run = start(case, script(case, body))
    run.wait_text("'step': 2,")
    run.process.kill()
    finish(case, run, -signal.SIGKILL)


def test_torchft_groups_are_restarted_and_agree(case):
    variables = with_torchft.variables("nightly")
    # torchft listens on all interfaces, so it gets a machine that has only loopback.
    with Machines("alone") as machine:
        prefix = [*machine.on_near(), "unshare", "-u", "sh", "-c", 'hostname localhost; "$0" "$@"']
        words = EXAMPLES / "supervised_torchft.py", "--steps=300", "--min-replicas=2"
        run = start(case, *words, prefix=prefix, env=variables)
        kill_each(case, run, ["group0", "group1"], ["step 20:", "step 120:", "step 220:"])
        text = finish(case, run, seconds=300)
    lines = re.findall(r"step (\d+): loss (\S+), weights (\S+)", text)
    recovered = set(re.findall(r"\[(group\d) 0\] recovered at step [1-9]", text))
    print(f"loss {lines[0][1]} -> {lines[-1][1]}, {text.count('restarting')} restarts")
    assert recovered == {"group0", "group1"}, text
    assert len({(step, weights) for step, _, weights in lines}) == 15 < len(lines), lines
    assert float(lines[-1][1]) < float(lines[0][1]) / 10, lines
