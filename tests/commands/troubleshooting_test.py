"""The troubleshooting page quotes the sources' messages, and explains each finding on a resume."""

import re

import pytest
from harness import SOURCE

pytestmark = pytest.mark.one_process

# A message is put together from several strings. It is cut at punctuation, and at its variable
# parts: ellipses, numbers, quoted names, patterns, and the words that the page has chosen.
VARIABLE = r"…|\d+(?:\.\d+)?|(?<!\w)'[^']*'|\{[^}]*\}|[:;,.](?: |$)|[()]"
EXAMPLES = "--nodes|--lr|cluster.grace_seconds|machines(?= at)"
# These are filled into a longer sentence.
INSERTS = [
    "a restart runs the same command",
    "another learning rate than before",
    "other random numbers than before",
    "the data of step",
    "a loss of",
    "no optimizer state",
    "gets the checkpoint before it",
    "the inputs have changed",
    "give each checkpoint a new name",
    "the others wait for",
    "learning rate",
    "waits for another machine",
    "stays on",
    "moves to",
    "made no progress",
    "slow",
    " yet",
]
# These strings only end a message that has an entry, with a remedy or a reason.
NO_FINDINGS = [
    "Name the arguments that make it resume, as in --resume='--resume_from {out/step_*}'",
    "Save every model and optimizer, and load them on every rank",
    ", since --resume is given and no step was seen",
]


def quoted_messages():
    """The lines of the page's consoles, and the code in the first column of its tables."""
    names = "troubleshooting.md", "resumes.md"
    page = "".join((SOURCE / "docs" / name).read_text(encoding="utf-8") for name in names)
    consoles = "".join(re.findall(r"(?ms)^```text\n(.*?)^```$", page))
    cells = "".join(re.findall(r"(?m)^\| (`[^|]*`) \|", page))
    return consoles.splitlines() + re.findall(r"`([^`]+)`", cells)


def code_of(path):
    """Without comments, and with the strings that continue on the next line joined."""
    code = re.sub(r"(?m)^ *(//|# ).*", "", path.read_text(encoding="utf-8"))
    return re.sub(r'"\s*\n\s*f?"', "", code)


def sources():
    for folder in ("teson", "python", "apps"):
        for path in (SOURCE / folder).rglob("*"):
            if path.suffix in (".h", ".cpp", ".py") and not path.stem.endswith("_test"):
                yield code_of(path)


def test_the_quoted_messages_are_those_of_the_sources():
    messages = quoted_messages()
    code = "\n".join(sources())
    missing = [
        f"'{piece.strip()}' of: {message}"
        for message in messages
        for piece in re.split(f"{VARIABLE}|{EXAMPLES}|({'|'.join(INSERTS)})", message)
        if piece and piece.strip() not in code
    ]
    assert len(messages) > 50 and not missing, "\n".join(missing)


@pytest.mark.parametrize("name", ["landing", "resume_check", "resumption", "fallback"])
def test_every_finding_on_a_resume_has_an_entry(name):
    """A message has an entry if the page quotes one of its phrases."""
    quoted = "\n".join(quoted_messages())
    strings = re.findall(r'"(.*?)"', code_of(SOURCE / f"teson/torchrun/{name}.cpp"))
    messages = {string for string in strings if len(string.split()) > 4} - set(NO_FINDINGS)
    missing = [
        message
        for message in messages
        if not any(
            len(phrase.split()) > 2 and phrase.strip() in quoted
            for phrase in re.split(VARIABLE, message)
        )
    ]
    assert messages and not missing, "\n".join(missing)
