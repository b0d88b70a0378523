"""A user's module as the step loop needs it: weights in one array, gradients added to a buffer, random numbers from a seed."""

import ctypes
import fnmatch

import torch

from teson.loss import count_value
from teson.models.batches import open_batches
from teson.models.task import Task, build_module
from teson.models.user_code import seed_all


def floats_at(address, elements):
    return torch.frombuffer((ctypes.c_float * elements).from_address(address), dtype=torch.float32)


class Engine:
    def __init__(self, settings):
        torch.set_num_threads(settings["train.threads"])
        torch.use_deterministic_algorithms(True)
        torch.utils.deterministic.fill_uninitialized_memory = False
        self.threads = settings["train.threads"]
        self.bf16 = settings["train.compute"] == "bf16"
        self.module = build_module(settings)
        self.task = Task(self.module, settings)
        self.batches = open_batches(settings)
        self.parameters = {name: p for name, p in self.module.named_parameters() if p.requires_grad}
        buffers = list(buffers_of(self.module))
        self.averages = [buffer for buffer in buffers if any(fnmatch.fnmatchcase(buffer.name, pattern) for pattern in settings["model.averaged"])]
        self.constants = [buffer for buffer in buffers if buffer not in self.averages]
        for name, tensor in self.parameters.items():
            if tensor.dtype != torch.float32 or tensor.device.type != "cpu":
                raise TypeError(f"parameter {name} is {tensor.dtype} on {tensor.device}, expected torch.float32 on cpu")
        self.bound = None
        self.used = set()  # indices of the parameters that got a gradient in this pass
        for index, parameter in enumerate(self.parameters.values()):
            parameter.register_post_accumulate_grad_hook(lambda _, index=index: self.used.add(index))

    def layout(self):
        # Parameters first: a damaged gradient is looked for in them.
        return ([{"name": name, "shape": list(p.shape), "decay": p.dim() > 1, "averaged": False} for name, p in self.parameters.items()] +
                [{"name": b.name, "shape": list(b.tensor.shape), "decay": False, "averaged": True} for b in self.averages])

    def place(self, address, offsets, elements):
        """Moves parameters and running averages into the array at `address`."""
        self.elements = elements
        tensors = [*self.parameters.values(), *(buffer.tensor for buffer in self.averages)]
        self.places = [(offsets[i], tensor.shape) for i, tensor in enumerate(tensors)]
        views = self.views_of(floats_at(address, elements))
        with torch.no_grad():
            for parameter, view in zip(self.parameters.values(), views):
                old = parameter.data
                view.copy_(old)
                parameter.data = view
                # Should the module still look at the old place, its loss says so.
                old.fill_(float("nan"))
            self.kept = views[len(self.parameters):]
            for buffer, view in zip(self.averages, self.kept):
                view.copy_(buffer.tensor)
        return f"torch {torch.__version__}, {torch.backends.cpu.get_cpu_capability()}, {self.threads} threads"

    def views_of(self, flat):
        return [flat[offset:offset + shape.numel()].view(shape) for offset, shape in self.places]

    def batch_of(self, call):
        if not call.tokens:
            return self.batches.training(call.step, call.lane, call.microbatch) if call.gradient else self.batches.validation(call.step)
        parts = [torch.frombuffer((ctypes.c_int64 * (call.rows * call.width)).from_address(address), dtype=torch.int64).view(call.rows, call.width)
                 for address in (call.tokens, call.positions) if address]
        # A copy: the module may keep it.
        return torch.stack(parts) if call.positions else parts[0].clone()

    def run(self, call):
        """One pass: TesonPass of rank.cpp."""
        if not call.tokens and not call.gradient and call.step >= self.batches.validation_batches:
            call.loss = call.targets = 0
            return
        seed_all(call.seed)
        batch = self.batch_of(call)
        with torch.no_grad():
            for buffer, kept in zip(self.averages, self.kept):
                buffer.set(kept)
        if call.gradient:
            self.bind(call.gradient)
            self.used.clear()
            loss, count = self.forward(batch)
            self.backward(loss, count)
            self.collect()
            for index in range(len(self.parameters)):
                call.used[index] = index in self.used
        else:
            loss, count = self.evaluate(batch)
        call.loss, call.targets = loss.item() if count else 0, count

    def forward(self, batch):
        with torch.autocast("cpu", torch.bfloat16, enabled=self.bf16):
            total, count = self.task(batch)
        return total, count_value(count)

    def backward(self, loss: torch.Tensor, count: float) -> None:
        if count:
            loss.backward()
        elif loss.requires_grad:
            # The gradient of a mean over nothing may be NaN. All that counts is which parameters it reaches.
            self.module.zero_grad()
            loss.backward()
            self.module.zero_grad()

    def evaluate(self, batch):
        modes = [(module, module.training) for module in self.module.modules()]
        self.module.eval()
        try:
            with torch.no_grad():
                return self.forward(batch)
        finally:
            for module, training in modes:
                module.training = training

    @torch.no_grad()
    def orthogonalize(self, address, rows, columns):
        """Newton and Schulz' iteration, with the coefficients of Jordan et al. (2024)."""
        place = floats_at(address, rows * columns).view(rows, columns)
        x = place.T if rows > columns else place
        x = x / x.norm().clamp(min=1e-7)
        for _ in range(5):
            square = x @ x.T
            x = 3.4445 * x + (-4.7750 * square + 2.0315 * square @ square) @ x
        place.copy_(x.T if rows > columns else x)

    def bind(self, address):
        """From now on backward adds to the buffer at `address`."""
        if address != self.bound:
            views = self.views_of(floats_at(address, self.elements))
            self.gradients, self.growth = views[:len(self.parameters)], views[len(self.parameters):]
            self.bound = address
        for parameter, view in zip(self.parameters.values(), self.gradients):
            parameter.grad = view

    def collect(self):
        """Brings to the buffer what the pass has put elsewhere."""
        with torch.no_grad():
            for index, (parameter, view) in enumerate(zip(self.parameters.values(), self.gradients)):
                if parameter.grad is not view and parameter.grad is not None:
                    self.used.add(index)
                    view.add_(parameter.grad)
            for buffer, kept, grown in zip(self.averages, self.kept, self.growth):
                grown.add_(buffer.now() - kept)
        for buffer in self.constants:
            if buffer.has_changed():
                raise RuntimeError(f"the forward pass has changed the buffer {buffer.name}: replicas would come to differ, unless "
                                   "model.averaged names it")


class Buffer:
    """One of a module, which may change it or put another tensor in its place."""

    def __init__(self, name, owner, key):
        self.name, self.owner, self.key = name, owner, key
        self.tensor = self.now()
        self.version = self.tensor._version

    def now(self):
        return self.owner[self.key]

    def set(self, value):
        self.owner[self.key] = self.tensor
        self.tensor.copy_(value)

    def has_changed(self):
        return self.now() is not self.tensor or self.tensor._version != self.version


def buffers_of(module):
    for prefix, part in module.named_modules():
        for key, buffer in part._buffers.items():
            if buffer is not None:
                yield Buffer(f"{prefix}.{key}" if prefix else key, part._buffers, key)
