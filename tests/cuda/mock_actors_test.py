"""GPU tensors in the messages and buffers of Python actors, on the mock GPUs."""

import pytest
from actor_programs import finish, script, start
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
