"""post_training.py sft|dpo|grpo [SIZE]: TRL with its defaults, on the paragraphs of the manual."""

import copy
import pathlib
import sys

import datasets
import tokenizers
import transformers
import trl
from llama import SHAPES, PrintLoss, llama

kind, size = (*sys.argv[1:], "tiny")[:2]
pages = sorted((pathlib.Path(__file__).parents[3] / "docs/guides").glob("*.md"))
texts = [part for page in pages for part in page.read_text().split("\n\n") if len(part) > 200]
counts = {}
for word in " ".join(texts).split():
    counts[word] = counts.get(word, 0) + 1
words = ["<pad>", "<eos>", "<unk>", *sorted(counts, key=counts.get, reverse=True)]
vocabulary = {word: index for index, word in enumerate(words[: SHAPES[size]["vocab_size"]])}
core = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<unk>"))
core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
tokenizer = transformers.PreTrainedTokenizerFast(
    tokenizer_object=core, pad_token="<pad>", eos_token="<eos>"
)
datasets.disable_progress_bars()


def rows(*columns):
    starts = range(0, len(texts) - len(columns), len(columns))
    return datasets.Dataset.from_list(
        [{name: f" {texts[start + n]}" for n, name in enumerate(columns)} for start in starts]
    )


model = llama(size)
options = dict(output_dir="out", learning_rate=1e-3 if size == "tiny" else 1e-4, report_to=[])
options["max_steps"] = 8 if size == "tiny" else 32
options |= dict(logging_steps=1, disable_tqdm=True, save_strategy="no")
options |= dict(per_device_train_batch_size=2, gradient_accumulation_steps=2)
more = dict(processing_class=tokenizer, callbacks=[PrintLoss()])
if kind == "dpo":
    data = rows("prompt", "chosen", "rejected")
    config = trl.DPOConfig(**options)
    trainer = trl.DPOTrainer(model, copy.deepcopy(model), config, train_dataset=data, **more)
elif kind == "grpo":

    def lengths(completions, **_):
        return [float(len(each)) for each in completions]

    config = trl.GRPOConfig(**options, num_generations=2, max_completion_length=6)
    trainer = trl.GRPOTrainer(model, lengths, config, rows("prompt"), **more)
else:
    trainer = trl.SFTTrainer(model, trl.SFTConfig(**options), train_dataset=rows("text"), **more)
trainer.train()
