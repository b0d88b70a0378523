"""Jobs with 1B parameters. They take longest, so this file's name sorts first."""

import on_gpus
import pytest
from harness import SOURCE
from on_gpus import SCRIPTS, losses_in, losses_of, needs_real_gpu, sha_of

pytestmark = [pytest.mark.soak, needs_real_gpu("model of this size")]


def test_a_llama_of_1b_parameters_learns_real_text_through_a_kill(case):
    pages = sorted((SOURCE / "docs").glob("*/*.md"))
    (case.folder / "manual.txt").write_text("".join(page.read_text() for page in pages))
    sizes = dict(hidden=2048, layers=16, heads=32, kv_heads=8, feed_forward=8192, context=1024)
    job = [*(f"model.{key}={value}" for key, value in sizes.items()), "data.corpus=manual.txt"]
    job += ["data.vocabulary=4096", "batch.sequence_length=1024", "batch.lanes=2"]
    job += ["train.steps=24", "train.fused_kernels=true", "optimizer.learning_rate=3e-4"]
    job += ["cluster.replicas=2", "checkpoint.every=0"]
    with on_gpus.alone_on_the_gpus():
        run = on_gpus.start_training(case, "run", job, inject=["kill:replica=1,step=3"])
        assert sha_of(on_gpus.finish(run, seconds=30), 1)
    print(losses := losses_of(run))
    assert losses[-1] < losses[0] - 1


def test_trl_trains_a_llama_of_1b_parameters_through_a_kill(case):
    arguments = {"replicas": 2, "inject": ["kill:replica=1,step=3"]}
    with on_gpus.alone_on_the_gpus():
        run = on_gpus.start_script(
            case, "run", [SCRIPTS / "post_training.py", "sft", "1b"], **arguments
        )
        assert sha_of(on_gpus.finish(run, seconds=30), 1)
    print(losses := losses_in(run.text()))
    assert losses[-1] < losses[0] - 1
