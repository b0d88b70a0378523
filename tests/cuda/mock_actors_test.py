"""GPU tensors and the admission check of Python actors, on the mock GPUs."""

import pytest
from actor_programs import PROGRAMS, finish, script, start
from harness import wait_until
from namespaces import Cluster
from on_mock_gpus import PYTHON, environment

pytestmark = pytest.mark.soak


def test_gpu_tensors_travel_through_host_memory(case):
    body = """
        import torch
        from teson.rdma import RDMABuffer
        expected = torch.arange(1_500_000.0)
        weights = expected.cuda()

        def double(buffer):
            own = torch.empty(1_500_000, device="cuda")
            buffer.read_into(own, timeout=LONG).get()
            buffer.write_from(own * 2, timeout=LONG).get()
            return own

        probe = this_host().spawn_procs().spawn("probe", Probe)
        returned = probe.run.call_one(double, RDMABuffer(weights)).get()
        assert returned.is_cpu and torch.equal(returned, expected)
        assert weights.is_cuda and torch.equal(weights.cpu(), expected * 2)
    """
    variables = environment() | {"TESON_PYTHON": str(PYTHON)}
    finish(case, start(case, script(case, body), env=variables), seconds=600)


@pytest.mark.parametrize("spares", [0, 1])
def test_a_host_with_a_wrong_matmul_is_not_admitted(case, spares):
    (case.folder / "sitecustomize.py").write_text(
        "import os\n"
        "if os.uname().nodename == 'n1':\n"
        "    import torch\n"
        "    torch.Tensor.__matmul__ = lambda left, right: left.mm(right) + 1\n"
    )
    body = """
        probe = cluster_hosts().spawn_procs().spawn("probe", Probe)
        print("runs on", probe.run.call_one(os.uname).get().nodename)
        while not os.path.exists("go"):
            time.sleep(0.05)
    """
    variables = environment(gpus=2) | {"PYTHONPATH": f"{case.folder}:{PROGRAMS}"}
    with Cluster(2, case.folder) as cluster:
        run = start(
            case,
            "--hosts=n1,n2",
            f"--spares={spares}",
            "--gpus-per-node=2",
            "--listen=tcp:10.97.54.1:0",
            script(case, body),
            prefix=cluster.on("login"),
            env=variables | {"TESON_SSH": str(cluster.ssh), "TESON_PYTHON": str(PYTHON)},
        )
        verdict = "host 'n1' failed the admission check: GPU 0: 65536 elements of a matmul"
        wait_until(lambda: verdict in run.text() or run.process.poll(), 180, run.text)
        (case.folder / "go").touch()
        text = finish(case, run, 0 if spares else 1, seconds=600)
    assert ("runs on n2" if spares else "too few hosts are left") in text, text
    assert verdict in text and "no verdict" not in text, text
