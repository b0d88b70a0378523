"""pull_weights, from ordinary and replicated learners. scripts/pulling.py has the checks."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import on_mock_gpus
import pytest
from actor_programs import finish, start
from harness import HANG_SECONDS, SOURCE

from teson.replicated.weights.connection import Connection
from teson.replicated.weights.protocol import Form, Request

PROGRAM = SOURCE / "tests/replicated/scripts/pulling.py"
CHECKS = [
    "each_pull_is_one_whole_version",
    "frozen_tensors_travel_only_if_they_differ",
    "a_function_gets_all_tensors_unless_it_skips_the_frozen",
    "a_failed_method_leaves_its_module_guarded",
    "mistakes_are_named",
    "a_group_gets_one_step_and_outlives_a_member",
    "a_frozen_generator_does_not_stall_the_learner",
    "the_leader_dies_in_a_transfer",
]


def check(case, learner, device, checks, env=(), options=()):
    variables = {"OMP_NUM_THREADS": "1", **dict(env)}
    run = start(case, *options, PROGRAM, learner, device, *checks, env=variables)
    text = finish(case, run, seconds=300)
    assert text.count("passed:") == len(checks), text
    return text


@pytest.mark.soak
@pytest.mark.forks("torch")
@pytest.mark.parametrize("learner", ["ordinary", "1x1", "2x2"])
def test_over_tcp(case, learner):
    check(case, learner, "cpu", CHECKS)


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_the_leaders_copies_are_bounded(case):
    check(case, "ordinary", "cpu", ["a_backlog_delays_other_generators"])


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_with_encrypt(case):
    check(case, "ordinary", "cpu", ["connections_use_tls", *CHECKS[-2:]], options=["--encrypt"])


@pytest.mark.soak
@pytest.mark.parametrize("learner", ["ordinary", "2x2"])
def test_by_broadcast_on_mock_gpus(case, learner):
    variables = on_mock_gpus.environment(gpus=8) | {"TESON_PYTHON": str(on_mock_gpus.PYTHON)}
    assert "corruption" not in check(case, learner, "cuda", CHECKS, variables)


@pytest.mark.soak
def test_checksums_tell_changes_in_the_highest_bits_of_words():
    import torch

    from teson.replicated.weights.tensors import checksum

    ones = torch.ones(2, dtype=torch.float64)
    assert checksum(ones) != checksum(-ones)
    masks = torch.zeros(500, 4000, dtype=torch.bool)
    masks[:, 7::8] = torch.eye(500, dtype=torch.bool)
    assert len(set(map(checksum, masks))) == len(masks)


def request_to(listener, is_encrypted):
    return Request(
        *listener.getsockname(), "right", is_encrypted, HANG_SECONDS, {}, Form(), None, None
    )


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_both_sides_must_know_the_secret(is_encrypted):
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        request = request_to(listener, is_encrypted)
        accepted = pool.submit(Connection.accept, listener, request)
        with pytest.raises(ConnectionError, match="does not know the secret"):
            Connection.to(request._replace(secret="wrong"), HANG_SECONDS)
        with pytest.raises(ConnectionError, match="does not know the secret"):
            accepted.result()


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_encryption_hides_the_bytes(is_encrypted):
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        request = request_to(listener, is_encrypted)
        accepted = pool.submit(Connection.accept, listener, request)
        with closing(Connection.to(request, HANG_SECONDS)) as sender:
            sender.send_value("the weights")
        with closing(accepted.result()) as receiver:
            assert receiver.has_message(HANG_SECONDS)
            with socket.socket(fileno=os.dup(receiver._socket.fileno())) as wire:
                assert (b"the weights" in wire.recv(1000, socket.MSG_PEEK)) != is_encrypted
            assert receiver.receive_value() == "the weights"
