"""Tiny and real models that transformers builds, and LoRA, beside `transformers` and `peft`."""

import json
import random
import shutil
import sys

import exports
import pytest
import reference
from exports import torch, transformers
from harness import SOURCE
from preparing import documents, job, need, prepare, refusal, says, teson, write_lines
from sweeps import sample

pytestmark = [pytest.mark.one_process, pytest.mark.forks("transformers")]

hf, problems = need("teson.training.hf"), need("teson.common.problems")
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


@pytest.mark.slow
def test_gpt2_fine_tunes_from_its_folder(case):
    base = case.folder / "base"
    tokenizer = exports.save_tiny(base, "gpt2")
    data, samples = exports.text_data(case, tokenizer)
    before = exports.mean_loss(exports.load(base), samples)
    done = exports.train(case, {**data, "train.init_from": "base"})
    says(done.stderr, "built by transformers", "gpt2")

    shutil.rmtree(base)
    model, folder = exports.assert_export_has_our_loss(case, samples, before)
    assert model.lm_head.weight is model.transformer.wte.weight and model.config.use_cache
    exports.assert_same_greedy_text(case, model, folder, chat=False)
    says(teson(case, "export", "run", "out", "--merge", status=2).stderr, "lora.rank")
    done = exports.train(case, {**data, "train.init_from": "run"}, name="next", status=2)
    says(done.stderr, f"teson export '{case.folder}/run' FOLDER")


@pytest.mark.slow
def test_lora_gives_an_adapter_and_a_merged_model(case):
    base = case.folder / "base"
    tokenizer = exports.save_tiny(base, "llama", torch.bfloat16, intermediate_size=48)
    data, samples = exports.chat_data(case, tokenizer)
    before = exports.mean_loss(exports.load(base), samples)
    settings = {**data, "train.init_from": "base", "lora.rank": 4, "lora.alpha": 12}
    exports.train(case, settings)
    (manifest,) = (case.folder / "run/checkpoints").glob("inc-*3/manifest.json")
    stored = json.loads(manifest.read_text())["checkpoint"]["meta"]["parameters"]
    assert len(stored) == 2 * 7 * 2 and all(".lora_" in entry["name"] for entry in stored)

    _, folder = exports.assert_export_has_our_loss(case, samples, before)
    adapter = json.loads((folder / "adapter_config.json").read_text())
    assert (adapter["base_model_name_or_path"], adapter["lora_alpha"]) == (str(base), 12)
    exports.assert_export_has_our_loss(case, samples, before, "--merge")

    exports.save_tiny(base, "llama", torch.bfloat16, intermediate_size=48, initializer_range=0.1)
    says(exports.train(case, settings, "--steps", 4, status=2).stderr, "base model", "changed")
    shutil.rmtree(base)
    says(teson(case, "export", "run", "out", "--merge", status=2).stderr, "is gone", str(base))
    assert not list(case.folder.glob("out*"))


@pytest.mark.slow
def test_unsuitable_models_are_refused(case):
    base = case.folder / "base"
    exports.save_tiny(base, "gpt2")
    original = json.loads((base / "config.json").read_text())
    settings = {
        "base_model_dir": str(base),
        "run_dir": str(case.folder),
        "train.init_from": "base",
        "train.init_revision": "",
        "batch.sequence_length": 32,
        "data.prepared": "",
        "data.parse_special_tokens": False,
    }

    def refusal(**fields):
        (base / "config.json").write_text(json.dumps({**original, **fields}))
        try:
            hf.causal_lm(settings)
        except problems.InputError as error:
            return str(error)
        return "accepted"

    says(refusal(), "accepted")
    says(refusal(n_layer=3), "lacks the weights transformer.h.2.")
    says(refusal(n_inner=8), "mlp.c_fc.bias of shape [128]", "needs [8]")
    says(refusal(n_positions=16), "batch.sequence_length is 32", "at most 16")
    says(refusal(quantization_config={"bits": 4}), "quantized")
    says(refusal(model_type="bert"), "encoder-only")
    says(refusal(model_type="bart"), "encoder-decoder")
    says(refusal(architectures=["GPT2ForTokenClassification"]), "causal language model")
    says(refusal(model_type="new", auto_map={"AutoConfig": "a.B"}), "never run")

    (case.folder / "data").mkdir()
    rows = original["vocab_size"]
    (case.folder / "data/corpus.json").write_text(json.dumps({"vocabulary": rows + 1}))
    for special, outcome in ((True, "accepted"), (False, f"only {rows} rows")):
        added = [{"id": rows, "content": "<image>", "special": special}]
        (case.folder / "data/tokenizer.json").write_text(json.dumps({"added_tokens": added}))
        says(refusal(), outcome)

    (base / "model.safetensors").unlink()
    described = hf.causal_lm({**settings, "describe": True})
    assert isinstance(described, transformers.GPT2LMHeadModel)
    says(
        teson(case, "train", job(case, {"train.init_from": "base"}), status=2).stderr, "safetensors"
    )
    for keys, expected in [
        ({"lora.rank": 4}, "set train.init_from"),
        ({"lora.alpha": 4, "train.init_from": "base"}, "needs lora.rank"),
        ({"model.module": "teson.hf:causal_lm"}, "needs train.init_from"),
    ]:
        says(teson(case, "config", job(case, keys), status=2).stderr, expected)


@pytest.mark.slow
def test_a_large_export_is_split_into_files_in_the_stored_layout(case):
    base, out = case.folder / "base", case.folder / "out"
    sizes = {"intermediate_size": 2048, "num_key_value_heads": 2, "num_local_experts": 4}
    exports.save_tiny(base, "mixtral", torch.bfloat16, **sizes)
    out.mkdir()
    options = {"folder": out, "dtype": "bf16", "file_bytes_max": 1 << 20, "token_ids": {}}
    need("teson.training.hf.export").export(
        need("teson.training.hf.trained").TrainedModel(base, {}), options, base
    )
    load_file = need("safetensors.torch").load_file
    places = json.loads((out / "model.safetensors.index.json").read_text())["weight_map"]
    files = {name: load_file(out / name) for name in set(places.values())}
    stored = load_file(base / "model.safetensors")
    assert len(files) > 2 and places.keys() == stored.keys()
    assert all(torch.equal(files[places[name]][name], tensor) for name, tensor in stored.items())
    exports.load(out)


@pytest.mark.slow
def test_tokenizers_in_the_forms_of_gemma_and_phi_4_give_their_ids(case):
    def case_file(name):
        return json.loads((SOURCE / f"tests/tokenizers/cases/{name}.json").read_text())

    gemma, phi = case_file("mistral7b"), case_file("llama3")
    gemma["normalizer"] = {"type": "Replace", "pattern": {"String": " "}, "content": "▁"}
    split = {"pattern": {"String": " "}, "behavior": "MergedWithPrevious", "invert": False}
    gemma["pre_tokenizer"] = {"type": "Split", **split}
    gemma["model"]["vocab"]["\t"] = gemma["model"]["vocab"].pop("<0x09>")
    phi["pre_tokenizer"]["pretokenizers"][0].update(behavior="Removed", invert=True)
    draw = random.Random(0)
    texts = ["a" + "".join(draw.choices([*reference.WORDS, *"   \t\n"], k=30)) for _ in range(50)]
    corpus = write_lines(case.folder / "a.jsonl", [{"prompt": "", "completion": t} for t in texts])
    for name, spec in (("gemma.json", gemma), ("phi.json", phi)):
        (case.folder / name).write_text(json.dumps({**spec, "post_processor": None}))
        theirs = reference.tokenizers.Tokenizer.from_file(str(case.folder / name))
        rows, _ = prepare(case, corpus, {"data.tokenizer": name})
        ours = sorted(ids[:-1] for ids, _ in documents(rows))
        assert ours == sorted(theirs.encode(text).ids for text in texts), name


def real(name):
    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        return tokenizer, transformers.AutoModelForCausalLM.from_pretrained(name, dtype="float32")
    except OSError as error:
        pytest.skip(f"{name} cannot be downloaded: {error}")


@pytest.mark.soak
def test_distilgpt2_fine_tunes_by_name(case):
    tokenizer, base = real(GPT2)
    words = (SOURCE / "LICENSE").read_text().split()
    data, samples = exports.text_data(case, tokenizer, [" ".join(words[-90:]), " ".join(words)])
    before = exports.mean_loss(base, samples)
    del base
    exports.train(case, {**data, "train.init_from": GPT2, "optimizer.learning_rate": 1e-4})
    model, folder = exports.assert_export_has_our_loss(case, samples, before)
    exports.assert_same_greedy_text(case, model, folder, chat=False)


@pytest.mark.soak
def test_smollm2_fine_tunes_with_lora(case):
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


@pytest.mark.soak
@pytest.mark.cold
def test_lora_resumes_on_another_mesh_with_the_same_bits(case):
    settings = {"lora.rank": 4, "lora.dropout": 0.1, "batch.lanes": 4}
    settings |= {"train.steps": 6, "optimizer.schedule": "wsd"}
    tiny_run(case, "gpt2", {**settings, "train.evaluate_batches": 0})
    teson(case, "train", "run.toml", "--run-dir", "mesh", "--steps", 2)
    mesh = ["cluster.replicas=2", "cluster.shards=2", "cluster.share=weights"]
    words = [word for value in mesh for word in ("--set", value)]
    teson(case, "train", "run.toml", "--run-dir", "mesh", *words, "--inject=kill:replica=1,step=4")
    hashes = {exports.summary(case, name)["weights_sha256"] for name in ("run", "mesh")}
    assert len(hashes) == 1, hashes


@pytest.mark.soak
def test_a_merge_unties_a_trained_head(case):
    lora = {"lora.rank": 4, "lora.target_modules": ["c_attn"], "lora.modules_to_save": ["lm_head"]}
    samples, before, done = tiny_run(case, "gpt2", {**lora, "train.generate_tokens": 300})
    assert "ended with" not in done.stderr and "the model continues" in done.stdout, done
    exports.assert_export_has_our_loss(case, samples, before)
    model, _ = exports.assert_export_has_our_loss(case, samples, before, "--merge")
    assert not model.config.tie_word_embeddings
    typo = ["--set", 'lora.target_modules=["c_attn", "q_proj"]', "--run-dir", "typo"]
    says(teson(case, "train", "run.toml", *typo, status=2).stderr, "'q_proj'", "c_attn, c_fc")


@pytest.mark.soak
def test_lora_reaches_fused_experts(case):
    lora = {"lora.rank": 2, "lora.target_modules": ["q_proj", "w1", "w2", "w3"]}
    samples, before, _ = tiny_run(case, "mixtral", lora)
    exports.assert_export_has_our_loss(case, samples, before)
    exports.assert_export_has_our_loss(case, samples, before, "--merge")


@pytest.mark.soak
def test_an_own_module_takes_weights_by_name(case):
    (case.folder / "own.py").write_text(OWN_MODELS)
    for more in ({}, {"lora.rank": 4}):
        settings = {"model.module": "own.py:gpt2", "model.python": sys.executable, **more}
        samples, before, _ = tiny_run(case, "gpt2", settings, "--start-anew")
        exports.assert_export_has_our_loss(case, samples, before, *["--merge"] * len(more))
    exports.assert_export_has_our_loss(case, samples, before, "--type=fp32")


@pytest.mark.soak
def test_a_run_on_a_data_set_keeps_the_base_models_tokenizer(case):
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


@pytest.mark.soak
def test_a_plain_module_exports_only_its_adapter(case):
    (case.folder / "own.py").write_text(OWN_MODELS)
    settings = {"model.module": "own.py:plain", "model.loss": "own.py:loss", "lora.rank": 2}
    exports.train(case, {**settings, "model.python": sys.executable, "train.evaluate_batches": 0})
    teson(case, "export", "run", "adapter")
    module = torch.nn.Sequential(torch.nn.Embedding(300, 16), torch.nn.Linear(16, 300))
    peft.PeftModel.from_pretrained(module, case.folder / "adapter")
    assert module[1].lora_B["default"].weight.count_nonzero() > 0
    says(teson(case, "generate", "run", status=2).stderr, "teson.load")


@pytest.mark.soak
def test_a_tokenizer_is_converted_from_its_vocabulary(case):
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


@pytest.mark.soak
@pytest.mark.parametrize("kind", sample(ARCHITECTURES, 2))
def test_an_architecture_trains_generates_and_exports(case, kind):
    samples, before, _ = tiny_run(case, kind, {})
    model, folder = exports.assert_export_has_our_loss(case, samples, before)
    assert tensor_names(folder) == tensor_names(case.folder / "base")
    exports.assert_same_greedy_text(case, model, folder, chat=False)
