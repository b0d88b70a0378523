"""Up to an hour of mixed faults on a launched script with a bucket: one hash, and nothing grows.

One host is left alone, one loses its workers, and one also its agent. Steps mostly sleep, and their
cost is measured in CPU time, so the machine may be busy.
"""

import collections
import contextlib
import os
import pathlib
import random
import signal
import statistics
import time

import launching
import pytest
import s3
from chain import events
from harness import wait_until
from operating import RECORD, agents_of, alerts, workers_of
from sweeps import amount

pytestmark = [pytest.mark.soak, pytest.mark.waits]

FAULTS = amount(sampled=72, whole=200)
SECONDS_PER_FAULT = 18
HOSTS = STEADY, CRASHING, VANISHING = "steady", "crashing", "vanishing"
# The increase that is noise, from the second quarter of the run to the last.
SLACK = {"memory_kb": 5 * FAULTS, "descriptors": 1, "threads": 1, "children": 0.5}
CPU_RATIO_MAX, CPU_MS_SLACK = 1.3, 0.5
SCRIPT = """import os, time, torch, teson
job = teson.join()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(32, 256), torch.nn.Tanh(), torch.nn.Linear(256, 32))
job.keep(model=model)
def train(batch):
    (loss := (model(batch) - batch).square().mean()).backward()
    return loss.item()
for step in job.steps(range(1000000)):
    job.accumulate(train, torch.randn(3, 4, 32))
    for weight in model.parameters():
        weight.data -= 0.01 * weight.grad
    model.zero_grad()
    job.once(lambda: time.sleep(float(os.environ["PAUSE"])))
"""


def stat(pid):
    """The fields of /proc/PID/stat, from the state on."""
    return pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def children(pid, word=""):
    found = []
    for task in pathlib.Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):
            for child in (task / "children").read_text().split():
                if word in pathlib.Path(f"/proc/{child}/cmdline").read_text():
                    found.append(int(child))
    return found


def usage(pid):
    fields, status = stat(pid), pathlib.Path(f"/proc/{pid}/status").read_text().split()
    return {
        "memory_kb": sum(int(status[status.index(f"Rss{of}:") + 1]) for of in ("Anon", "Shmem")),
        "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
        "threads": int(fields[17]),
        "children": len(children(pid)),
        "cpu_ms": (int(fields[11]) + int(fields[12])) * 1000 // os.sysconf("SC_CLK_TCK"),
    }


class Faults:
    """Each fault returns once the run has recovered from it."""

    def __init__(self, run, store, join):
        self.run, self.store, self.join = run, store, join

    def wait(self, condition):
        def holds():
            time.sleep(0.5)
            assert self.run.process.poll() is None, self.run.text()[-3000:]
            return condition()

        wait_until(holds, 300, lambda: self.run.text()[-3000:])

    def count(self, kind):
        return (self.run.folder / "events.jsonl").read_text().count(f'"{kind}"')

    def worker(self, host):
        return next((each["pid"] for each in workers_of(self.run) if each["host"] == host), None)

    def agent(self, host):
        return int(stat(self.worker(host))[1])

    @contextlib.contextmanager
    def until(self, kind):
        before = self.count(kind)
        yield
        self.wait(lambda: self.count(kind) > before)

    def kill(self, what=signal.SIGKILL):
        with self.until("rejoin"):
            os.kill(self.worker(CRASHING), what)

    def segfault(self):
        self.kill(signal.SIGSEGV)

    def freeze(self):
        self.kill(signal.SIGSTOP)

    def kill_during_a_start(self):
        os.kill(old := self.worker(CRASHING), signal.SIGKILL)
        self.wait(lambda: self.worker(CRASHING) not in (None, 0, old))
        self.kill()

    def lose_a_host(self):
        with self.until("rejoin"):
            with self.until("failure"):
                os.kill(self.agent(VANISHING), signal.SIGKILL)
            self.join(VANISHING)

    def kill_the_lighthouse(self):
        (old,) = children(self.run.process.pid, "lighthouse")
        os.kill(old, signal.SIGKILL)
        self.wait(lambda: children(self.run.process.pid, "lighthouse") not in ([], [old]))

    def save(self, rule):
        """`rule` answers the first three requests for a checkpoint."""
        rules = [rule] * 3
        self.store.rule = lambda _, path: rules.pop()() if rules and "inc-" in path else None
        with self.until("checkpoint"):
            self.run.process.send_signal(signal.SIGUSR1)
        self.wait(lambda: not rules)

    def throttle_the_bucket(self):
        self.save(lambda: 503)

    def stall_the_bucket(self):
        self.save(lambda: time.sleep(2))

    def cut_off_the_bucket(self):
        def cut():
            raise ConnectionResetError

        self.save(cut)

    KINDS = (kill, segfault, freeze, kill_during_a_start, lose_a_host, kill_the_lighthouse)
    KINDS += (throttle_the_bucket, stall_the_bucket, cut_off_the_bucket)


def growth(name, samples):
    """Yields what has grown. The first quarter is the warm-up."""
    quarter = len(samples) // 4
    parts = samples[quarter : 2 * quarter], samples[-quarter:]
    for key, slack in SLACK.items():
        early, late = (statistics.median(each[key] for each in part) for part in parts)
        print(f"{name}: {key} {early} -> {late}")
        if late > early + slack:
            yield name, key
    early, late = (
        (part[-1]["cpu_ms"] - part[0]["cpu_ms"]) / (part[-1]["step"] - part[0]["step"])
        for part in parts
    )
    print(f"{name}: CPU ms per step {early:.2f} -> {late:.2f}")
    if late > CPU_RATIO_MAX * early + CPU_MS_SLACK:
        yield name, "cpu_ms"


def test_many_faults_change_no_bit_and_leak_nothing(case):
    (case.folder / "train.py").write_text(SCRIPT)
    options = ["--nodes=3", "--listen=tcp:127.0.0.1:0", "--health=observe", "--env=PAUSE=0.5"]
    options += [*RECORD, "--prometheus=metrics"]
    sets = [f"checkpoint.dir={s3.URL}", "checkpoint.every=50", "train.device=cpu"]
    samples, order, done = collections.defaultdict(list), random.Random(0), 0
    with s3.serve(case.folder) as store, contextlib.ExitStack() as stack:
        options += [f"--env={name}" for name in store.environment]
        # With an arena for each thread, malloc takes most of the run to reach its peak in all.
        env = store.environment | {"MALLOC_ARENA_MAX": "1"}
        run = launching.start(case, "run", ["train.py"], 3, sets=sets, options=options, env=env)
        join = stack.enter_context(agents_of(run))
        faults = Faults(run, store, lambda host: join(host, ["env", "-C", case.folder]))
        for host in HOSTS:
            faults.join(host)
        faults.wait(lambda: run.step() and run.lines("metrics.jsonl")[-1]["replicas"] == 3)
        watched = {"controller": run.process.pid, "worker": faults.worker(STEADY)}
        watched |= {f"agent of {host}": faults.agent(host) for host in (STEADY, CRASHING)}
        began = time.monotonic()
        while done < FAULTS:
            for fault in order.sample(Faults.KINDS, len(Faults.KINDS)):
                fault(faults)
                done += 1
                time.sleep(max(1, began + done * SECONDS_PER_FAULT - time.monotonic()))
                step = run.step()
                print(f"{time.monotonic() - began:.0f} s, step {step}: {fault.__name__}")
                for name, pid in watched.items():
                    samples[name].append(usage(pid) | {"step": step})
                    print(f"  {name}", *samples[name][-1].values(), flush=True)
        grown = [each for name in watched for each in growth(name, samples[name])]
        found = run.stop_after(1).summary()
        assert len(store.steps()) <= 3 and store.steps()[-1] == found["steps"], store.steps()
    print(f"{done} faults, {found['steps']} steps, {len(events(run, 'checkpoint'))} checkpoints")
    options = [f"--steps={found['steps']}", "--env=PAUSE=0"]
    plain = launching.launch(case, "plain", ["train.py"], options=options).summary()
    assert found["weights_sha256"] == plain["weights_sha256"] != "", (found, plain)
    assert found["steps_lost"] == 0 and not grown, (found["steps_lost"], grown)
    assert sum(each["count"] for each in alerts(case, "failure")) == found["failures_total"]
