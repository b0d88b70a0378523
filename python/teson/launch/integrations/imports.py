"""Adapts libraries as the script imports them, since it may set their environment first."""

from __future__ import annotations

import importlib.abc
import importlib.util
import random
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Callable


def adapt_libraries(seed: int, is_sharded: bool) -> None:
    """Installs all integrations. A script that sets no seed gets `seed` on all workers."""

    def adapter(name: str, *arguments: Any) -> Callable[[Any], None]:
        module, _, function = f"{__package__}.{name}".rpartition(".")
        return lambda _: getattr(importlib.import_module(module), function)(*arguments)

    random.seed(seed)
    hooks = {
        "numpy.random": lambda module: module.seed(seed & 0xFFFFFFFF),
        "torch": adapter("torch.adapt", seed, is_sharded),
        "torch._dynamo": adapter("torch.adapt_dynamo"),
        "transformers.trainer": adapter("transformers.subclassing.adapt"),
        "transformers.modeling_utils": adapter("transformers.pretrained.adapt_models", is_sharded),
        "transformers.tokenization_utils_base": adapter("transformers.pretrained.adapt_tokenizers"),
        "transformers.processing_utils": adapter("transformers.pretrained.adapt_processors"),
        "peft.peft_model": adapter("peft.adapt"),
        "safetensors.torch": adapter("safetensors.adapt", is_sharded),
        "torchdata.stateful_dataloader": adapter("torchdata.adapt"),
    }
    AfterImport(hooks)


class AfterImport(importlib.abc.MetaPathFinder):
    """Calls each hook with the module of its name, as soon as that has been imported."""

    def __init__(self, hooks: dict[str, Callable[[Any], None]]) -> None:
        self._hooks = {name: hook for name, hook in hooks.items() if name not in sys.modules}
        self._finding: set[str] = set()
        sys.meta_path.insert(0, self)
        for name in hooks.keys() - self._hooks.keys():
            hooks[name](sys.modules[name])

    def find_spec(self, name: str, *_: Any, **__: Any) -> ModuleSpec | None:
        if name not in self._hooks or name in self._finding:
            return None
        self._finding.add(name)
        try:
            spec: Any = importlib.util.find_spec(name)
        finally:
            self._finding.remove(name)
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_adapt(module: ModuleType) -> None:
            execute(module)
            self._hooks.pop(name, lambda _: None)(module)

        spec.loader.exec_module = execute_and_adapt
        return spec  # type: ignore[no-any-return]
