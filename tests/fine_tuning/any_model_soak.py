"""Real models by name and tiny ones of many architectures, beside `transformers` and `peft`."""

import json
import sys

import exports
import reference
from exports import torch, transformers
from support import SOURCE, harness, main, need, prepare, refusal, says, teson, write_lines

peft = need("peft")
GPT2, SMOL = "distilbert/distilgpt2", "HuggingFaceTB/SmolLM2-135M-Instruct"
GQA = {"intermediate_size": 48, "num_key_value_heads": 2}
ARCHITECTURES = {
    "opt": {"ffn_dim": 48, "word_embed_proj_dim": 32},
    "gpt_neox": {"intermediate_size": 48},
    "falcon": {},
    "phi": GQA,
    "gemma2": {**GQA, "head_dim": 8, "sliding_window": 8},
    "mixtral": {**GQA, "num_local_experts": 4},
    "mamba": {"state_size": 4},
    "bloom": {},
}
OWN_MODELS = """
import torch, transformers

def gpt2():
    return transformers.GPT2LMHeadModel(transformers.AutoConfig.from_pretrained("base"))

def plain():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Embedding(300, 16), torch.nn.Linear(16, 300))

def samples():
    rows = torch.randint(600, (8, 16), generator=torch.Generator().manual_seed(0))
    return [{"input_ids": row, "labels": row} for row in rows]

def loss(logits, targets):
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())
"""


def real(name):
    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        return tokenizer, transformers.AutoModelForCausalLM.from_pretrained(name, dtype="float32")
    except OSError as error:
        raise harness.Skip(f"{name} cannot be downloaded: {error}") from None


def distilgpt2_fine_tunes_by_name(case):
    tokenizer, base = real(GPT2)
    words = (SOURCE / "LICENSE").read_text().split()
    data, samples = exports.text_data(case, tokenizer, [" ".join(words[-90:]), " ".join(words)])
    before = exports.mean_loss(base, samples)
    del base
    exports.train(case, {**data, "train.init_from": GPT2, "optimizer.learning_rate": 1e-4})
    model, folder = exports.assert_export_has_our_loss(case, samples, before)
    exports.assert_same_greedy_text(case, model, folder, chat=False)


def smollm2_fine_tunes_with_lora(case):
    tokenizer, base = real(SMOL)
    lines = (SOURCE / "examples/data/lighthouse_keeper.jsonl").read_text().splitlines()
    records = [json.loads(line) for line in lines]
    template = reference.marked_smol_template(tokenizer)
    samples = [reference.tokenize(tokenizer, record, template) for record in records[:4]]
    before = exports.mean_loss(base, samples)
    del base
    settings = {
        "data.corpus": write_lines(case.folder / "train.jsonl", records[4:]),
        "data.validation": write_lines(case.folder / "valid.jsonl", records[:4]),
        "train.init_from": SMOL,
        "lora.rank": 8,
        "batch.sequence_length": 160,
        "optimizer.learning_rate": 1e-3,
    }
    exports.train(case, settings)
    model, folder = exports.assert_export_has_our_loss(case, samples, before)
    adapter = json.loads((folder / "adapter_config.json").read_text())
    assert adapter["base_model_name_or_path"] == SMOL
    says((case.folder / "run/config.toml").read_text(), f'revision = "{adapter["revision"]}"')
    assert not any(b"run/base_model" in path.read_bytes() for path in folder.iterdir())
    exports.assert_same_greedy_text(case, model, folder, chat=True)
    del model
    exports.assert_export_has_our_loss(case, samples, before, "--merge")


def tiny_run(case, kind, settings, *words, **fields):
    """Returns the validation samples, the base model's loss, and what training printed."""
    tokenizer = exports.save_tiny(
        case.folder / "base", kind, **ARCHITECTURES.get(kind, {}), **fields
    )
    data, samples = exports.text_data(case, tokenizer)
    before = exports.mean_loss(exports.load(case.folder / "base"), samples)
    done = exports.train(case, {**data, "train.init_from": "base", **settings}, *words)
    return samples, before, done


def tensor_names(folder):
    return set(need("safetensors.torch").load_file(folder / "model.safetensors"))


def architecture(kind):
    def test(case):
        samples, before, _ = tiny_run(case, kind, {})
        model, folder = exports.assert_export_has_our_loss(case, samples, before)
        assert tensor_names(folder) == tensor_names(case.folder / "base")
        exports.assert_same_greedy_text(case, model, folder, chat=False)

    test.__name__ = f"{kind}_trains_generates_and_exports"
    return test


def lora_resumes_on_another_mesh_with_the_same_bits(case):
    settings = {"lora.rank": 4, "lora.dropout": 0.1, "batch.lanes": 4}
    settings |= {"train.steps": 6, "optimizer.schedule": "wsd"}
    tiny_run(case, "gpt2", {**settings, "train.evaluate_batches": 0})
    teson(case, "train", "run.toml", "--run-dir", "mesh", "--steps", 2)
    mesh = ["cluster.replicas=2", "cluster.shards=2", "cluster.share=weights"]
    words = [word for value in mesh for word in ("--set", value)]
    teson(case, "train", "run.toml", "--run-dir", "mesh", *words, "--inject=kill:replica=1,step=4")
    hashes = {exports.summary(case, name)["weights_sha256"] for name in ("run", "mesh")}
    assert len(hashes) == 1, hashes


def a_merge_unties_a_trained_head(case):
    lora = {"lora.rank": 4, "lora.target_modules": ["c_attn"], "lora.modules_to_save": ["lm_head"]}
    samples, before, done = tiny_run(case, "gpt2", {**lora, "train.generate_tokens": 300})
    assert "ended with" not in done.stderr and "the model continues" in done.stdout, done
    exports.assert_export_has_our_loss(case, samples, before)
    model, _ = exports.assert_export_has_our_loss(case, samples, before, "--merge")
    assert not model.config.tie_word_embeddings
    typo = ["--set", 'lora.target_modules=["c_attn", "q_proj"]', "--run-dir", "typo"]
    says(teson(case, "train", "run.toml", *typo, status=2).stderr, "'q_proj'", "c_attn, c_fc")


def lora_reaches_fused_experts(case):
    lora = {"lora.rank": 2, "lora.target_modules": ["q_proj", "w1", "w2", "w3"]}
    samples, before, _ = tiny_run(case, "mixtral", lora)
    exports.assert_export_has_our_loss(case, samples, before)
    exports.assert_export_has_our_loss(case, samples, before, "--merge")


def an_own_module_takes_weights_by_name(case):
    (case.folder / "own.py").write_text(OWN_MODELS)
    for more in ({}, {"lora.rank": 4}):
        settings = {"model.module": "own.py:gpt2", "model.python": sys.executable, **more}
        samples, before, _ = tiny_run(case, "gpt2", settings, "--start-anew")
        exports.assert_export_has_our_loss(case, samples, before, *["--merge"] * len(more))
    exports.assert_export_has_our_loss(case, samples, before, "--type=fp32")


def a_run_on_a_data_set_keeps_the_base_models_tokenizer(case):
    (case.folder / "own.py").write_text(OWN_MODELS)
    base = case.folder / "base"
    exports.save_tiny(base, "gpt2")
    rows = torch.randint(600, (8, 16), generator=torch.Generator().manual_seed(0)).tolist()
    samples = [(row, row) for row in rows]
    before = exports.mean_loss(exports.load(base), samples)
    data = {"data.dataset": "own.py:samples", "data.validation_dataset": "own.py:samples"}
    exports.train(case, {**data, "train.init_from": "base", "train.route": "hooks"})
    base.rename(case.folder / "elsewhere")
    model, folder = exports.assert_export_has_our_loss(case, samples, before)
    exports.assert_same_greedy_text(case, model, folder, chat=True)


def a_plain_module_exports_only_its_adapter(case):
    (case.folder / "own.py").write_text(OWN_MODELS)
    settings = {"model.module": "own.py:plain", "model.loss": "own.py:loss", "lora.rank": 2}
    exports.train(case, {**settings, "model.python": sys.executable, "train.evaluate_batches": 0})
    teson(case, "export", "run", "adapter")
    module = torch.nn.Sequential(torch.nn.Embedding(300, 16), torch.nn.Linear(16, 300))
    peft.PeftModel.from_pretrained(module, case.folder / "adapter")
    assert module[1].lora_B["default"].weight.count_nonzero() > 0
    says(teson(case, "generate", "run", status=2).stderr, "teson.load")


def a_tokenizer_is_converted_from_its_vocabulary(case):
    base = case.folder / "base"
    exports.save_tiny(base, "gpt2")
    for name in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja"):
        (base / name).unlink()
    settings = {"train.init_from": "base", "batch.sequence_length": 32}
    says(refusal(case, "builtin:tiny", settings), "data.tokenizer")
    learner = reference.tokenizers.ByteLevelBPETokenizer()
    learner.train_from_iterator(reference.WORDS * 3, 280, special_tokens=["<|endoftext|>"])
    learner.save_model(str(base))
    data, _ = exports.text_data(case, transformers.AutoTokenizer.from_pretrained(base))
    rows, _ = prepare(case, data["data.validation"], settings)
    ids = learner.encode(json.loads((case.folder / "valid.jsonl").read_text())["text"]).ids
    assert ids[:33] in [row["input_ids"] for row in rows]


main(
    distilgpt2_fine_tunes_by_name,
    smollm2_fine_tunes_with_lora,
    *map(architecture, ARCHITECTURES),
    lora_resumes_on_another_mesh_with_the_same_bits,
    a_merge_unties_a_trained_head,
    lora_reaches_fused_experts,
    an_own_module_takes_weights_by_name,
    a_run_on_a_data_set_keeps_the_base_models_tokenizer,
    a_plain_module_exports_only_its_adapter,
    a_tokenizer_is_converted_from_its_vocabulary,
)
