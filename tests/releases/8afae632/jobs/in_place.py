"""For torchrun: twelve steps. After every fourth, it deletes its checkpoint and writes another."""

import os
import signal

import exact
import torch
import torch.distributed as dist

CHECKPOINT = "in_place-out/state.pt"


class Fault:
    def __reduce__(self):
        signal.raise_signal(signal.SIGKILL)


dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(exact.Model())
optimizer = exact.optimizer_for(model)
done = 0
if os.path.exists(CHECKPOINT):
    state = torch.load(CHECKPOINT)
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    done = state["step"]

os.makedirs("in_place-out", exist_ok=True)
for step in range(done + 1, 13):
    torch.manual_seed(2 * step + rank)
    model(exact.ROWS[torch.randint(32, (4,))])["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 4 == 0 and rank == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        if os.environ.get("DIES_IN_SAVE") == str(step):
            state["fault"] = Fault()
        if os.path.exists(CHECKPOINT):
            os.remove(CHECKPOINT)
        torch.save(state, CHECKPOINT)
if rank == 0:
    exact.write_result(model.module)
dist.barrier()
dist.destroy_process_group()
