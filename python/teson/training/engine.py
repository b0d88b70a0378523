"""A user's module as the step loop needs it: weights in one array, gradients added to a buffer, random numbers from a seed."""

import ctypes
from functools import partial

import torch
from torch.utils._pytree import tree_map

from teson.training.hf import add_lora
from teson.training.loss import count_value
from teson.moe import routing
from teson.training.models.batch_checks import RepeatedBatch
from teson.training.models.batches import open_batches
from teson.common.kernels.attention import use_cudnn_attention
from teson.common.devices import open_device, tensor_at
from teson.training.models.hooks.sharding import Sharding
from teson.training.models.hooks.buckets import Buckets
from teson.training.models.hooks.gradients import Gradients
from teson.training.models.hooks.overlap import reporting_backward
from teson.training.models.hooks.recompute import recompute_blocks
from teson.training.models.hooks.weights import Weights
from teson.training.models.lazy import initialize_lazy
from teson.training.models.mutation import ConstantBuffer, ParameterWatch, buffers_of
from teson.training.models.task import Task, build_for_training, build_module
from teson.training.models.user_code import evaluating, load, seed_all
from teson.common.problems import InputError
from teson.common.vector_math import choose_vector_kernels

CPU = torch.device("cpu")
CUDNN_ATTENTION_VERSION = 5  # job::cudnn_attention_version


class Engine:
    def __init__(self, settings, library):
        choose_vector_kernels(torch)
        torch.set_num_threads(settings["train.threads"])
        torch.use_deterministic_algorithms(True)
        torch.utils.deterministic.fill_uninitialized_memory = False
        self.settings, self.library = settings, library
        self.bf16 = settings["train.compute"] == "bf16"
        self.module, initial = build_for_training(settings, lambda: build_module(settings, add_lora))
        self.task = Task(self.module, settings)
        initialize_lazy(self.task, settings)
        self.batches = open_batches(settings)
        self.checked_batches = RepeatedBatch(self.batches, settings)
        self.buffers = list(buffers_of(self.module))
        averaged = routing.averaged_buffers(self.module, settings)
        self.averages = [buffer for buffer in self.buffers if buffer.name in averaged]
        self.weights = Weights(self.module, {buffer.name: buffer.tensor for buffer in self.averages}, initial, settings)
        if (recompute := settings["train.recompute"]) not in (None, "selective"):
            count = None if recompute == "full" else recompute
            recompute_blocks(self.module, (buffer.tensor for buffer in self.averages if averaged[buffer.name] is None), count)
        self.sharding = None

    def layout(self):
        return self.weights.layout()

    def place(self, place):
        self.device = open_device(place.device.decode())
        if self.device.type == "cuda" and (self.settings["train.version"] or 1) >= CUDNN_ATTENTION_VERSION:
            use_cudnn_attention()
        self.weights.place(place, self.device)
        self.constants = [ConstantBuffer(buffer) for buffer in self.buffers if buffer not in self.averages]
        self.gradients = Gradients(self.weights.trained + self.weights.averaged, self.device)
        if self.settings["model.loss"] and isinstance(loss := load(self.settings["model.loss"]), torch.nn.Module):
            loss.to(self.device)
        return f"torch {torch.__version__}, {torch.backends.cpu.get_cpu_capability()}, {self.settings['train.threads']} threads"

    def draw(self, index, first, count, address):
        # An evaluator draws frozen weights in the middle of a pass.
        with torch.autocast("cpu", enabled=False):
            self.weights.draw(index, first, tensor_at(address, count, torch.float32, CPU))

    def batch_of(self, call):
        if not call.tokens:
            return self.checked_batches.training(call.step, call.lane, call.microbatch) if call.training else self.batches.validation(call.step)
        parts = [torch.frombuffer((ctypes.c_int64 * (call.rows * call.width)).from_address(address), dtype=torch.int64).view(call.rows, call.width)
                 for address in (call.tokens, call.positions) if address]
        # A copy: the module may keep it.
        return torch.stack(parts) if call.positions else parts[0].clone()

    def run(self, call):
        """TesonPass of engines/hooks_pass.h."""
        if not call.tokens and not call.training and call.step >= self.batches.validation_batches:
            call.loss = call.targets = 0
            return
        self.weights.forget_initial(keep_frozen=not call.training)
        for entry in () if call.buckets else self.weights.entries:
            entry.refresh()
        watch = ParameterWatch(self.module, samples=not call.buckets)
        try:
            with watch.watching():
                loss, count = self.whole_pass(call)
            for buffer in self.constants:
                buffer.check(watch.exposed, call.training)
        except InputError:
            call.is_refused = True
            raise
        if call.training:
            self.weights.check_in_place()
            for index in range(len(self.weights.trained)):
                call.used[index] = index in self.gradients.used
        call.loss, call.targets = loss.item() if count else 0, count

    def whole_pass(self, call):
        if not call.buckets:
            self.gradients.begin(call.gradient)
            loss, count = self.one_pass(call)
            if call.training:
                self.gradients.collect(range(len(self.weights.trained) + len(self.averages)))
        else:
            if self.sharding is None:
                buckets = Buckets(self.library, call, self.weights.entries, self.gradients)
                self.sharding = Sharding(self.module, self.weights, self.gradients, buckets, self.settings)
            loss, count = (self.sharding.train if call.training else self.sharding.evaluate)(call, lambda: self.one_pass(call))
        return loss, count

    def one_pass(self, call):
        seed_all(call.seed)
        if self.device != CPU:
            torch.manual_seed(call.seed)
        self.library.teson_set_loading(True)
        try:
            batch = self.batch_of(call)
        finally:
            self.library.teson_set_loading(False)
        if self.settings["data.function"]:
            call.samples = self.task.batch_size(batch)
        if self.device != CPU:
            batch = tree_map(lambda part: part.to(self.device) if hasattr(part, "to") else part, batch)
        with torch.no_grad():
            before = [entry.tensor.clone() for entry in self.weights.averaged]
            for buffer, value in zip(self.averages, before):
                buffer.set(value)
        if not call.training:
            return self.evaluate(batch)
        routed = routing.Routing(self.weights.layers)
        with routed.counting():
            loss, count = self.forward(batch)
        self.backward(loss, count, call.listener)
        tokens = self.report_routing(routed, call) if self.weights.layers else {}
        # In the gradient stands by how much the pass has changed a running average.
        for buffer, entry, value in zip(self.averages, self.weights.averaged, before):
            is_bias = entry.balances is not None
            entry.tensor.grad = routing.excess(tokens[entry.balances], value) if is_bias else (buffer.now().detach() - value).float()
        return loss, count

    def report_routing(self, routed: routing.Routing, call: "ctypes.Structure") -> "dict[torch.nn.Module, torch.Tensor]":
        """Returns the tokens of each layer's experts, if their biases follow them."""
        totals = routed.totals()
        tensor_at(call.routing, len(totals), torch.float32, CPU).copy_(totals)
        return routing.counts_to_balance(totals, self.weights.layers) if self.settings["train.router_bias_rate"] else {}

    def forward(self, batch):
        # The cache would hold a copy of every weight until the forward pass ends.
        with torch.autocast(self.device.type, torch.bfloat16, enabled=self.bf16, cache_enabled=False):
            total, count = self.task(batch)
        return total, count_value(count)

    def backward(self, loss: torch.Tensor, count: float, listener: "int | None") -> None:
        if not count:
            # The gradient of a mean over nothing may be NaN.
            self.gradients.discard()
            if not loss.requires_grad:
                return
        # On one thread autograd's order is fixed, also on a device.
        with torch.autograd.set_multithreading_enabled(False):
            if self.sharding:
                self.sharding.begin_backward(loss)
            if listener and count:
                report = partial(self.library.teson_report_final, ctypes.c_void_p(listener))
                reporting_backward(loss, self.weights.trained, self.gradients, lambda index: report(ctypes.c_size_t(index)))
            else:
                loss.backward()

    def evaluate(self, batch):
        with evaluating(self.module), torch.no_grad():
            return self.forward(batch)

    @torch.no_grad()
    def orthogonalize(self, address, rows, columns):
        """Newton and Schulz' iteration, with the coefficients of Jordan et al. (2024)."""
        place = tensor_at(address, rows * columns, torch.float32, CPU).view(rows, columns)
        x = place.T if rows > columns else place
        x = x / x.norm().clamp(min=1e-7)
        for _ in range(5):
            square = x @ x.T
            x = 3.4445 * x + (-4.7750 * square + 2.0315 * square @ square) @ x
        place.copy_(x.T if rows > columns else x)
