"""Runs a job's rounds together with the other workers of `teson launch`."""

from __future__ import annotations

import ctypes
import os
import random
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch

from teson.common.devices import has_nondeterministic_attention, open_device, tensor_at
from teson.common.encoding.arrays import MEMORY
from teson.common.kernels.attention import use_cudnn_attention
from teson.launch import Refusal
from teson.launch.files import appends
from teson.launch.files.one_writer import writer
from teson.launch.files.open_logs import OpenLogs, without_logs
from teson.launch.profiling import recorder
from teson.launch.profiling.recorder import Phase
from teson.launch.runtime import determinism, kernels, native, notes, settings
from teson.launch.runtime.heap import map_large_blocks
from teson.launch.runtime.journals import blocks, rollback
from teson.launch.runtime.process import (
    Process,
    is_deterministic,
    is_main_thread,
    run_exit_handlers,
)
from teson.launch.runtime.settings import describe_edits, source_digests
from teson.launch.splitting import group as split_group
from teson.launch.state.values import ValueReader, ValueWriter, hash_text
from teson.launch.tensor.shard_group import ShardGroup
from teson.launch.tensor.sharded_tensor import ShardedTensor
from teson.launch.tensor.torch_calls import TorchCalls
from teson.notices import (
    Accepted,
    AsUnderTorchrun,
    Cost,
    NotChecked,
    Notice,
    accepts_changes,
    show,
)

from . import gpu_memory
from .rounds import (
    UNREPEATABLE,
    Claims,
    Item,
    LaneBuffer,
    Round,
    RoundKind,
    Script,
    T,
    Version,
    Workers,
)
from .sharding import ParameterSharding
from .window_budget import WindowBudget
from .witness import Witness

_APPENDS_NAMED = 8


def _claims(claims: Claims) -> bytes:
    """Encodes the claims as lines of a name, a tab and a value."""
    lines = (f"{name}\t{value}".replace("\n", " ") + "\n" for name, value in claims.items())
    return "".join(lines).encode(errors="replace")


class Quorum(Workers):
    """The workers of `teson launch`, which coordinate through the native library.

    An exception in an item ends this worker, since the other workers would not see the exception.
    """

    may_restart = True

    def __init__(self, process: Process) -> None:
        self._process = process
        self._library = process.library
        self._named = set()
        notes.release_waiting()
        self.device = self._open_device()
        config = process.settings
        self.replicas = config["cluster.replicas"]
        self.shards = process.shards
        self.split_degree = process.split_degree
        self.lanes = config["script.lanes"]
        self.lanes_max = config["batch.lanes"]
        self.expert_parallel = config["cluster.expert_parallel"]
        self.router_bias_rate = config["train.router_bias_rate"]
        self.replayed_step = process.replayed_step
        self.sharding: ParameterSharding | None = None
        if self.shards > 1:
            group = ShardGroup(self._library, process.shard, self.shards, self._check_caller)
            self.sharding = ParameterSharding(
                group,
                config["cluster.prefetch_mb"],
                self.expert_parallel or 1,
                config["cluster.buckets"],
            )
            self._windows = WindowBudget(self, self.sharding, config["train.memory_budget"])
            map_large_blocks()
        if self.split_degree > 1:
            rank = process.shard % self.split_degree
            cuts_layers = config["cluster.tensor_parallel"] > 1
            split_group.current = split_group.SplitGroup(
                self._library, rank, self.split_degree, cuts_layers
            )
        self.step = self._rounds = 0
        self.leads = self.has_leader = self.rehearses = self._has_ended = False
        self._is_in_callback = False  # The native side cannot be called from within itself.
        self._lent: list[torch.Tensor] = []  # the tensors that are lent to the checkpoint writer
        self._logs = OpenLogs()
        self._appended: set[str] = set()  # the files with a warning about repeated appends
        self._is_gpu = self.device.type == "cuda"
        host_bytes = self._library.teson_script_host_memory() // min(self.count, 8)
        self._memory = gpu_memory.LaneMemory(self, host_bytes)
        self._must_repeat = self._is_gpu and config["cluster.audit_cost"] > 0
        if self._is_gpu and (count := torch.cuda.device_count()) != 1:
            raise Refusal(
                f"a worker sees {count} GPUs; the script must not change which are visible"
            )

    def _open_device(self) -> torch.device:
        device = torch.device("cpu")
        self._torch_calls = None  # Native code uses these callbacks until the process exits.
        if self._process.settings["train.device"] == "cuda":
            kind = "privateuseone" if os.environ.get("TESON_DEVICE_PLUGIN") else "cuda"
            device = open_device(f"{kind}:{self._library.teson_script_claim_gpu()}")
            self._torch_calls = TorchCalls(device).table(self._process)
            if kernels.takes_newest() and is_deterministic():
                use_cudnn_attention()
        self._library.teson_script_open_device(self._torch_calls)
        return device

    def plan_memory(self, tensors: Collection[torch.Tensor], items: int, elements: int) -> None:
        waves = -(-min(items, self.lanes_max) // self.items_at_once)
        self._memory.begin_step(elements, waves)
        if self.sharding:
            self._windows.before_step(tensors)
            problem = "in cluster.buckets matches no module with parameters; correct or remove it"
            self.warn_once(self.sharding.unmatched_buckets, Cost(problem))
        if self._is_gpu and not self._process.memory_advice:
            advice = gpu_memory.advice(tensors, self.device, self.shards)
            self._process.memory_advice = advice
            gpu_memory.check_host(tensors, self.shards, self._library.teson_script_host_memory())
            if self._process.is_first_try:
                gpu_memory.check_room(self.device, elements, advice)

    def join(self, script: Script) -> ValueReader | None:
        self._barrier()
        self._process.end_startup()
        self._script = script
        # The copy is made now, since a restarted worker joins before reading any later file.
        self._settings = dict(settings.current)
        callbacks = (kind(self._native_callback(name)) for name, kind in native.CALLBACKS.items())
        self._callbacks = native.Script(*callbacks)
        arithmetic = f"torch {torch.__version__}, {torch.backends.cpu.get_cpu_capability()}"
        if self.device.type == "cuda":
            arithmetic += f", {torch.cuda.get_device_name(self.device)}"
        arithmetic += f", {torch.get_num_threads()} threads"
        if self.split_degree > 1:
            arithmetic += f", {split_group.current.option} {self.split_degree}"
        if not is_deterministic():
            arithmetic += ", nondeterministic kernels"
            show(Accepted("--no-deterministic: audits and repeatable bits are off"))
        self.arithmetic = arithmetic
        self._witness = Witness(self._process, arithmetic, script.fingerprint)
        self._sources = source_digests(self._process.settings["script.command"])
        parameters = sum(each.numel() for each in script.trainable())
        parts = self._library.teson_script_join(self._callbacks, arithmetic.encode(), parameters)
        self._refresh_status()
        if not parts:
            return None
        sizes = [self._library.teson_script_part_size(part) for part in range(parts)]
        group = self.sharding.group if self.sharding else None
        return ValueReader(self._library.teson_script_read, sizes, self.device, group)

    def resume(self, saved: ValueReader) -> None:
        self.begins_branch = self._library.teson_script_begins_branch()
        if self.begins_branch:  # It has no witness, and is meant to differ.
            self.applies_edits = True
            changes = settings.changes(saved.skeleton["settings"], self._settings)
            self._witness.warnings += map(Accepted, changes.values())
            self._process.output.is_replaying = True
            return
        if edits := describe_edits(self._sources, saved.skeleton["sources"]):
            self._library.teson_script_note(f" (note: {edits})".encode(errors="replace"))
            self._witness.warnings.append(NotChecked(edits))
        self._compare_settings(saved.skeleton["settings"])
        if self._process.is_following:  # The native side checks a follower against the leader.
            self._flush_warnings(speaks=True)
        elif self.replayed_step is None and self.has_witnesses:
            self._witness.check(self.step, self.of_shards)
        if not saved.skeleton["is_repeatable"]:
            self._witness.doubt = "the release that saved it rounded and seeded differently"
        self._process.output.is_replaying = True

    def _compare_settings(self, saved: settings.Settings) -> None:
        """Raises Refusal for a changed setting, unless the setting is free or the user accepts."""
        changes = settings.changes(saved, self._settings)
        text = "; ".join(changes.values())
        is_resume = not self._process.is_following
        is_accepted = is_resume and accepts_changes()
        if not is_accepted and not all(map(settings.is_free, changes)):
            raise Refusal(
                f"{text}. Undo that, resume the run with --accept-changes, or begin again with "
                "--start-anew"
            )
        self.applies_edits = is_accepted or (is_resume and bool(changes))
        if self.applies_edits:
            self._witness.doubt = "the run takes the changes"
            self._witness.warnings += map(Accepted, changes.values())

    def go_live(self, rounds: int) -> None:
        """An actor's calls are repeated from its journal, which has its own rules for files."""
        if rollback.current and self.has_witnesses:
            rollback.current.go_live(rounds, self.step + self.empty_steps)
        if blocks.current and not self._process.is_following:
            blocks.current.discard_all()

    def boundary(self, rounds: int) -> None:
        """The native side may save here, admit a replacement, or stop the run.

        The last step's witness is completed first, since a save begins a new one. Logs are flushed
        before the save, so that they hold every line up to the saved step."""
        self._barrier()
        self._witness.at_boundary()
        if self.rehearses:
            self._end_rehearsal_if_over()
            return
        self._rounds = rounds
        self._process.output.is_replaying = False
        if self.leads:
            self._flush_warnings(speaks=True)
        self._logs.flush(self._is_repeated)
        self._name_appends()
        step = self.step + self.empty_steps
        if step >= self._process.settings["train.steps"]:  # The run stops within the boundary.
            recorder.current.finish(step)
        recorder.current.at_boundary(step, self._profiled, self._script.models)
        with recorder.current.phase(Phase.BOUNDARY):
            self._library.teson_script_boundary()
        self._lent = []
        self._refresh_status()
        self._logs.flush(self._is_repeated)
        if self.rehearses and self.has_witnesses:
            self._witness.record(self.step, writes=self.leads)
            self._process.output.is_replaying = True

    def enter_loop(self, objects: Iterable[object]) -> None:
        self._logs.add(objects)

    def leave_loop(self) -> None:
        recorder.current.finish(self.step + self.empty_steps)
        self._witness.close()
        self._end_rehearsal_if_over()

    def _end_rehearsal_if_over(self) -> None:
        """Exits the process once the step after a stop has completed its witness."""
        if self.rehearses and not self._witness.is_active:
            self.end()

    def _flush_warnings(self, speaks: bool) -> None:
        for text in self._witness.warnings if speaks else ():
            self.warn(text)
        self._witness.warnings.clear()

    def run(self, round_: Round) -> list[bytes]:
        """The witness sees the items before they are computed, and may end a rehearsal there: the
        process then exits, before a `job.once` could write anything."""
        self._barrier()
        if self._is_gpu and is_deterministic() and torch.backends.cudnn.benchmark:
            torch._C._set_cudnn_benchmark(False)
            show(Cost("cudnn.benchmark needs --no-deterministic, so it is off"))
        digests = round_.item_digests()
        self._witness.before(round_, digests, self.rehearses)
        self._end_rehearsal_if_over()
        skipped = self._witness.skipped_value(round_) if self.rehearses else None
        values = [skipped] if skipped else self._run(round_, digests)
        if round_.kind == RoundKind.once and round_.runs_script:
            values = [self._witness.repeated(values[0])]
        if round_.kind not in (RoundKind.accumulate, RoundKind.map):
            self.settle(round_, values, None)
        return values

    def settle(self, round_: Round, values: list[bytes], gradient_digest: int | None) -> None:
        """The witness must not see a discarded pass, which depends on the number of workers."""
        if gradient_digest is not None:
            self._witness.on_gradient(gradient_digest)
            if rollback.current:
                rollback.current.end_step()
        self._witness.after(round_, values, self.step)
        self._end_rehearsal_if_over()
        self._flush_warnings(self.leads)

    def first_version(self) -> int:
        # The note is named after version 1, which stored True in the note.
        return notes.agree(
            "rounds_embeddings", lambda: 0 if kernels.has_begun() else Version.LATEST
        )

    def first_count(self) -> int:
        count = int(os.environ.get("TESON_CHECK") or self.items_at_once)
        if "lanes=given" in self._process.settings["script.options"]:
            count = 1
        return notes.agree("workers", lambda: 0 if self.replayed_step else count)

    def broadcast(self, round_: Round) -> list[bytes]:
        self._barrier()
        return self._run(round_, [0])

    def load(self, round_: Round) -> list[bytes]:
        self._barrier()
        return self._run(round_, [0] * len(round_.items))

    @contextmanager
    def guard_in_loop(self, place: str) -> Iterator[bool]:
        journals = blocks.current
        if self._is_in_callback or not journals:
            yield self.leads
            return
        names = journals.next_block(self._rounds)
        key = hash_text(f"{place} {names[0]}")
        self._barrier()
        has_led = self.leads
        self.has_leader = True
        is_in_turn = self._library.teson_script_reach_guard(key)
        self._refresh_status(repeats_block=True)
        if not is_in_turn:
            yield False
            return
        if self.leads and not has_led:
            journals.take_back(*names)
            self._align_logs()

        has_raised = True
        try:
            with journals.recording(names[0]):
                yield self.leads
            has_raised = False
        finally:
            # After an exception the others wait on, since that exception may end this worker.
            if not any(self.of_shards(has_raised)):
                self._logs.flush(self._is_repeated)
                self._library.teson_script_leave_guard(key)
                journals.discard(but=names[0])

    def of_shards(self, value: T) -> list[T]:
        return self.sharding.group.barrier(value) if self.sharding else [value]

    def _run(self, round_: Round, digests: list[int]) -> list[bytes]:
        with writer.current.in_round(self._rounds + 1) if writer.current else nullcontext():
            with recorder.current.phase(Phase.ROUND):
                return self._run_natively(round_, digests)

    def _run_natively(self, round_: Round, digests: list[int]) -> list[bytes]:
        """Passes a round to the native side, and returns the items' results.

        The native side calls the `on_` methods below, and handles lost peers before returning."""
        self._logs.flush(self._is_repeated)
        self._name_appends()
        self._round = round_
        count = len(round_.items)
        left = round_.steps_left
        items = (ctypes.c_uint64 * count)(*digests)
        self.has_leader = True
        planned = 0 if left is None else self.step + 1 + left
        self._library.teson_script_round(
            native.Round(
                round_.kind,
                _claims(round_.claims),
                items,
                count,
                round_.elements,
                planned,
                left == 0,
            )
        )
        self._barrier(has_met=True)
        values = self._values()
        del self._round
        self._rounds += 1
        if blocks.current:
            blocks.current.end_round(self._rounds)
        self._refresh_status()
        self._announce_round()
        # `teson replay` stops here, before the script saves its results.
        if self.step == self.replayed_step:
            self.boundary(self._rounds)
        return values

    def _announce_round(self) -> None:
        for listener in self._process.round_listeners:
            listener(self._rounds, self.leads)

    def end(self) -> None:
        """Waits until all workers have ended the script, and exits the process."""
        self._barrier()
        self._name_appends()
        if writer.current:
            writer.current.end_writes()
        self._has_ended = True
        self._library.teson_script_end(_claims({"call": "the end of the script"}))

    def warn(self, notice: Notice) -> None:
        if self._process.shard == 0:
            self._process.warn(notice)

    @contextmanager
    def repeating(self) -> Iterator[None]:
        with self._process.output.item(is_audit=True):
            yield
        appends.current.end_stretch()
        self._barrier()

    @contextmanager
    def computing_all(self) -> Iterator[bool]:
        self._barrier()
        self._name_appends()
        leads = self.leads if self.has_leader else self._process.is_first_worker
        writes = leads and not self._is_repeated
        if writes:
            self._align_logs()
        yield writes
        appends.current.end_stretch()
        self._barrier()

    @contextmanager
    def ending_at_refusal(self) -> Iterator[None]:
        try:
            yield
        except Refusal as refusal:
            if self.call:  # A replicated actor's caller gets the error.
                raise
            self._process.fail(refusal)

    def without_appends(self) -> AbstractContextManager[None]:
        return self._logs.without_appends()

    def report_validation_loss(self, loss: float) -> None:
        self._library.teson_script_validation_loss(loss)

    def _barrier(self, has_met: bool = False) -> None:
        """Waits for the other shards of this replica, unless it `has_met` them in a round."""
        self._check_caller()
        if rollback.current:
            rollback.current.stamp()
        if self.sharding:
            self.sharding.barrier(has_met)

    def _check_caller(self) -> None:
        """Ends the startup phase, and raises Refusal outside the main thread.

        Every wait for other workers begins with this call, which releases workers that wait at a
        guard."""
        notes.end_startup()
        if not is_main_thread():
            raise Refusal(
                "only the script's main thread may call the job, or read sharded parameters"
            )

    def _refresh_status(self, repeats_block: bool = False) -> None:
        """Reads the step and this worker's role, which any native call may have changed.

        Call it after each such call, and before any code of the script runs. A new leader completes
        its predecessor's files here, which that code may read."""
        status = native.WorkerStatus()
        self._library.teson_script_standing(status)
        self.step = status.step - status.empty_steps
        self.empty_steps = status.empty_steps
        self.leads = status.leads
        self._process.is_following = status.follows
        self.rehearses = status.rehearses
        self._profiled = range(status.first_profiled, status.last_profiled + 1)
        self._process.output.move_on(status.incarnation, self._rounds, self.leads)
        if writer.current and self.has_leader:
            writer.current.set_leads(self.leads and not self.rehearses, repeats_block)
        for listener in self._process.leader_listeners if self.has_leader else ():
            listener(self.leads and not self.rehearses)

    def _values(self) -> list[Any]:
        """Returns bytes. A poll's call may be large, so a poll gives views, until the next poll."""
        is_poll = self._round.kind == RoundKind.poll
        views = []
        size = ctypes.c_size_t()
        for index in range(len(self._round.items) + is_poll):
            address = self._library.teson_script_value(index, size)
            views.append(MEMORY[address : address + size.value])
        return views if is_poll else [view.tobytes() for view in views]

    def _native_callback(self, name: str) -> Callable[..., None]:
        """Wraps a method of native.CALLBACKS."""
        is_in_round = name in ("on_compute", "on_take_gradient", "on_digests")

        def call(*arguments: Any) -> None:
            was_in_callback = self._is_in_callback
            self._is_in_callback = True
            with recorder.current.phase(Phase.BOOKKEEPING) if is_in_round else nullcontext():
                answer = getattr(self, name)(*arguments)
            self._is_in_callback = was_in_callback
            if answer is not None:
                self._library.teson_script_answer(answer, len(answer))

        return self._process.callback(call)

    def _flat(self, address: int) -> torch.Tensor:
        if address in self._memory.held:
            return self._memory.held[address]
        return tensor_at(address, self._round.elements, torch.float32, self.device)

    def on_compute(self, pointer: Any) -> bytes:
        """Computes one item. A GPU worker first checks, once, that it can repeat a gradient."""
        given = pointer.contents
        self._refresh_status()
        listener: Any = None
        if given.listener:
            on_final = partial(self._library.teson_script_final, given.listener)
            listener = SimpleNamespace(on_final=on_final)
        gradient = self._memory.open if self._round.take_gradient else None
        if given.gradient:
            gradient = LaneBuffer(partial(self._flat, given.gradient))
        item = Item(given.index, gradient, given.is_first, listener, given.ranks, given.is_audit)
        if self._must_repeat and self._round.repeat:
            self._must_repeat = False
            with self._process.output.item(is_audit=True):
                names = self._round.repeat(item)
            determinism.record()
            if names and determinism.has_repeatable_bits():
                self._report_unrepeatable(names)
        if not self._is_repeated:
            self._align_logs()
        if self.call:
            self.call.is_in_audit = given.is_audit
        # Of the workers that split a microbatch, only the first prints and logs.
        is_copy = self._process.shard % self.split_degree > 0
        if is_copy:
            self._logs.flush(is_repeating=True)
        logs = without_logs(()) if is_copy else nullcontext()
        with self._process.output.item(given.is_audit or is_copy), logs, self._journal_of_round():
            result = self._round.compute(item)
        self._logs.flush(self._is_repeated)
        appends.current.end_stretch()  # No other worker has run this item.
        if rollback.current:
            rollback.current.stamp()
        if gradient:
            self._memory.end_pass()
            if self.sharding:
                self._windows.note_peak()
        determinism.record()
        return UNREPEATABLE if given.is_audit and not determinism.has_repeatable_bits() else result

    def _journal_of_round(self) -> AbstractContextManager[None]:
        """The function of `job.once` runs again if the leader dies before the round has ended."""
        is_once = self._round.kind == RoundKind.once and self._process.shard == 0
        if is_once and blocks.current and self.has_witnesses and self._process.has_peers:
            return blocks.current.repeating(f"once.{self._rounds}")
        return nullcontext()

    @property
    def _is_repeated(self) -> bool:
        """Whether the leader has taken this step already, or a later session will take it again."""
        return self._process.is_following or self.rehearses

    def _name_appends(self) -> None:
        """Warns of files that a worker other than the leader has appended to.

        Guards are false on such a worker, so the code is unguarded, and the leader appends the same
        lines."""
        paths = appends.current.end_stretch()
        if self.leads or not self.has_leader:
            return
        for path in set(paths) - self._appended:
            if test := appends.current.rank_test:
                self.stop_unless_accepted(
                    f"every worker appends to {path!r}, since the test of the rank at {test} is "
                    "true on all of them. Put the write directly under `if rank == 0:`"
                )
            if len(self._appended) < _APPENDS_NAMED:  # There may be a new file in every step.
                self._appended.add(path)
                problem = (
                    f"every worker runs the code that appends to {path!r}, as under torchrun, so "
                    "each line is written several times"
                )
                notes.agree(("appends", path), partial(self._warn_of_file, problem))

    def _align_logs(self) -> None:
        for name in set(self._logs.align()) - self._named:
            self._named.add(name)
            self._warn_of_file(
                f"workers write different text to {name!r}, and overwrite each other's"
            )

    def _warn_of_file(self, problem: str) -> None:
        remedy = "Write to it only on the main process (docs/reference/launch.md#the-main-process)"
        self._process.warn(AsUnderTorchrun(f"{problem}. {remedy}"))

    def on_take_buffer(self, buffer: Any) -> None:
        buffer[0] = self._memory.hold(self._memory.open.flat)

    def on_offload_if_full(self, buffer: Any) -> None:
        buffer[0] = self._memory.offload_if_full(buffer[0])

    def on_free_buffer(self, address: int) -> None:
        self._memory.free(address)

    def _report_unrepeatable(self, names: list[str]) -> None:
        text = (
            f"the same microbatch gave two different gradients. The last parameter that differs is "
            f"{names[-1]}, so a kernel in or after its layer is nondeterministic, unless the GPU "
            "is faulty. Replace that kernel, or give --no-deterministic"
        )
        if has_nondeterministic_attention():
            text += (
                f". On this GPU, the attention of torch {torch.__version__} may be that kernel: "
                "install torch 2.13 or later"
            )
        if self.replicas == 1:
            raise Refusal(text)
        self.warn(NotChecked(text))  # An audit can tell such a kernel from a faulty GPU.

    def on_take_gradient(self, address: int, metrics: Any) -> None:
        """Gives the script the committed sum, and fills in the step's metrics."""
        assert self._round.take_gradient is not None
        self._process.may_not_fit = self._process.is_first_try
        self._process.is_first_try = False
        metrics[0] = self._round.take_gradient(self._flat(address), self._values())
        if self.call and not metrics[0].is_empty:
            self.call.outcome.gradients.append(metrics[0].gradient_digest)

    def on_digests(self, all_tensors: bool) -> bytes:
        return _claims(self._script.digests(all_tensors))

    def on_fingerprint(self) -> bytes:
        return _claims(self._script.fingerprint())

    def _packed(self) -> ValueWriter:
        """Returns the state to save, and starts the witness of the step after it."""
        if self.has_witnesses:
            self._witness.record(self.step, writes=self._process.shard == 0)
            if rollback.current and self._process.shard == 0:
                rollback.current.begin(self._rounds, self.step + self.empty_steps)
        state = self._script.save() | {"sources": self._sources, "settings": self._settings}
        packed = ValueWriter(state, "the kept state", keeps_shards=True)
        if self.sharding:
            self.sharding.group.expect_equal(packed.sharded_sizes())
        return packed

    def on_save(self) -> None:
        packed = self._packed()
        packed.write(self._library.teson_script_allocate(packed.size))

    def on_lend(self) -> None:
        self._lent = list(self._packed().pieces())
        for piece in self._lent:
            self._library.teson_script_lend(piece.data_ptr(), piece.nbytes)

    def on_weights_sha256(self) -> bytes:
        self._refresh_status()  # A new leader may have last lines to show.
        for listener in self._process.end_listeners if self._has_ended else ():
            listener()
        return self._script.weights_sha256().encode()

    def on_clean_up(self) -> None:
        if self.rehearses:
            self._process.output.is_replaying = False
        if self._has_ended:
            self._announce_round()
        self._logs.flush(is_repeating=False)
        if writer.current:
            writer.current.drop()
        if rollback.current:
            rollback.current.stamp()
            rollback.current.is_recording = False
        run_exit_handlers()

    def on_flip_bit(self, key: int) -> None:
        """Corrupts a parameter, as an injected fault."""
        choice = random.Random(key)
        own = (p.local() if isinstance(p, ShardedTensor) else p for p in self._script.trainable())
        data = choice.choice([p for p in own if p is not None]).data.view(-1).view(torch.uint8)
        data[choice.randrange(len(data))] ^= 1 << choice.randrange(8)
