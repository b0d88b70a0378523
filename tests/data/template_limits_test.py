"""A chat template has limits on CPU time, memory and output."""

import pytest
from greedy_templates import LOOP, assert_refused

pytestmark = [pytest.mark.slow, pytest.mark.one_process]


def test_a_loop_is_refused(case):
    source = "{% if messages[0].content == 'trigger' %}" + LOOP + "{% endif %}"
    assert_refused(case, source, "line 2: the chat template exceeds its limit of 2 s of CPU time")


def test_a_huge_string_is_refused(case):
    assert_refused(case, "{{ 'a' * 10**10 }}", "limit of 256 MiB")
    assert_refused(case, "{{ messages[0].role * 10**6 }}", "characters of output")
