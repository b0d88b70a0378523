"""A chat template has limits on CPU time, memory and output."""

from __future__ import annotations

from typing import Any

from greedy_templates import LOOP, assert_refused
from support import main


def a_loop_is_refused(case: Any) -> None:
    source = "{% if messages[0].content == 'trigger' %}" + LOOP + "{% endif %}"
    assert_refused(case, source, "line 2: the chat template exceeds its limit of 2 s of CPU time")


def a_huge_string_is_refused(case: Any) -> None:
    assert_refused(case, "{{ 'a' * 10**10 }}", "limit of 256 MiB")
    assert_refused(case, "{{ messages[0].role * 10**6 }}", "characters of output")


main(a_loop_is_refused, a_huge_string_is_refused)
