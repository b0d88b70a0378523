"""Models that transformers builds, and LoRA, at a tiny size."""

import json
import random
import shutil
import sys

import exports
import reference
from exports import torch, transformers
from support import SOURCE, TESON, documents, job, main, need, prepare, says, teson, write_lines

need("peft")
sys.path.insert(0, str(TESON.parents[1] / "python"))
hf, problems = need("teson.hf"), need("teson.common.problems")


def gpt2_fine_tunes_from_its_folder(case):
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


def lora_gives_an_adapter_and_a_merged_model(case):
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


def unsuitable_models_are_refused(case):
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


def a_large_export_is_split_into_files_in_the_stored_layout(case):
    base, out = case.folder / "base", case.folder / "out"
    sizes = {"intermediate_size": 2048, "num_key_value_heads": 2, "num_local_experts": 4}
    exports.save_tiny(base, "mixtral", torch.bfloat16, **sizes)
    out.mkdir()
    options = {"folder": out, "dtype": "bf16", "file_bytes_max": 1 << 20, "token_ids": {}}
    need("teson.hf.export").export(need("teson.hf.trained").TrainedModel(base, {}), options, base)
    load_file = need("safetensors.torch").load_file
    places = json.loads((out / "model.safetensors.index.json").read_text())["weight_map"]
    files = {name: load_file(out / name) for name in set(places.values())}
    stored = load_file(base / "model.safetensors")
    assert len(files) > 2 and places.keys() == stored.keys()
    assert all(torch.equal(files[places[name]][name], tensor) for name, tensor in stored.items())
    exports.load(out)


def tokenizers_in_the_forms_of_gemma_and_phi_4_give_their_ids(case):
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


main(
    gpt2_fine_tunes_from_its_folder,
    lora_gives_an_adapter_and_a_merged_model,
    unsuitable_models_are_refused,
    a_large_export_is_split_into_files_in_the_stored_layout,
    tokenizers_in_the_forms_of_gemma_and_phi_4_give_their_ids,
)
