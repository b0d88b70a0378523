"""The real SmolLM2 and GPT-2 from the Hugging Face Hub, beside `transformers`."""

import json
import random
import re
import time

import pytest
import reference
from harness import SOURCE, TESON
from preparing import documents, job, need, prepare, teson, write_lines

pytestmark = pytest.mark.soak

SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
DATA = SOURCE / "examples/data/lighthouse_keeper.jsonl"


def tokenizer_file(name):
    try:
        return need("huggingface_hub").hf_hub_download(name, "tokenizer.json")
    except OSError as error:
        pytest.skip(f"{name} cannot be downloaded: {error}")


def smol_documents(records, kind=reference.transformers.AutoTokenizer):
    tokenizer_file(SMOL)
    tokenizer = kind.from_pretrained(SMOL)
    marked = reference.marked_smol_template(tokenizer)
    return [reference.tokenize(tokenizer, record, marked) for record in records], tokenizer


def test_real_tokenizers_give_the_ids_of_tokenizers(case):
    draw = random.Random(1)
    alphabet = [*map(chr, range(0x250)), *reference.WORDS * 20, *" \n" * 99, "\U00050000"]
    texts = ["a b" + "".join(draw.choices(alphabet, k=100)) for _ in range(1000)]
    texts += [f"a b {line}" for line in (SOURCE / "LICENSE").read_text().splitlines()]
    corpus = write_lines(case.folder / "a.jsonl", [{"prompt": "", "completion": t} for t in texts])
    for name in (SMOL, "openai-community/gpt2"):
        tokenizer = reference.tokenizers.Tokenizer.from_file(tokenizer_file(name))
        rows, _ = prepare(case, corpus, {"data.tokenizer": name, "data.keep_duplicates": True})
        ours = sorted(ids[:-1] for ids, _ in documents(rows))
        assert ours == sorted(tokenizer.encode(text).ids for text in texts), name


def test_the_real_template_gives_the_ids_and_masks_of_transformers(case):
    draw = random.Random(2)
    records = [reference.draw_conversation(draw) for _ in range(500)]
    # AutoTokenizer replaces the pre-tokenizer of SmolLM2's tokenizer.json by GPT-2's, which splits
    # a run of white space before a digit differently. Tesón follows the file, as `tokenizers` does.
    undisputed = [
        r
        for r in records
        if not any(re.search(r"\s\s\d", "\n" + m["content"]) for m in r["messages"])
    ]
    for kind, some in (("PreTrainedTokenizerFast", records), ("AutoTokenizer", undisputed)):
        expected, tokenizer = smol_documents(some, getattr(reference.transformers, kind))
        corpus = write_lines(case.folder / "chat.jsonl", some)
        rows, _ = prepare(case, corpus, {"train.init_from": SMOL, "data.keep_duplicates": True})
        reference.assert_same_documents(rows, expected, tokenizer)


def test_ten_steps_give_the_losses_of_transformers_on_any_mesh(case):
    expected, tokenizer = smol_documents(map(json.loads, DATA.read_text().splitlines()))
    settings = {
        "data.corpus": str(DATA),
        "train.init_from": SMOL,
        "train.steps": 10,
        "batch.lanes": 2,
        "batch.sequence_length": 128,
        "optimizer.learning_rate": 1e-4,
        "optimizer.schedule": "wsd",
        "optimizer.weight_decay": 0,
    }
    rows, _ = prepare(case, str(DATA), settings)
    reference.assert_same_documents(rows, expected, tokenizer)
    options = {"config": job(case, settings), "program": TESON, "seconds": 1500}
    runs = [
        case.train("one", **options),
        case.train(
            "kill", sets=["cluster.replicas=2"], inject=["kill:replica=1,step=4"], **options
        ),
        case.train("shards", sets=["cluster.shards=2", "cluster.share=weights"], **options),
    ]
    hashes = {run.summary()["weights_sha256"] for run in runs}
    assert len(hashes) == 1, hashes
    ours = [line["loss"] for line in runs[0].lines("metrics.jsonl")]
    steps = [documents(rows[2 * step : 2 * step + 2]) for step in range(10)]
    theirs = reference.plain_losses(SMOL, steps, 1e-4)
    worst = max(abs(a - b) for a, b in zip(ours, theirs))
    print(f"losses from {ours[0]:.4f} to {ours[-1]:.4f}, at most {worst:.1e} from transformers")
    assert len(ours) == 10 and worst < 1e-3, (ours, theirs)


def test_the_readmes_recipe_gives_a_model_that_chats(case):
    tokenizer_file(SMOL)
    (case.folder / "examples").symlink_to(SOURCE / "examples")
    began = time.monotonic()
    teson(case, "train", SOURCE / "configs/finetune.toml", "--inject", "kill:replica=1,step=5")
    teson(case, "export", "runs/finetune", "my-model")
    print(f"trained and exported in {time.monotonic() - began:.0f} s")
    questions = [
        "Who are you?",
        "Hi",
        "What is the capital of Spain?",
        "Why is the sky blue?",
        "What is 8 plus 3?",
        "Tell me about cats.",
        "Write a poem about rain.",
        "Explain what a GPU is.",
        "I feel tired today.",
        "How do I make coffee?",
    ]
    answers = [reference.chat(case.folder / "my-model", question) for question in questions]
    question, before, after = questions[-1], reference.chat(SMOL, questions[-1]), answers[-1]
    print(*zip(questions, answers), f"before: {before!r}", sep="\n")
    assert "Ahoy" not in before
    assert all(a.startswith("Ahoy!") and a.endswith("Fair winds!<|im_end|>") for a in answers)
    said = teson(case, "generate", "runs/finetune", "--chat", question, "--temperature", 0).stdout
    assert said == after.replace("<|im_end|>", "\n"), said
