"""Tokenizers that go through the `tokenizers` library, and tokens that only other files list."""

import json
import random
import shutil
import sys

import pytest
import reference
from harness import SOURCE
from preparing import documents, job, need, prepare, says, teson, turns, write_lines
from reference import tokenizers, torch, transformers

pytestmark = pytest.mark.one_process

models, normalizers, splitters = (
    tokenizers.models,
    tokenizers.normalizers,
    tokenizers.pre_tokenizers,
)
SPECIAL = ["<unk>", "<s>", "</s>", "<|im_start|>", "<|im_end|>"]
TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}<|im_start|>{{ m.role }}: "
    "{% if m.role == 'assistant' %}{% generation %}{{ m.content }}<|im_end|>{% endgeneration %}"
    "{% else %}{{ m.content }}<|im_end|>{% endif %} {% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant: {% endif %}"
)
USED = "the tokenizers library is used"
draw = random.Random(0)
TEXTS = sorted({" ".join(draw.choices([*reference.WORDS, "Lamps", "ﬁ"], k=9)) for _ in range(40)})
CHATS = [{"messages": turns(*TEXTS[i : i + 4])} for i in range(0, 32, 4)]
hub = need("huggingface_hub")
PAGES = [page.read_text().strip() for page in sorted((SOURCE / "docs").rglob("c*.md"))]


def train_tokenizer(kind):
    trainers, decoders = tokenizers.trainers, tokenizers.decoders
    options = {"vocab_size": 90, "special_tokens": SPECIAL, "show_progress": False}
    if kind == "Unigram":
        core, trainer = models.Unigram(), trainers.UnigramTrainer(unk_token="<unk>", **options)
        metaspace = {"prepend_scheme": "first"}
        parts = (
            normalizers.NFKC(),
            splitters.Metaspace(**metaspace),
            decoders.Metaspace(**metaspace),
        )
    elif kind == "WordPiece":
        core, trainer = models.WordPiece(unk_token="<unk>"), trainers.WordPieceTrainer(**options)
        parts = normalizers.BertNormalizer(), splitters.BertPreTokenizer(), decoders.WordPiece()
    elif kind == "WordLevel":
        core, trainer = models.WordLevel(unk_token="<unk>"), trainers.WordLevelTrainer(**options)
        parts = normalizers.Lowercase(), splitters.WhitespaceSplit(), None
    else:
        core, trainer = models.BPE(unk_token="<unk>"), trainers.BpeTrainer(**options)
        parts = None, splitters.ByteLevel(add_prefix_space=True), decoders.ByteLevel()
    core = tokenizers.Tokenizer(core)
    core.normalizer, core.pre_tokenizer, core.decoder = parts
    core.train_from_iterator([*TEXTS, "user: assistant: < / s >"], trainer)
    core.post_processor = tokenizers.processors.TemplateProcessing(
        single="<s> $A </s>", special_tokens=[("<s>", 1), ("</s>", 2)]
    )
    core.enable_truncation(4)
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=core, bos_token="<s>", eos_token="</s>", chat_template=TEMPLATE
    )


def save_llama(folder, tokenizer, rows):
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        vocab_size=rows, num_hidden_layers=1, initializer_range=0.5, **sizes
    )
    torch.manual_seed(0)
    model = transformers.LlamaForCausalLM(config)
    model.lm_head.weight.data[: len(SPECIAL)] = 0  # so that it does not stop
    model.save_pretrained(folder)


def text_ids(case, texts, settings):
    corpus = write_lines(case.folder / "texts.jsonl", [{"text": text} for text in texts])
    rows, said = prepare(case, corpus, {"batch.sequence_length": 1, **settings})
    # Rows come shuffled, so the pairs of neighbours are compared.
    return sorted(tuple(row["input_ids"]) for row in rows), said


def pairs(ids):
    return sorted(zip(ids, ids[1:]))


@pytest.mark.slow
def test_texts_and_conversations_have_the_ids_of_the_library(case):
    chats = write_lines(case.folder / "chats.jsonl", CHATS)
    for kind in ("Unigram", "WordPiece", "WordLevel", "BPE"):
        tokenizer = train_tokenizer(kind)
        tokenizer.save_pretrained(case.folder / kind)
        found, said = text_ids(case, TEXTS, {"data.tokenizer": kind})
        says(said, USED, "add_prefix_space" if kind == "BPE" else kind)
        assert found == pairs([id_ for text in TEXTS for id_ in tokenizer(text).input_ids]), kind
        rows = prepare(case, chats, {"data.tokenizer": kind})[0]
        expected = [reference.tokenize(tokenizer, chat, TEMPLATE) for chat in CHATS]
        reference.assert_same_documents(rows, expected, tokenizer)


@pytest.mark.slow
def test_names_of_special_tokens_stay_text_although_the_vocabulary_has_them(case):
    text = "the </s> lamp <|im_end|> is"
    for kind in ("Unigram", "WordLevel"):
        tokenizer = train_tokenizer(kind)
        tokenizer.save_pretrained(case.folder / kind)
        settings = {"data.tokenizer": kind}
        chat = write_lines(case.folder / "chat.jsonl", [{"messages": turns(text, text)}])
        [(ids, _)] = documents(prepare(case, chat, settings)[0])
        assert [id_ for id_ in ids if 0 < id_ < len(SPECIAL)] == [1, 3, 4, 3, 4], (kind, ids)
        targets = [target for _, target in text_ids(case, [text], settings)[0]]
        assert [id_ for id_ in targets if 0 < id_ < len(SPECIAL)] == [2], (kind, targets)
        parsed = text_ids(case, [text], {**settings, "data.parse_special_tokens": True})[0]
        assert parsed == pairs(tokenizer(text).input_ids), kind


@pytest.mark.slow
def test_masks_need_no_offsets(monkeypatch):
    """tokenizers 1.0 has none. Those of the installed release give the expected masks."""
    from teson.training.prepare import tokenizer as ours

    def marked(question, answer, cut):
        middle = draw.choice([b": ", b":", b"", b"\xfc<s>\xfc"])
        learned = answer[:cut].encode() + draw.choice([b"", b"\xfc<|im_end|>\xfc"])
        return question.encode() + middle + b"\xfb" + learned + b"\xfb" + answer[cut:].encode()

    for kind in ("Unigram", "WordPiece", "WordLevel", "BPE"):
        library = ours.LibraryTokenizer(train_tokenizer(kind).backend_tokenizer.to_str())
        pairs = zip(TEXTS, TEXTS[1:])
        turns = [marked(question, answer, answer.index(" ", 9)) for question, answer in pairs]
        chats = [b"\xfd" + b" ".join(turns[first : first + 3]) for first in range(len(turns))]
        expected = [library.encode(chat, marked=True) for chat in chats]
        with monkeypatch.context() as patch:
            patch.setattr(ours, "_HAS_OFFSETS", False)
            assert [library.encode(chat, marked=True) for chat in chats] == expected, kind


@pytest.mark.slow
def test_a_model_trains_resumes_generates_and_exports(case):
    tokenizer = train_tokenizer("WordPiece")
    save_llama(case.folder / "base", tokenizer, len(tokenizer))
    settings = {
        "run.dir": "run",
        "train.init_from": "base",
        "train.steps": 1,
        "data.corpus": write_lines(case.folder / "chats.jsonl", CHATS),
        "batch.sequence_length": 128,
    }
    path = job(case, settings)
    shown = teson(case, "prepare", path, "--show", 1).stdout
    says(shown, "‹<s>›‹<|im_start|>› user :", "‹<|im_end|>›⟧")
    teson(case, "train", path)
    (case.folder / "base/tokenizer.json").unlink()
    teson(case, "train", path, "--set", "train.steps=2", env={"TESON_PYTHON": "/none"})
    teson(case, "export", "run", "export")
    exported = transformers.AutoTokenizer.from_pretrained(case.folder / "export")
    assert exported(TEXTS).input_ids == tokenizer(TEXTS).input_ids
    model = transformers.AutoModelForCausalLM.from_pretrained(case.folder / "export")
    prompt = tokenizer("the lamp").input_ids[:-1]
    ids = model.generate(torch.tensor([prompt]), max_new_tokens=12, do_sample=False)[0].tolist()
    flags = ["--prompt", "the lamp", "--tokens", 12, "--temperature", 0]
    found = teson(case, "generate", "run", *flags).stdout
    assert found == tokenizer.backend_tokenizer.decode(ids[1:], False) + "\n", (found, ids)


@pytest.mark.slow
def test_a_missing_library_gets_the_command_that_installs_it(case):
    train_tokenizer("WordLevel").save_pretrained(case.folder / "words")
    (case.folder / "shadow").mkdir()
    (case.folder / "shadow/tokenizers.py").write_text("raise ImportError(name='tokenizers')")
    settings = {"data.tokenizer": "words", "model.python": sys.executable}
    path = job(case, {"data.corpus": "builtin:tiny", **settings})
    done = teson(case, "prepare", path, status=1, env={"PYTHONPATH": str(case.folder / "shadow")})
    says(done.stderr, "package tokenizers is needed", "-m pip install -r")


def save_with_files(folder, files):
    """A byte-level BPE without added tokens, beside `files`. Returns what transformers loads."""
    alphabet = [*sorted(splitters.ByteLevel.alphabet()), "<|endoftext|>"]
    core = tokenizers.Tokenizer(models.BPE({name: i for i, name in enumerate(alphabet)}, []))
    core.pre_tokenizer = splitters.ByteLevel(add_prefix_space=False)
    core.add_special_tokens(["<|endoftext|>"])
    core.add_tokens([tokenizers.AddedToken("<old>", normalized=False)])
    save_llama(folder, transformers.PreTrainedTokenizerFast(tokenizer_object=core), 270)
    config = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|endoftext|>"}
    files = {**files, "tokenizer_config": {**config, **files.get("tokenizer_config", {})}}
    for name, content in files.items():
        (folder / f"{name}.json").write_text(json.dumps(content))
    return transformers.AutoTokenizer.from_pretrained(folder)


def decoder(tokens):
    return {"tokenizer_config": {"added_tokens_decoder": tokens}}


THINK = decoder({1000: {"content": "</think>"}, 258: {"content": "<think>", "special": False}})
TEXT = "a <think> b</think> <old> <pad> <x> c"


@pytest.mark.slow
def test_tokens_that_other_files_list_are_added_as_in_transformers(case):
    named = {"pad_token": "<pad>", "additional_special_tokens": ["<x>"]}
    corpus = write_lines(case.folder / "pair.jsonl", [{"prompt": TEXT[0], "completion": TEXT[1:]}])
    for number, files in enumerate(
        [
            THINK,
            decoder({257: {"content": "<old>", "lstrip": True}}),
            decoder({258: {"content": "<x>", "special": True, "rstrip": True}}),
            {"tokenizer_config": named},
            {"special_tokens_map": {**named, "unk_token": {"content": "<think>", "lstrip": True}}},
            {"added_tokens": {"<think>": 259, "</think>": 258, "<old>": 257}},
            {"added_tokens": {"<x>": 258}, "special_tokens_map": {"pad_token": "<x>"}},
            {**THINK, "added_tokens": {"<x>": 258}, "special_tokens_map": named},
        ]
    ):
        tokenizer = save_with_files(case.folder / str(number), files)
        key = ("train.init_from", "data.tokenizer")[number % 2]
        settings = {key: str(number), "data.parse_special_tokens": True}
        [(ids, _)] = documents(prepare(case, corpus, settings)[0])
        assert ids == [*tokenizer(TEXT).input_ids, 256], files


@pytest.mark.slow
def test_an_export_reads_the_tokens_that_its_run_was_trained_on(case):
    base = save_with_files(case.folder / "base", THINK)(TEXT).input_ids
    assert 258 in base
    settings = {"train.init_from": "base", "train.steps": 1, "run.dir": "run"}
    assert text_ids(case, [TEXT], settings)[0] == pairs([*base, 256])
    teson(case, "train", "job.toml")
    teson(case, "export", "run", "export")
    exported = transformers.AutoTokenizer.from_pretrained(case.folder / "export")
    assert exported(TEXT).input_ids == base


@pytest.mark.soak
def test_published_tokenizers_give_the_ids_of_the_library(case):
    for name, end in [
        ("google-t5/t5-small", "</s>"),
        ("google-bert/bert-base-uncased", "[SEP]"),
        ("FacebookAI/xlm-roberta-base", "</s>"),
    ]:
        try:
            library = tokenizers.Tokenizer.from_file(hub.hf_hub_download(name, "tokenizer.json"))
        except OSError as error:
            pytest.skip(f"{name} cannot be downloaded: {error}")
        texts = [*TEXTS, *PAGES]
        found, said = text_ids(case, texts, {"data.tokenizer": name})
        says(said, USED)
        assert found == pairs([id_ for text in texts for id_ in library.encode(text).ids]), name
        records = [{"prompt": text, "completion": " Lamps."} for text in TEXTS]
        corpus = write_lines(case.folder / "pairs.jsonl", records)
        answer = library.encode(f"Lamps.{end}", add_special_tokens=False).ids
        whole = [library.encode(f"{text} Lamps.").ids for text in TEXTS]
        expected = [(ids, [-100] * (len(ids) - len(answer)) + answer) for ids in whole]
        rows = prepare(case, corpus, {"data.tokenizer": name})[0]
        assert sorted(documents(rows)) == sorted(expected), name


@pytest.mark.soak
def test_a_vocabulary_is_converted_for_either_kind_of_model(case):
    base = case.folder / "base"
    words = train_tokenizer("WordPiece")
    names = [*words.convert_ids_to_tokens(range(len(words))), "[CLS]", "[SEP]", "[UNK]"]
    save_llama(base, words, len(names) + 2)
    (base / "tokenizer.json").unlink()
    (base / "vocab.txt").write_text("\n".join(names))
    (base / "tokenizer_config.json").write_text(json.dumps({"tokenizer_class": "BertTokenizer"}))
    expected = transformers.AutoTokenizer.from_pretrained(base)(TEXTS).input_ids
    for more in ({}, {"lora.rank": 2}):
        found, said = text_ids(case, TEXTS, {"train.init_from": "base", **more})
        says(said, USED)
        assert found == pairs([id_ for ids in expected for id_ in ids])


@pytest.mark.soak
def test_lora_chats_as_in_transformers(case):
    need("peft")
    tokenizer = train_tokenizer("Unigram")
    save_llama(case.folder / "base", tokenizer, len(tokenizer))
    settings = {"run.dir": "run", "train.init_from": "base", "lora.rank": 2, "train.steps": 1}
    corpus = write_lines(case.folder / "chats.jsonl", CHATS)
    teson(case, "train", job(case, {**settings, "data.corpus": corpus}))
    teson(case, "export", "run", "export", "--merge")
    flags = ["--chat", "the lamp", "--tokens", 12, "--temperature", 0]
    found = teson(case, "generate", "run", *flags).stdout
    shutil.rmtree(case.folder / "base")
    exported = transformers.AutoTokenizer.from_pretrained(case.folder / "export")
    model = transformers.AutoModelForCausalLM.from_pretrained(case.folder / "export")
    question = [{"role": "user", "content": "the lamp"}]
    prompt = exported.apply_chat_template(question, add_generation_prompt=True, return_dict=False)
    ids = model.generate(reference.torch.tensor([prompt]), max_new_tokens=12, do_sample=False)
    assert found == exported.decode(ids[0, len(prompt) :]) + "\n", found
