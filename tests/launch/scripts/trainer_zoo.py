"""Trains the named trainers of TRL and losses of sentence-transformers for four steps each.

The first argument is the folder of chat_model.py's model. A name is a module and a class.
"""

import dataclasses
import hashlib
import importlib
import inspect
import pathlib
import random
import re
import sys
import tempfile

import datasets
import sentence_transformers as st
import torch
import transformers
import trl

SETTINGS = {
    **{"output_dir": "out", "max_steps": 4, "logging_steps": 2, "save_strategy": "no"},
    **{"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2, "bf16": False},
    **{"learning_rate": 1e-2, "use_cpu": True, "report_to": "none", "disable_tqdm": True},
}
ROWS = 24
FAMILIES = {
    "sentence_transformer": "SentenceTransformer",
    "cross_encoder": "CrossEncoder",
    "sparse_encoder": "SparseEncoder",
    "multi_vector_encoder": "MultiVectorEncoder",
}


def names():
    root = pathlib.Path(trl.__file__).parent
    for path in sorted(root.rglob("*.py")):
        module = ".".join(path.relative_to(root.parent).with_suffix("").parts)
        for name in re.findall(r"^class ([A-Z]\w*Trainer)\(", path.read_text(), re.M):
            yield f"{module.removesuffix('.__init__')}.{name}"
    for family in FAMILIES:
        losses = importlib.import_module(f"sentence_transformers.{family}.losses")
        for name, cls in inspect.getmembers(losses, inspect.isclass):
            if re.search("Loss(?!.*Scheme)", name) and issubclass(cls, torch.nn.Module):
                yield f"{losses.__name__}.{name}"


def reward(completions, **_):
    return [sum(map(ord, str(text))) % 7 / 3 for text in completions]


def trl_trainer(module, name, folder):
    def row(n):
        prompt = [{"role": "user", "content": f"Square {n}."}]
        good, bad = ([{"role": "assistant", "content": text}] for text in (f"{n * n}", "No."))
        if re.match("DPO|CPO|ORPO|Reward", name):
            return {"prompt": prompt, "chosen": good, "rejected": bad}
        if name.startswith("KTO"):
            return {"prompt": prompt, "completion": good, "label": n % 2 == 0}
        if re.match("SFT|GKD|GOLD|IWOPD", name):
            return {"messages": prompt + good}
        return {"prompt": prompt} | ({"privileged_context": f"{n * n}"} if name[:2] == "SD" else {})

    cls, config = getattr(module, name), name.replace("Trainer", "Config")
    config = getattr(module, config, None) or getattr(trl, config)
    sizes = {"max_completion_length": 4, "max_new_tokens": 4, "num_generations": 2}
    settings = {f.name: sizes[f.name] for f in dataclasses.fields(config) if f.name in sizes}
    load = transformers.AutoModelForCausalLM.from_pretrained
    taken = {word for base in cls.__mro__ for word in inspect.signature(base.__init__).parameters}
    others = {"reward_funcs": reward, "teacher_model": load(folder)}
    others["teacher_model"].lm_head.weight.data.mul_(3)
    return cls(
        model=folder if name == "RewardTrainer" else load(folder),
        args=config(**SETTINGS, **settings),
        train_dataset=datasets.Dataset.from_list([row(n) for n in range(ROWS)]),
        processing_class=transformers.AutoTokenizer.from_pretrained(folder),
        **{key: value for key, value in others.items() if key in taken},
    )


def encoder(kind, name, folder):
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefghijklmnopqrstuvwxyz0"]
    sizes = {
        "hidden_size": 256 if name.startswith("CSR") else 32,
        "intermediate_size": 32,
        "num_attention_heads": 2,
    }
    config = transformers.BertConfig(vocab_size=32, num_hidden_layers=2, **sizes)
    has_head = kind == "SparseEncoder" and not name.startswith("CSR")
    (transformers.BertForMaskedLM if has_head else transformers.BertModel)(config).save_pretrained(
        folder
    )
    transformers.BertTokenizer(vocab={w: i for i, w in enumerate(words)}).save_pretrained(folder)
    return getattr(st, kind)(folder, **({"num_labels": 2} if name == "CrossEntropyLoss" else {}))


def columns(kind, name):
    def text():
        return " ".join(random.sample("abcdefghijklmnopqrstuvwxyz", 5))

    scores = [random.random() for _ in range(32)]
    if re.match("ADRMSE|Lambda|P?List|RankNet", name):
        return {"a": text(), "b": [text(), text(), text()], "label": scores[:3]}
    for pattern, count, label in (
        ("^Batch", 1, random.randrange(2)),
        ("MarginMSE", 3, scores[0]),
        ("KLDiv", 3, scores[:2]),
        ("MSE|EmbedDistill", *((2, scores[0]) if kind == "CrossEncoder" else (1, scores))),
        ("AnglE|CoSENT|CosineSim", 2, scores[0]),
        ("Entropy|Softmax|ContrastiveLoss|TensionLoss$", 2, random.randrange(2)),
        ("Triplet", 3, None),
        ("", 2, None),
    ):
        if re.search(pattern, name):
            return {key: text() for key in "abc"[:count]} | (
                {} if label is None else {"label": label}
            )


def embedding_trainer(module, name, folder):
    kind, cls = FAMILIES[module.__name__.split(".")[1]], getattr(module, name)
    model = encoder(kind, name, folder)
    ranking = next(
        v for k, v in vars(module).items() if re.match("(?!Cached).*NegativesRanking", k)
    )
    makers = {
        "loss": lambda: ranking(model),
        "guide": lambda: encoder(kind, name, f"{folder}/guide"),
        "matryoshka_dims": lambda: [32, 16],
        "embedding_dimension": lambda: 32,
        "num_labels": lambda: 2,
        "document_regularizer_weight": lambda: 1e-3,
        "decoder_name_or_path": lambda: folder,
        "tie_encoder_decoder": lambda: False,
        "token_poolings": lambda: [st.multi_vector_encoder.modules.HierarchicalTokenPooling(2)],
    }
    taken = inspect.signature(cls).parameters
    loss = cls(model, **{key: make() for key, make in makers.items() if key in taken})
    if name.startswith("Sparse") and name != "SparseMSELoss":  # These are parts of SpladeLoss.
        loss = module.SpladeLoss(model, loss, 1e-3, use_document_regularizer_only=True)
    rows = datasets.Dataset.from_list([columns(kind, name) for _ in range(ROWS)])
    arguments = getattr(st, f"{kind}TrainingArguments")(**SETTINGS)
    return getattr(st, f"{kind}Trainer")(model, arguments, rows, loss=loss)


def digest(model):
    return hashlib.sha256(
        b"".join(p.detach().numpy().tobytes() for p in model.parameters())
    ).hexdigest()


def train(path):
    transformers.set_seed(0)
    module, _, name = path.rpartition(".")
    with tempfile.TemporaryDirectory() as folder:
        if module.startswith("trl"):
            trainer = trl_trainer(importlib.import_module(module), name, sys.argv[1])
        else:
            trainer = embedding_trainer(importlib.import_module(module), name, folder)
    before = digest(trainer.model)
    trainer.train()
    assert digest(trainer.model) != before, "it has not trained"
    print("RESULT", path, digest(trainer.model))


if __name__ == "__main__":
    for each in sys.argv[2:]:
        train(each)
