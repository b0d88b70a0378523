"""A torchrun script on the second GPU, which saves after step 3 and then hangs within step 6."""

import os
import time

import torch

torch.cuda.set_device(1)
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
net = torch.nn.Linear(16, 16).cuda()
optimizer = torch.optim.AdamW(net.parameters(), fused=True)
resumes = os.path.exists("state.pt")
if resumes:
    for part, state in zip((net, optimizer), torch.load("state.pt")):
        part.load_state_dict(state)
for step in range(4 if resumes else 1, 8):
    net(torch.full((2, 16), step / 10, device="cuda")).square().mean().backward()
    if step == 6 and not resumes:
        time.sleep(3600)
    optimizer.step()
    optimizer.zero_grad()
    if step == 3:
        torch.save((net.state_dict(), optimizer.state_dict()), "state.pt")
