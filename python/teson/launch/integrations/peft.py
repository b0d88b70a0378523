"""What `teson launch` changes in peft."""

from teson.launch.compat import PEFT

from .transformers.pretrained import save_once


def adapt() -> None:
    """Lets only the leader save an adapter."""
    PEFT.wrap("peft.peft_model:PeftModel.save_pretrained")(save_once)
