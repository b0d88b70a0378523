"""The Python side of `teson torchrun`. Its controller is in teson/torchrun/.

node/ launches and watches the ranks of one host. The other modules run inside each rank, beside the
user's script, and rank.py installs them. docs/internals/architecture.md follows a failure through
all three parts. Nothing here needs a compiled module or a particular release of torch.

The modules share these terms:

- An *attempt* is one start of all ranks. Each restart begins a new attempt.
- The *resume check* compares the state after a restart with the state that the script saved. The
  result of that check is the *verdict*.
- A *stage* is one call of a framework's training loop, such as `Trainer.train`.
- A *kept* file is a backup of a file that the script has replaced or deleted (files/protection.py).
- A *snapshot* is an extra checkpoint that Tesón takes between the script's own (snapshots/).
"""
