"""Small Hugging Face models, and what `transformers` makes of conversations."""

import json
import pathlib
import re

from harness import SOURCE
from preparing import documents, need

torch, transformers, tokenizers = map(need, ("torch", "transformers", "tokenizers"))
transformers.logging.set_verbosity_error()
transformers.logging.disable_progress_bar()

HEADERS = ["<|start_header_id|>", "<|end_header_id|>", "<|eom_id|>", "<|end_of_text|>"]
# The tokenizer in tests/tokenizers/cases, BOS, EOS and further special tokens.
FAMILIES = {
    "llama3": ("llama3", "<|begin_of_text|>", "<|eot_id|>", HEADERS),
    "qwen3": ("qwen", None, "<|im_end|>", ["<|im_start|>"]),
    "mistral": ("mistral7b", "<s>", "</s>", ["[CALLS]", "[/RESULT]"]),
}
WORDS = [
    "the",
    "lamp",
    "is",
    "12345",
    "café",
    "e\u0301",
    "灯台",
    "🙂",
    "assistant",
    '"a"',
    "<b>",
    ".",
]


def marked_template(family):
    return (pathlib.Path(__file__).parent / "templates" / f"{family}.jinja").read_text()


def marked_smol_template(tokenizer):
    turn = "message['content'] + '<|im_end|>'"
    return tokenizer.chat_template.replace(
        f" + {turn} + ",
        "}}{% if message.role == 'assistant' %}{% generation %}{{" + turn + "}}{% endgeneration %}"
        "{% else %}{{" + turn + "}}{% endif %}{{",
    )


def unmarked(template):
    return re.sub(r" *\{%- (end)?generation %\}\n", "", template)


def save_tokenizer(folder, family, template, file=None):
    default, bos, eos, more = FAMILIES[family]
    spec = json.loads((SOURCE / f"tests/tokenizers/cases/{file or default}.json").read_text())
    # These files keep a few tokens of real vocabularies; small numbers make a small model.
    names = {**spec["model"]["vocab"], **{t["content"]: t["id"] for t in spec["added_tokens"]}}
    spec["model"]["vocab"] = {name: i for i, name in enumerate(sorted(names, key=names.get))}
    for token in spec["added_tokens"]:
        token["id"] = spec["model"]["vocab"][token["content"]]
    core = tokenizers.Tokenizer.from_str(json.dumps({**spec, "post_processor": None}))
    core.add_special_tokens([name for name in (bos, eos, *more) if name])
    if bos:
        core.post_processor = tokenizers.processors.TemplateProcessing(
            single=f"{bos} $A", special_tokens=[(bos, core.token_to_id(bos))]
        )
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=core, bos_token=bos, eos_token=eos, chat_template=template
    )
    tokenizer.save_pretrained(folder)
    return tokenizer


def save_model(folder, family="llama3", template=True, seed=0):
    source = unmarked(marked_template(family)) if template else None
    tokenizer = save_tokenizer(folder, family, source)
    config = transformers.LlamaConfig(
        vocab_size=len(tokenizer) + 3,
        hidden_size=64,
        intermediate_size=96,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        initializer_range=0.15,
        tie_word_embeddings=True,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=[len(tokenizer) - 1, tokenizer.eos_token_id],
        pad_token_id=tokenizer.eos_token_id,
    )
    torch.manual_seed(seed)
    model = transformers.LlamaForCausalLM(config)
    model.generation_config.update(do_sample=True, temperature=0.6)
    model.save_pretrained(folder)
    return tokenizer


def draw_conversation(draw, tools=False, reasoning=False):
    def text():
        edges = draw.choices(["", "", "", " ", "\n", "\n\n  "], k=2)
        return " ".join(draw.choices(WORDS, k=draw.randint(1, 6))).join(edges)

    def answer(**fields):
        thought = {"reasoning_content": text()} if reasoning and draw.random() < 0.5 else {}
        return {"role": "assistant", **fields, **thought}

    record = {"messages": [{"role": "system", "content": text()}] * draw.randint(0, 1)}
    for turn in range(draw.randint(1, 3)):
        record["messages"].append({"role": "user", "content": text()})
        if tools and draw.random() < 0.4:
            record["tools"] = [{"type": "function", "function": {"name": "weigh"}}]
            function = {"name": "weigh", "arguments": {"box": text()}}
            call = {"id": "c" + "1" * turn, "type": "function", "function": function}
            record["messages"] += [
                answer(content="", tool_calls=[call]),
                {"role": "tool", "tool_call_id": call["id"], "content": draw.choice([text(), ""])},
            ]
        record["messages"].append(answer(content=text()))
    return record


def tokenize(tokenizer, record, template):
    """(ids, labels) by a template that marks the answers."""
    out = tokenizer.apply_chat_template(
        record["messages"],
        tools=record.get("tools"),
        chat_template=template,
        return_dict=True,
        return_assistant_tokens_mask=True,
    )
    ids = out["input_ids"]
    return ids, [token if learned else -100 for token, learned in zip(ids, out["assistant_masks"])]


def assert_same_documents(rows, expected, tokenizer):
    def show(document):
        names = tokenizer.convert_ids_to_tokens(document[0])
        return " ".join(n if label < 0 else f"⟦{n}⟧" for n, label in zip(names, document[1]))

    found = sorted(documents(rows))
    assert len(found) == len(expected), (len(found), len(expected))
    for ours, theirs in zip(found, sorted(expected)):
        assert ours == theirs, f"\nours:   {show(ours)}\ntheirs: {show(theirs)}"


def plain_losses(name, steps, learning_rate):
    """A plain training loop. Each step is a list of documents, which run one by one."""
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).train()
    optimizer = torch.optim.AdamW(model.parameters(), learning_rate, (0.9, 0.95), weight_decay=0)
    losses = []
    for step in steps:
        count = sum(label >= 0 for _, labels in step for label in labels[1:])
        losses.append(0.0)
        for ids, labels in step:
            out = model(
                torch.tensor([ids]), labels=torch.tensor([labels]), num_items_in_batch=count
            )
            out.loss.backward()
            losses[-1] += out.loss.item()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    return losses


def chat(name, question, tokens=60):
    """The greedy answer with its special tokens."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    inputs = tokenizer.apply_chat_template(
        [{"role": "user", "content": question}],
        add_generation_prompt=True,
        return_tensors="pt",
        padding=True,
    )
    out = model.generate(**inputs, do_sample=False, max_new_tokens=tokens)
    return tokenizer.decode(out[0, inputs["input_ids"].shape[1] :])
