"""Calls each of GRPO's tools once, on the leader, although every worker runs the tool loop.

A tool may write somewhere, or ask a server whose answers vary. The methods of an environment still
run on every worker, since each worker has its own instance, whose state they change.
"""

from __future__ import annotations

import asyncio
import functools
import io
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from teson.launch import compat, current
from teson.launch.step.rounds import RoundKind, Version

from . import MixinBase

Tool = Callable[..., Any]


class _Outcome(NamedTuple):
    """What TRL would take from a call, as data: a list of content blocks, or a text."""

    content: Any
    has_failed: bool

    @classmethod
    def of(cls, result: object) -> _Outcome:
        if isinstance(result, list):
            return cls([_with_image(_to_png, part) for part in result], False)
        return cls(str(result), isinstance(result, Exception))

    def result(self) -> object:
        if self.has_failed:
            raise RuntimeError(self.content)
        is_text = isinstance(self.content, str)
        return self.content if is_text else [_with_image(_from_png, x) for x in self.content]


def _with_image(convert: Callable[[Any], object], part: object) -> object:
    is_image = isinstance(part, dict) and part.get("type") == "image"
    return part | {"image": convert(part["image"])} if is_image else part  # type: ignore[operator, index]


def _to_png(image: Any) -> object:
    """An image is a PIL image, or else data already, such as an array or a path."""
    if not hasattr(image, "save"):
        return image
    file = io.BytesIO()
    image.save(file, "PNG")
    return {"png": file.getvalue()}


def _from_png(image: object) -> object:
    if not isinstance(image, dict):
        return image
    from PIL import Image  # type: ignore[import-not-found, unused-ignore]

    return Image.open(io.BytesIO(image["png"])).copy()


class ToolsMixin(MixinBase):  # type: ignore[misc]
    """Gives each synchronous call a round, and the asynchronous calls of a turn one together."""

    _sync_tool_dicts: Any
    _async_tool_dicts: Any

    @functools.cached_property
    def _teson_calls(self) -> list[tuple[Tool, list[_Outcome]]]:
        """The asynchronous calls that have yet to run, each with a list for its outcome."""
        return []

    @property
    def async_loop(self) -> Any:
        """TRL asks for its event loop when it has collected the asynchronous calls of a turn."""
        loop = vars(self).get("async_loop")
        if calls := self._teson_calls.copy():
            self._teson_calls.clear()

            async def call_all() -> list[object]:
                started = (_awaited(call) for call, _ in calls)
                return await asyncio.gather(*started, return_exceptions=True)

            def wait() -> list[object]:
                return asyncio.run_coroutine_threadsafe(call_all(), loop).result()  # type: ignore[arg-type]

            for (_, place), outcome in zip(calls, self._teson_once(wait)):
                place.append(outcome)
        return loop

    @async_loop.setter
    def async_loop(self, loop: object) -> None:
        self.__dict__["async_loop"] = loop

    def _tool_call_loop(self, *arguments: object, **keywords: object) -> Any:
        runner = current.runner()
        loop = functools.partial(super()._tool_call_loop, *arguments, **keywords)
        if runner.is_local or runner.script.version < Version.TOOLS_ONCE:
            return loop()
        if runner.workers.count == 1 and not compat.TOOLS.is_met():
            return loop()
        compat.TOOLS.check()
        originals = self._sync_tool_dicts, self._async_tool_dicts
        self._sync_tool_dicts = self._teson_wrapped(self._teson_call, self._sync_tool_dicts)
        self._async_tool_dicts = self._teson_wrapped(self._teson_defer, self._async_tool_dicts)
        try:
            return loop()
        finally:
            self._sync_tool_dicts, self._async_tool_dicts = originals

    def _teson_wrapped(self, wrapper: Tool, by_rollout: list[dict[str, Tool]]) -> object:
        environments = set(map(id, self.environments or ()))

        def wrap(tool: Tool) -> Tool:
            is_method = id(getattr(tool, "__self__", None)) in environments
            return tool if is_method else lambda **given: wrapper(functools.partial(tool, **given))

        return [{name: wrap(tool) for name, tool in tools.items()} for tools in by_rollout]

    def _teson_once(self, call: Callable[[], list[object]]) -> list[_Outcome]:
        """`call` returns results and exceptions."""

        def compute(_: int) -> list[tuple[object, ...]]:
            return [tuple(_Outcome.of(each)) for each in call()]

        (outcomes,) = self._teson_divide(RoundKind.once, compute, [None])
        return [_Outcome(*each) for each in outcomes]

    def _teson_call(self, tool: Tool) -> object:
        def call() -> list[object]:
            try:
                return [tool()]
            except Exception as error:  # TRL shows it to the model.
                return [error]

        return self._teson_once(call)[0].result()

    def _teson_defer(self, tool: Tool) -> Coroutine[None, None, object]:
        place: list[_Outcome] = []
        self._teson_calls.append((tool, place))

        async def result() -> object:
            return place[0].result()

        return result()


async def _awaited(tool: Tool) -> object:
    """Makes a call with wrong arguments fail as a task, like any other."""
    return await tool()
