"""Data sets with text, on a model that transformers builds."""

import os

import reference
from records_test import CHATS, datasets, raises, teson
from support import main, need, write_lines

need("peft")
OPTIONS = {"init_from": "base", "lora": 2, "steps": 2, "batch_size": 2}
ONE_LANE = {"batch.lanes": 1}
chats = datasets.Dataset.from_list(CHATS[2:])
with_text = datasets.Dataset.from_list(
    [{"input_ids": [*range(9, 12 + n % 3)], "text": f"Lamp {n}."} for n in range(24)]
)
without_text = with_text.remove_columns("text")


def collate(samples):
    tokenizer = reference.transformers.AutoTokenizer.from_pretrained("base")
    tokenizer.pad_token = tokenizer.eos_token
    return reference.transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)(samples)


def lora_trains_on_conversations_as_on_their_file(case):
    os.chdir(case.folder)
    reference.save_model(case.folder / "base")
    options = {**OPTIONS, "sequence_length": 64, "settings": {**ONE_LANE, "train.route": "hooks"}}
    file = write_lines(case.folder / "chats.jsonl", CHATS[2:])
    expected = teson.train(data=file, debug=True, **options)["weights_sha256"]
    for debug in (False, True):
        assert teson.train(data=chats, debug=debug, **options)["weights_sha256"] == expected
    options["settings"]["data.dataset"] = f"{__file__}:chats"
    raises(RuntimeError, lambda: teson.train(run_dir="raw", **options), "messages", "data.corpus")


def a_leftover_column_does_not_reach_the_collator_of_transformers(case):
    os.chdir(case.folder)
    reference.save_model(case.folder / "base")
    options = {**OPTIONS, "settings": ONE_LANE, "collate": collate, "debug": True}
    found, expected = (teson.train(data=data, **options) for data in (with_text, without_text))
    assert found["weights_sha256"] == expected["weights_sha256"]


if __name__ == "__main__":
    main(
        lora_trains_on_conversations_as_on_their_file,
        a_leftover_column_does_not_reach_the_collator_of_transformers,
    )
