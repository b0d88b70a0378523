"""What a fork server imports. `@pytest.mark.forks("NAME")` selects the function import_NAME."""

# ruff: noqa: F401
import pathlib
import sys
from unittest import mock


def import_torch():
    import torch._dynamo  # Optimizers import it.
    import torch.export._trace


def import_transformers():
    import_torch()
    import safetensors.torch

    # Tesón patches this function only in the fork, after these libraries have taken it by name.
    def current_save_file(*arguments, **keywords):
        return safetensors.torch.save_file(*arguments, **keywords)

    with mock.patch("safetensors.torch.save_file", current_save_file):
        import peft
        from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaForCausalLM, Trainer


def import_trl():
    import_transformers()
    from trl import DPOTrainer, GRPOTrainer, SFTTrainer


def import_trl_for_mock_gpus():
    sys.modules["triton"] = None
    sys.path.append(str(pathlib.Path(__file__).parents[2] / "cuda/scripts"))
    import stand_ins

    # CUDA must not start before the fork.
    answers = dict(get_device_capability=lambda *_: (9, 0), is_available=lambda: True)
    with mock.patch.multiple("torch.cuda", **answers):
        stand_ins.bitsandbytes()
        import_trl()
