"""A replicated actor trains with context or tensor parallelism."""

import pytest
import torch
from learners import call, error_of, events
from long_learner import LongLearner
from preparing import need


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["context", "tensor"])
def test_a_split_learner_has_the_weights_of_plain_python(case, spawn, kind):
    need("transformers")
    rows = [torch.arange(first, first + 11)[None] for first in (0, 7, 20)]
    plain = LongLearner()
    learner = spawn(LongLearner, options=[f"--{kind}-parallel=2"])
    assert call(learner.update, rows) == pytest.approx(plain.update(rows), abs=1e-5)

    labels = rows[0].clone()
    labels[0, -1] = 99  # Only the second worker has this token.
    assert type(error_of(learner.update, rows[:1], labels).exception) is IndexError
    assert not events(case.folder / "run", "failure")

    assert call(learner.update, rows) == pytest.approx(plain.update(rows), abs=1e-5)
    torch.testing.assert_close(call(learner.weights), plain.weights(), rtol=0, atol=1e-5)
