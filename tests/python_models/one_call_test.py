"""`teson.train(make_model, …)`, its data sets and batches, and `--debug`."""

import json
import os
import pty
import select
import signal
import sys
import textwrap

import harness
import pytest
from interpreter import MODEL_FILES, PYTHON, needs_python, needs_transformers, python

pytestmark = pytest.mark.forks("torch")

GUARD = 'if __name__ == "__main__":'
MODEL = "def make(width=4):\n    pass\n"
DEBUGGED = """
import torch

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(3, 1)

    def forward(self, x, y):
        error = super().forward(x) - y
        print("forward in", __import__("os").getpid())
        breakpoint()
        return error.square().mean()

def batch(step, lane, microbatch):
    return torch.ones(5, 3), torch.zeros(5, 1)
"""


def succeeds(case, *arguments):
    needs_python()
    done = python(case, *arguments)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]


@pytest.mark.slow
def test_a_data_set_trains_as_in_plain_pytorch_debugged_resumed_and_sharded(case):
    succeeds(case, MODEL_FILES / "one_call_job.py")


@pytest.mark.soak
def test_batches_of_every_form_give_the_loss_of_plain_pytorch(case):
    succeeds(case, MODEL_FILES / "task_checks.py", "torch")


@pytest.mark.slow
@pytest.mark.forks("transformers")
def test_transformers_models_need_no_loss_function(case):
    needs_transformers()
    succeeds(case, MODEL_FILES / "task_checks.py", "transformers")


def test_what_workers_could_not_import_is_refused_before_anything_starts(case):
    needs_python()

    def guarded(*lines, before=MODEL):
        return f"{before}\n{GUARD}\n" + textwrap.indent("\n".join(lines), "    ")

    train = "teson.train(make)"
    for name, source, words in [
        ("a.py", MODEL + train, "put the call under `if __name__"),
        ("a.py", guarded("teson.train(lambda: 1)"), "<lambda>, since it has no module-level"),
        ("a.py", guarded(MODEL, train, before=""), "make is set under `if __name__"),
        ("a.py", guarded("N = 2", train, before="N = 1\ndef make(): N"), "make uses N, which"),
        ("a.py", guarded(train, before=MODEL + "N = sys.argv[1]"), "without its command line"),
        ("a.py", guarded("teson.train(partial(make, object()))"), "but no object"),
        ("a.py", guarded("teson.train(make, loss=make)"), "loss: expected a callable"),
        ("a.py", guarded("teson.train(make, collate=len)"), "data.collate: needs data.dataset"),
        ("a.py", guarded("teson.train(make, batch_size=6, replicas=4)"), "a multiple of 4"),
        ("a.py", guarded("teson.train(make, steps=1, epochs=1)"), "steps or epochs"),
        ("a.py", guarded("teson.train('org/model')"), "init_from="),
        ("a.v2.py", guarded(train), "rename it"),
        ("-", guarded(train), "notebook"),
        ("a.py", guarded("import torch", "teson.train(torch.nn.ReLU())"), "not make_model()"),
    ]:
        source = f"import sys, teson\nfrom functools import partial\n{source}\n"
        if name != "-":
            (case.folder / name).write_text(source)
        done = python(case, name, "argument", input=source)
        assert done.returncode == 1 and words in done.stderr.splitlines()[-1], (source, done.stderr)
        assert not (case.folder / "runs").exists()


def test_pdb_stops_in_forward_and_ctrl_c_ends_it(case):
    needs_python()
    (case.folder / "net.py").write_text(DEBUGGED)
    (case.folder / "job.toml").write_text(
        f'model = {{module = "net.py:Net", python = {json.dumps(str(PYTHON))}}}\n'
        'data.function = "net.py:batch"\ntrain.steps = 100000000\n'
    )
    (temporary := case.folder / "temporary").mkdir()
    teson = str(harness.TESON.absolute())
    pid, terminal = pty.fork()
    if pid == 0:
        os.chdir(case.folder)
        environment = {**os.environ, "TMPDIR": str(temporary), "PYTHONBREAKPOINT": ""}
        os.execve(teson, [teson, "train", "job.toml", "--debug"], environment)

    def expect(text):
        seen = b""
        while text.encode() not in seen:
            assert select.select([terminal], [], [], harness.HANG_SECONDS)[0], seen
            try:
                seen += os.read(terminal, 4096)
            except OSError:
                raise AssertionError(f"it has ended without '{text}': {seen}") from None
        return seen.decode()

    try:
        assert f"forward in {pid}" in expect("(Pdb)")
        os.write(terminal, b"p error.shape\n")
        expect("torch.Size([5, 1])")
        os.write(terminal, b"import os; os.environ['PYTHONBREAKPOINT'] = '0'\n")
        os.write(terminal, b"continue\n")
        expect("step 2/")
        # pdb takes Ctrl-C after `continue`, to stop wherever the program is.
        os.write(terminal, b"\x03")
        expect("(Pdb)")
        os.write(terminal, b"quit\n")
        if sys.version_info >= (3, 14):
            expect("Quit anyway?")
            os.write(terminal, b"y\n")
        else:
            expect("BdbQuit")
    except BaseException:
        os.kill(pid, signal.SIGKILL)
        raise
    finally:
        os.waitpid(pid, 0)
        os.close(terminal)
    assert not (case.folder / "runs").exists()
    assert not list(temporary.glob("teson-debug-*"))


def test_debugging_is_refused_for_the_built_in_model(case):
    run = case.train(status=2, arguments=["--debug"])
    assert "--debug is for Python models, and this is the built-in model" in run.text()
    assert not run.folder.exists()
