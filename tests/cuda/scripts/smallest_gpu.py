"""smallest_gpu.py TRACE: prints the bytes that a GPU needs for a trace of llama_8b.py.

That is more than the peak of tensors, by the fragmentation. It replays the allocations on torch's
allocator, under limits that rise by 1 %.
"""

import collections
import itertools
import json
import multiprocessing
import pathlib
import sys

import torch

events = json.loads(pathlib.Path(sys.argv[1]).read_text())
streams = collections.defaultdict(lambda: torch.cuda.Stream().cuda_stream)


def fits(limit):
    torch.cuda.set_per_process_memory_fraction(limit / torch.cuda.mem_get_info()[1])
    live = {}
    try:
        for address, size, stream in events:
            if size > 0:
                live[address] = torch._C._cuda_cudaCachingAllocator_raw_alloc(size, streams[stream])
            else:
                torch.cuda.caching_allocator_delete(live.pop(address))
        return True
    except torch.OutOfMemoryError:
        return False


limit = max(itertools.accumulate(size for _, size, _ in events))
# The mock uses no address twice, so one process would run out of them.
with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
    while not pool.apply(fits, [limit]):
        limit += limit // 100
print(limit)
