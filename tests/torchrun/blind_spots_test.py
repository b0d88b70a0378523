"""If a library lacks what Tesón reads, the job goes on, and one warning says what is lost."""

import importlib
import sys

import pytest
from interpreter import needs
from torchrunning import SCRIPTS, TWO, expect, start

from teson.common.dependency import Dependency, losses, optional_groups
from teson.launch import compat
from teson.torchrun import patches


@pytest.mark.slow
@pytest.mark.forks("torch")
def test_each_loss_is_said_once(case):
    warnings = [
        "has no torch.distributed.distributed_c10d.ProcessGroup._get_sequence_number_for_group, "
        "so Tesón names no straggler",
        "cannot read the flight recorder of torch's backend 'gloo'",
        "does not know torch's backend 'Loopback'",
    ]
    script = [*TWO, SCRIPTS / "other_torch.py"]
    text = expect(start(case, *script, "counts", "recorder", "backend"), 0).text()
    assert [text.count(each) for each in warnings] == [1, 1, 1], text
    text = expect(start(case, *script, name="known"), 0).text()
    assert "has no" not in text and "backend" not in text and "in full" not in text, text


@pytest.mark.slow
def test_the_pinned_libraries_get_no_warning():
    needs("trl")
    modules = "trl.trainer.grpo_trainer torch.distributed.checkpoint.state_dict"
    for module in modules.split():
        importlib.import_module(module)
    assert not list(losses([*optional_groups(patches), *optional_groups(compat)]))


def test_names_are_checked_without_imports(tmp_path, monkeypatch):
    (tmp_path / "lib_x/deep").mkdir(parents=True)
    (tmp_path / "lib_x/__init__.py").write_text("__version__ = '1.10.0'")
    (tmp_path / "lib_x/deep/part.py").write_text("_kept = 1")
    monkeypatch.syspath_prepend(tmp_path)

    def lost(owner, names, since="0"):
        group = Dependency("lib_x", "1.2", {owner: names}, without="it is blind", since=since)
        return list(losses([group]))

    assert not lost("lib_x.moved", ""), "the script does not use the library"
    importlib.import_module("lib_x")
    assert lost("lib_x.moved", "") == [
        "this release of lib_x has no lib_x.moved, so it is blind. Tesón knows lib_x 1.2"
    ]
    assert not lost("lib_x.moved|lib_x.deep.part", "") and not lost("lib_x.deep.part", "_gone")
    assert "lib_x.deep" not in sys.modules

    importlib.import_module("lib_x.deep.part")
    assert not lost("lib_x.deep.part", "_kept")
    assert "has no lib_x.deep.part._gone," in lost("lib_x.deep.part", "_kept _gone", "1.9")[0]
    assert not lost("lib_x.deep.part", "_gone", since="1.11")


class Layer:
    """Like the models and layers of transformers, it uses no attribute in a plain method."""

    @property
    def loss(self):
        return self._loss

    def __init_subclass__(cls):
        cls.forward = lambda self: self._checkpoint()


def test_an_attribute_is_found_in_a_property_or_a_nested_function():
    def lacks(names):
        return Dependency("x", "1", {f"{__name__}:Layer": names}).first_missing()

    assert not lacks("self._loss self._checkpoint")
    assert lacks("self._loss self._gone") == f"{__name__}.Layer._gone"
