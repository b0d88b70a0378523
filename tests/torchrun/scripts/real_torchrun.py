"""torchrun itself, as a script, so that it can start as a fork."""

from torch.distributed.run import main

main()
