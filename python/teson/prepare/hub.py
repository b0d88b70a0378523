"""Models and tokenizers from the Hugging Face Hub, through its usual cache."""

from __future__ import annotations

import pathlib

from huggingface_hub import constants, errors, snapshot_download
from huggingface_hub.utils.tqdm import disable_progress_bars

from .problems import InputError, abridged

# weights::BaseRecord keeps these.
PROCESSOR = ["preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json"]
TOKENIZER = [
    "generation_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "chat_template.json",
]
METADATA = ["config.json", *TOKENIZER, "additional_chat_templates/tool_use.jinja", *PROCESSOR]
# What transformers converts where there is no tokenizer.json.
VOCABULARY = ["vocab.json", "merges.txt", "tokenizer.model", "vocab.txt", "s*piece*.model"]
WEIGHTS = ["model.safetensors", "model.safetensors.index.json", "model*-of-*.safetensors"]
# The cache of an offline machine may lack these, as earlier releases did not download them.
_OPTIONAL = ("added_tokens.json", "vocab.txt", "s*piece*.model", "chat_template.json", *PROCESSOR)


def _snapshot(name: str, revision: str | None, patterns: list[str]) -> pathlib.Path:
    try:
        found = snapshot_download(name, revision=revision, allow_patterns=patterns)
    except errors.LocalEntryNotFoundError:
        needed = [pattern for pattern in patterns if pattern not in _OPTIONAL]
        found = snapshot_download(name, revision=revision, allow_patterns=needed)
    return pathlib.Path(str(found))


def download(name: str, revision: str, *, weights: bool) -> str:
    """Returns the snapshot's folder, whose name is the commit."""
    if not weights and constants.HF_HUB_DISABLE_PROGRESS_BARS is None:
        disable_progress_bars()
    patterns = WEIGHTS if weights else METADATA
    try:
        folder = _snapshot(name, revision or None, patterns)
        if not weights and not (folder / "tokenizer.json").exists():
            _snapshot(name, folder.name, VOCABULARY)
        return str(folder)
    except errors.GatedRepoError:
        problem = "it is gated: request access on its page, and set HF_TOKEN to your token"
    except errors.RevisionNotFoundError:
        problem = f"it has no revision '{revision}': name a branch, a tag or a commit"
    except (errors.RepositoryNotFoundError, errors.HFValidationError):
        problem = "there is no such model: check the name, or set HF_TOKEN if it is private"
    except errors.LocalEntryNotFoundError as error:
        if constants.HF_HUB_OFFLINE:
            problem = "it is not in the cache, and HF_HUB_OFFLINE is set: unset it for one run"
        else:
            cause = abridged(error.__cause__ or error)
            problem = f"the request failed ({cause}): check the name, HF_TOKEN and the network"
    raise InputError(
        f"there is no '{name}' here, and it cannot be had from the Hugging Face Hub; {problem}"
    )
