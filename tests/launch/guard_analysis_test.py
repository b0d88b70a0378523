"""How a guarded block is classified, and whose code a file is. No worker runs here."""

import ast
import importlib
import pathlib
import sys
import types

import pytest
from interpreter import PACKAGE

from teson.common.own_code import is_user_file

pytestmark = [pytest.mark.slow, pytest.mark.one_process]

IMPORTS = """
import collections, json, logging, os, sys, torch, tqdm, transformers
import torch.distributed as dist
from accelerate import Accelerator
from os import chdir as go
accelerator, trainer = object.__new__(Accelerator), object.__new__(transformers.Trainer)
model, logger = torch.nn.Sequential(torch.nn.Linear(1, 1)), logging.getLogger("any")
callbacks, history, bar = [], collections.defaultdict(list), tqdm.tqdm(disable=True)
x = p = 0
"""
BLOCKS = {
    "if m: print(x)": "LOGS",
    "if m: logger.info(x)": "LOGS",
    "if m: bar.update(1)\nuse(bar)": "LOGS",
    "if m: print(x, file=f)": "WRITES",
    "if m: f = open(p)\nf = 1\nuse(f)": "WRITES",
    "if m: f = open(p)\ndef g(f): use(f)": "WRITES",
    "if m: f = open(p)\nuse(f)": "PREPARES",
    "if m: f = open(p)\ndef g(): use(f)": "PREPARES",
    "if m: g()\ndef g():\n global f\n f = 1": "PREPARES",
    "if m: trainer.add_callback(c)": "PREPARES",
    "if m: callbacks.append(c)\nuse(callbacks)": "PREPARES",
    "if m: history['loss'].append(x)\nuse(history)": "PREPARES",
    "if m: n = 0\nn += 1": "PREPARES",
    "if m: import a, b\nb.f()": "PREPARES",
    "if m:\n import wandb\n wandb.init()": "PREPARES",
    "if m:\n import mlflow\n mlflow.register_model(p)": "WRITES",
    "if m: go(p)": "PREPARES",
    "if m: accelerator.init_trackers(p)": "PREPARES",
    "if m: transformers.logging.set_verbosity_info()": "PREPARES",
    "if m: transformers.utils.logging.set_verbosity_info()": "PREPARES",
    "if m: logging.getLogger().setLevel(1)": "PREPARES",
    "if m: model[0].register_forward_hook(g)": "PREPARES",
    "if m:\n ax = plot()\n ax.set_title(x)": "WRITES",
    "if not m: dist.barrier()": "BARRIER",
    "if not m: g()\ndef g(): dist.barrier()": "BARRIER",
    "if not m: sys.exit()\nsave()": "WRITES",
    "if m: model.merge_and_unload().save_pretrained(p)": "CHANGES_MODEL",
    "if m: model = model.half()": "CHANGES_MODEL",
    "if m:\n for w in model.parameters(): w.data.mul_(2)": "CHANGES_MODEL",
    "if m:\n for g in groups: g[0] = 1": "WRITES",
    "if m: trainer.train()": "EVERYWHERE",
    "is_main = m in (0, -1)": "EVERYWHERE",
    "main(not m)": "EVERYWHERE",
    "print(not m)": "LOGS",
}
NAMES = """publish register_model set_title init info update barrier early_exit enable_x
merge_adapter fill_ makedirs""".split()


@pytest.fixture
def launch_module(monkeypatch):
    pytest.importorskip("accelerate")
    pytest.importorskip("transformers")
    monkeypatch.syspath_prepend(PACKAGE)
    return lambda name: importlib.import_module(f"teson.launch.{name}")


@pytest.fixture
def block_of(launch_module, tmp_path):
    """Returns a function that runs a script up to its first use of `m`, and classifies that."""
    blocks = launch_module("main_process.blocks")

    class Found(BaseException):
        pass

    class Guard:
        def __bool__(self, *_):
            raise Found(blocks.find_block(sys._getframe(1))[1])

        __eq__ = __bool__

    def classify(text, preamble=""):
        path = tmp_path / f"{len(list(tmp_path.iterdir()))}.py"
        path.write_text(text + "\n")
        variables = {"__name__": "script", "m": Guard(), "main": lambda _: None}
        exec(IMPORTS + preamble, variables)
        with pytest.raises(Found) as found:
            exec(compile(text, str(path), "exec"), variables)
        return found.value.args[0]

    return classify


def test_guarded_blocks_are_told_apart(block_of, capsys):
    assert {text: block_of(text).kind.name for text in BLOCKS} == BLOCKS
    assert "teson:" not in capsys.readouterr().err


@pytest.mark.parametrize("base", ["object", "list", "torch.nn.Module"])
def test_the_name_of_a_scripts_function_decides_nothing(block_of, base):
    for name in NAMES:
        preamble = f"def {name}(*_): pass\nclass Own({base}): {name} = {name}\nown = Own()"
        for call in (name, f"own.{name}", f"Own.{name}"):
            block = block_of(f"if m: {call}(x)\nuse(own, Own)", preamble)
            assert (block.kind.name, block.reason, block.folders) == ("WRITES", "", ()), call


def test_only_an_unknown_call_in_a_repeated_block_needs_a_notice(block_of):
    assert not block_of("if m: transformers.logging.set_verbosity_info()").unknown
    text = "if m:\n accelerator.init_trackers(os.path.basename(p))\n if x:\n  upload()"
    assert block_of(text).unknown == {4}


def test_an_error_in_the_analysis_is_a_warning(block_of, launch_module, monkeypatch, capsys):
    monkeypatch.setattr(launch_module("main_process.blocks"), "effect_of", lambda *_: 1 / 0)
    assert block_of("if m: print(x)").kind.name == "EVERYWHERE"
    warning = capsys.readouterr().err
    assert "could not check the guard at 0.py:1" in warning and "ZeroDivisionError" in warning


def guards_in(path):
    """Yields the lines of the `if` statements that ask for a rank."""
    words = "main_process process_zero process_index local_rank should_save get_rank".split()
    text = path.read_text(errors="replace")
    if any(word in text for word in words):
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.If) and any(word in ast.unparse(node.test) for word in words):
                yield node.lineno


@pytest.mark.soak
@pytest.mark.parametrize("library", ["transformers", "trl", "peft", "accelerate"])
def test_every_guard_of_a_library_is_read(launch_module, library, capsys):
    blocks = launch_module("main_process.blocks")
    variables = {}
    exec(IMPORTS + "self = trainer", variables)
    folder = pathlib.Path(pytest.importorskip(library).__file__).parent
    places = [(path, line) for path in folder.rglob("*.py") for line in guards_in(path)]
    for path, line in places:
        code = types.SimpleNamespace(co_name="any", co_filename=str(path))
        frame = types.SimpleNamespace(
            f_code=code, f_lineno=line, f_globals=variables, f_locals={}, f_back=sys._getframe()
        )
        assert blocks.find_block(frame)[0] is frame, (path, line)
    assert places and "teson:" not in capsys.readouterr().err


def test_libraries_outside_site_packages_are_not_the_users_code(tmp_path, monkeypatch):
    files = {
        "my-packages/train.py": True,
        "target/tool/core.py": False,  # by `pip install --target`
        "target/train.py": True,
        "target/spack/core.py": False,  # Its metadata lists no files.
        "target/debian.py": False,
        "checkout/trl/__init__.py": False,  # on PYTHONPATH
        "checkout/trl/trainer/core.py": False,
        "checkout/examples/trl/train.py": True,
        "checkout/project/__init__.py": True,
    }
    for name in (*files, "target/tool-1.dist-info/RECORD"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("tool/core.py,sha256=0,0\n")
    for name in ("target/spack-1.dist-info", "checkout/project.egg-info"):
        (tmp_path / name).mkdir()
    (tmp_path / "target/python_debian-1.egg-info").mkdir()
    (tmp_path / "target/python_debian-1.egg-info/top_level.txt").write_text("debian\n")
    for folder in ("target", "checkout"):
        monkeypatch.syspath_prepend(tmp_path / folder)
    monkeypatch.delitem(sys.modules, "trl", raising=False)
    assert {name: is_user_file(str(tmp_path / name)) for name in files} == files
