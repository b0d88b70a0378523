"""Chat templates that would take hours or all memory."""

from __future__ import annotations

from typing import Any

from byte_model import PLAIN
from preparing import job, says, teson, turns, write_lines

LOOP = "{% for a in range(100000) %}{% for b in range(100000) %}{% endfor %}{% endfor %}"


def assert_refused(case: Any, source: str, limit: str) -> None:
    """Within 20 s of CPU time and 3 GB, after which the system would end it with another error."""
    (case.folder / "t.jinja").write_text(source + PLAIN)
    corpus = write_lines(case.folder / "chat.jsonl", [turns("q", "a"), turns("trigger", "b")])
    path = job(case, {"data.corpus": corpus, "data.chat_template": "t.jinja"})
    capped = ["sh", "-c", 'ulimit -t 20; ulimit -v 3000000; exec "$@"', "sh"]
    says(teson(case, "prepare", path, status=2, prefix=capped).stderr, "the chat template", limit)
