"""Published tokenizers that need the `tokenizers` library, and those that transformers converts."""

import json
import shutil

import reference
from any_tokenizer_test import CHATS, TEXTS, USED, pairs, save_llama, text_ids, train_tokenizer
from reference import tokenizers, transformers
from support import SOURCE, documents, harness, job, main, need, prepare, says, teson, write_lines

hub = need("huggingface_hub")
PAGES = [page.read_text().strip() for page in sorted((SOURCE / "docs").glob("c*.md"))]


def published_tokenizers_give_the_ids_of_the_library(case):
    for name, end in [
        ("google-t5/t5-small", "</s>"),
        ("google-bert/bert-base-uncased", "[SEP]"),
        ("FacebookAI/xlm-roberta-base", "</s>"),
    ]:
        try:
            library = tokenizers.Tokenizer.from_file(hub.hf_hub_download(name, "tokenizer.json"))
        except OSError as error:
            raise harness.Skip(f"{name} cannot be downloaded: {error}") from None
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


def a_vocabulary_is_converted_for_either_kind_of_model(case):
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


def lora_chats_as_in_transformers(case):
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


if __name__ == "__main__":
    main(
        published_tokenizers_give_the_ids_of_the_library,
        a_vocabulary_is_converted_for_either_kind_of_model,
        lora_chats_as_in_transformers,
    )
