"""Lost, unhealthy and spare hosts, and a network that alters messages."""

import os
import re
import subprocess

import pytest
from actor_programs import finish, script, start
from harness import TESON
from namespaces import Cluster

pytestmark = pytest.mark.slow

PRELUDE = """
        import teson.actor, teson.spmd
        teson.actor.unhandled_fault_hook = lambda failure: None
        hosts = cluster_hosts()
        def place():
            return os.getenv("SLURMD_NODENAME", os.uname().nodename) + ":" + os.getenv("LOCAL_RANK")
        def show(label, hosts):
            procs = hosts.spawn_procs()
            teson.spmd.setup_torch_elastic_env(procs)
            print(label, *procs.spawn("probes", Probe).run.call(place).get().values(), end=".\\n")
        def pause():
            while not os.path.exists("go"):
                time.sleep(0.05)
        show("first", hosts)
"""


class Job:
    """A program whose agents are started by hand, on loopback."""

    def __init__(self, case):
        self.case = case
        self.secret = {"TESON_JOB_SECRET": os.urandom(16).hex()}
        self.agents = {}

    def start(self, body, *options):
        words = "--listen=tcp:127.0.0.1:0", "--health=observe", *options, script(self.case, body)
        self.run = start(self.case, *words, env=self.secret)
        self.run.wait_text(":127.0.0.1:")
        self.address = re.search(r"\w+:127.0.0.1:\d+", self.run.text())[0]

    def join(self, name):
        env = {**os.environ, **self.secret, "SLURMD_NODENAME": name}
        self.agents[name] = subprocess.Popen([TESON, "host", "--join", self.address], env=env)

    def lose_second_host(self, body, *options):
        """Returns the names of both hosts."""
        self.start(PRELUDE + body, "--nodes=2", *options)
        self.join("a")
        self.join("b")
        kept, lost = first_hosts(self.run)
        self.agents[lost].kill()
        self.agents[lost].wait()
        (self.case.folder / "go").touch()
        return kept, lost


def first_hosts(run):
    run.wait_text(":0.")
    return re.findall(r"(\w+):0", re.search("first .*", run.text())[0])


@pytest.fixture
def job(case):
    made = Job(case)
    yield made
    for agent in made.agents.values():
        agent.kill()
        agent.wait()


def test_a_late_agent_takes_the_lost_index_in_every_slice_and_keeps_it(case, job):
    body = """
        second = hosts.slice(hosts=1)
        pause()
        os.remove("go")
        show("slice", second)
        pause()
        show("all", hosts)
    """
    kept, lost = job.lose_second_host(body, "--spare-timeout=600")
    job.run.wait_text(f"host '{lost}' is lost; waiting up to 600 s")
    job.join("late")
    job.run.wait_text("slice late:0.")
    job.join(lost)
    job.run.wait_text(f"host '{lost}' has joined as a spare")
    (case.folder / "go").touch()
    assert f"all {kept}:0 late:0." in finish(case, job.run)


@pytest.mark.parametrize("policy", ["share", "fail"])
def test_without_a_spare_the_program_is_told(case, job, policy):
    body = """
        pause()
        show("all", hosts)
        show("slice", hosts.slice(hosts=1))
    """
    kept, lost = job.lose_second_host(body, "--spare-timeout=0", f"--without-spare={policy}")
    text = finish(case, job.run, 1)
    assert f"RuntimeError: host '{lost}' is lost, and no spare has joined; add --spares" in text
    for sign in (f"all {kept}:0 {kept}:1.", f"start on '{kept}' and share that host's GPUs"):
        assert (sign in text) == (policy == "share"), text


def test_new_procs_avoid_an_unhealthy_host(case):
    program = script(case, PRELUDE + '        pause(); show("then", hosts)')
    with Cluster(2, case.folder) as cluster:
        how = {"prefix": cluster.on("login"), "env": {"TESON_SSH": str(cluster.ssh)}}
        run = start(
            case, "--hosts=n1,n2", "--spares=1", "--listen=tcp:10.97.54.1:0", program, **how
        )
        (used,) = first_hosts(run)
        (spare,) = {"n1", "n2"} - {used}
        run.wait_text(f"host '{spare}' has joined as a spare")
        cluster.say_as_kernel(used, "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus.")
        run.wait_text(f"host '{used}' is unhealthy")
        (case.folder / "go").touch()
        assert f"then {spare}:0." in finish(case, run)


@pytest.mark.soak
@pytest.mark.parametrize("options", [[], ["--encrypt"]], ids=["plain", "encrypted"])
def test_gigabytes_in_flight_are_no_death(case, job, options):
    body = """
        import numpy
        probe = cluster_hosts().spawn_procs().spawn("probe", Probe)
        table = numpy.arange(151_936 * 1024)  # as large as Qwen3-8B's embedding
        replies = [probe.echo.call_one(table) for _ in range(2)]
        while replies:
            assert numpy.array_equal(replies.pop(0).get(), table)
    """
    job.start(body, "--nodes=1", *options)
    job.join("a")
    finish(case, job.run, seconds=600)


@pytest.mark.soak
def test_reading_a_buffer_needs_little_memory_at_either_end(case, job):
    body = """
        import numpy, resource
        from teson.rdma import RDMABuffer
        def peak_mib(): return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
        def read(buffer):
            own = numpy.ones(buffer.size() // 8, int)
            before = peak_mib()
            buffer.read_into(own).get()
            return peak_mib() - before, own.sum()
        # The first pair uses shared memory, and the second TCP.
        near = this_host()
        for procs, hosts in (near.spawn_procs(), near), (this_proc(), cluster_hosts()):
            lender = procs.spawn("lender", Probe)
            buffer = lender.run.call_one(lambda: RDMABuffer(numpy.arange(150_000_000))).get()
            before = lender.run.call_one(peak_mib).get()
            extra, total = hosts.spawn_procs().spawn("r", Probe).run.call_one(read, buffer).get()
            print("extra MiB:", extra, lender.run.call_one(peak_mib).get() - before)
            assert total == 149_999_999 * 75_000_000
    """
    job.start(body, "--nodes=1")
    job.join("a")
    found = re.findall(r"extra MiB: (\d+) (\d+)", finish(case, job.run, seconds=600))
    print(found)
    assert len(found) == 2 and all(int(extra) < 64 for both in found for extra in both), found
