"""What `teson launch` changes in peft."""

from teson.launch.compat import PEFT

from .transformers.pretrained import save_on_leader


def adapt() -> None:
    """Lets only the leader save an adapter."""
    save_on_leader(PEFT, "peft.peft_model:PeftModel")
