"""What `teson launch --shards` changes in torch and in Hugging Face's libraries."""

from __future__ import annotations

import functools
import os
import threading
from typing import Any


def adapt_torch(torch: Any) -> None:
    from .sharded_compile import compiling_whole
    from .sharded_tensor import ShardedTensor

    pid = os.getpid()

    def registered(_module: Any, _name: str, parameter: Any) -> None:
        from . import current

        if os.getpid() == pid and threading.current_thread() is threading.main_thread():
            sharding = current.job()._sharding
            assert sharding is not None
            sharding.take_early(parameter)

    torch.nn.modules.module.register_module_parameter_registration_hook(registered)
    torch.autograd.set_multithreading_enabled(False)  # Only the main thread can fetch.
    torch.compile = compiling_whole(torch.compile)
    # So that optimizers and clipping choose the kernels that they do for ordinary tensors.
    from torch.optim.optimizer import _foreach_supported_types as of_optimizers
    from torch.utils._foreach_utils import _foreach_supported_types as of_clipping

    of_optimizers.append(ShardedTensor)
    of_clipping.append(ShardedTensor)


def adapt_models(module: Any) -> None:
    """transformers would make room for the whole model on one GPU, and load ahead in threads."""
    os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"
    module.caching_allocator_warmup = lambda *_, **__: None
    load = module.PreTrainedModel.from_pretrained.__func__

    @functools.wraps(load)
    def from_pretrained(cls: Any, *arguments: Any, **keywords: Any) -> Any:
        from . import current

        if keywords.get("device_map") == "auto":
            keywords["device_map"] = str(current.job().device)
        return load(cls, *arguments, **keywords)

    module.PreTrainedModel.from_pretrained = classmethod(from_pretrained)


def adapt_safetensors(module: Any) -> None:
    """Its `save_file` needs all tensors of a file in memory at once."""
    from teson.models.mapped_file import write_safetensors

    from .sharded_tensor import ShardedTensor
    from .values import dense

    save, is_complete = module.save_file, module._is_complete
    names = {dtype: name for name, dtype in module._TYPES.items()}

    @functools.wraps(save)
    def save_file(tensors: dict[str, Any], filename: Any, metadata: Any = None) -> None:
        if not any(isinstance(each, ShardedTensor) for each in tensors.values()):
            save(tensors, filename, metadata)
            return
        order = sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))
        table = {name: (names[tensors[name].dtype], tensors[name]) for name in order}
        with open(filename, "wb") as file:
            write_safetensors(file, table, lambda name: dense(tensors[name]).cpu(), metadata)

    def covers_its_memory(tensor: Any) -> Any:
        is_sharded = isinstance(tensor, ShardedTensor)
        return tensor.nbytes == tensor.block.size if is_sharded else is_complete(tensor)

    module.save_file, module._is_complete = save_file, covers_its_memory
