"""The files of `log_metrics` have each call once, whatever a crash has left."""

import json
import struct

import pytest
import torch

from teson.common.encoding import codec
from teson.replicated import log_metrics, metrics

pytestmark = pytest.mark.one_process


def receipt(step, **numbers):
    return codec.encode({"metrics": [(step, numbers)]})


def test_damaged_lines_and_repeated_calls_are_dropped(tmp_path):
    log = metrics.MetricsLog(tmp_path)
    for call in 1, 2, 3:
        log.add(call, receipt(call, reward=call / 2, kl=float("nan")), is_read=False)
    with (tmp_path / "metrics.jsonl").open("ab") as file:
        file.write(b'[]\n{"call": 1}\n\xff\n{"step": 4, "ca')

    log = metrics.MetricsLog(tmp_path)
    log.open(end=3)
    for call in 2, 3:
        log.add(call, receipt(call, reward=7.0), is_read=False)
    lines = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    found = [each["metrics"] for each in lines]
    assert found == [{"reward": 0.5, "kl": None}, {"reward": 1.0, "kl": None}, {"reward": 7.0}]
    events = (tmp_path / "events.out.tfevents.logged").read_bytes()
    assert events.count(b"reward") == 3 and b"reward\x15" + struct.pack("<f", 7) in events


def test_mistakes_are_named(monkeypatch):
    monkeypatch.setattr(metrics.process, "is_running", lambda: False)  # Another test may start it.
    log_metrics(reward=torch.ones((), requires_grad=True))  # Outside an actor, nothing happens.
    for value in "1.5", torch.ones(2), None:
        with pytest.raises(TypeError, match="expected one number as reward"):
            log_metrics(reward=value)
    with metrics.collecting(lambda: 0, is_in_item=lambda: True):
        with pytest.raises(RuntimeError, match="return the numbers"):
            log_metrics(reward=1)
