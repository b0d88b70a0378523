"""A replicated actor trains on the mock GPUs, and shares none by accident."""

import pytest
from namespaces import Cluster
from on_mock_gpus import PYTHON, environment
from remote_learners import Program

pytestmark = pytest.mark.soak

VISIBLE = "lambda: os.getenv('CUDA_VISIBLE_DEVICES')"


@pytest.mark.parametrize("where", ["teson.actor.this_host()", "hosts"], ids=["own", "over_ssh"])
def test_the_learner_takes_the_last_gpus_and_other_procs_get_the_rest(case, where):
    with Cluster(1, case.folder) as cluster:
        variables = environment(gpus=8) | {
            "TESON_PYTHON": str(PYTHON),
            "TESON_SSH": str(cluster.ssh),
        }
        variables["CUDA_VISIBLE_DEVICES"] = "2,3,5,7"  # as in a SLURM job on a shared node
        # Admission expects the bandwidth of an H100, which a mock GPU lacks.
        options = "--hosts=n1", "--interface=line", "--health=ignore"
        program = Program(case, *options, prefix=cluster.on("login"), env=variables)
        program.do(f"host = program.generator_hosts = {where}")

        program.do("early = host.spawn_procs(name='early')")
        assert "'early' already run" in program.error_of("program.spawn(host)")
        program.do("early.stop().get()")
        assert "8 workers on a host with 4 free" in program.error_of(
            "program.spawn(host, shards=8)"
        )

        program.do("program.spawn(host, replicas=2)")
        program.do("program.train(2)")
        program.wait_until(lambda: len(program.get("program.workers()")) == 2)
        workers = program.get("program.workers()")
        assert [each[1:] for each in workers] == [["5", "cuda"], ["7", "cuda"]]
        program.assert_trained(2)

        assert program.get(f"program.in_proc(host, {VISIBLE})") == "2,3"
        listing = "env={'CUDA_VISIBLE_DEVICES': '%s'}"
        assert program.get(f"program.in_proc(host, {VISIBLE}, {listing % 3})") == "3"
        assert "would share GPU 5" in program.error_of(f"host.spawn_procs({listing % '3,5'})")
        setting = "lambda: os.environ.update(CUDA_VISIBLE_DEVICES='7')"
        assert "would share GPU 7" in program.error_of(f"program.in_proc(host, {setting})")

        program.do("program.learner.stop().get()")
        assert program.get(f"program.in_proc(host, {VISIBLE})") == "2,3,5,7"

        # Sharing is allowed once the user has chosen the GPUs.
        program.do("program.spawn(host, gpus=[0])")
        assert [each[1:] for each in program.get("program.workers()")] == [["2", "cuda"]]
        program.assert_trained(2)
        assert program.get(f"program.in_proc(host, {VISIBLE})") == "3,5,7"
        assert program.get(f"program.in_proc(host, {VISIBLE}, {listing % 2})") == "2"
        assert "corruption" not in program.end()
