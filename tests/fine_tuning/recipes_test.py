"""Ordinary fine-tuning recipes, and what an export keeps, beside transformers."""

import json
import shutil
import sys

import architectures
import pytest
import tiny_models
from architectures import assert_step_is_that_of_transformers, load_file, save, stored, train
from preparing import need, prepare, says, teson, turns, write_lines
from reference import torch, transformers

pytestmark = [pytest.mark.one_process, pytest.mark.forks("transformers")]

save_file = need("safetensors.torch").save_file


def reloaded(case, **fields):
    return transformers.AutoModelForCausalLM.from_pretrained(case.folder / "base", **fields)


def config_of(folder):
    return json.loads((folder / "config.json").read_text())


def change_weights(case, change):
    path = case.folder / "base/model.safetensors"
    tensors = {name: tensor.clone() for name, tensor in load_file(path).items()}
    change(tensors)
    save_file(tensors, path, metadata={"format": "pt"})


def save_with_new_tokens(case, model):
    """Returns samples, and the model after transformers has resized it."""
    save(case, model)
    tokenizer = tiny_models.tokenizer()
    tokenizer.add_tokens([f"<filler{i}>" for i in range(70)] + ["It is"])
    tokenizer.save_pretrained(case.folder / "tokenizer")
    lines = (case.folder / "chats.jsonl").read_text().splitlines()
    samples = [architectures.tokenized(tokenizer, json.loads(x)["messages"]) for x in lines]
    assert all(329 in labels for _, labels in samples)
    model.resize_token_embeddings(330)
    for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
        # transformers adds a little noise to the mean.
        old, new = layer.weight.data[:320], layer.weight.data[320:]
        assert (new - old.mean(0)).abs().max() < 1e-4
        new.copy_(old.mean(0))
    return samples, model


@pytest.mark.slow
def test_the_built_in_model_takes_new_tokens_and_a_longer_context(case):
    samples, model = save_with_new_tokens(case, tiny_models.build("mistral", sliding_window=None))
    rope = {"rope_type": "default", "rope_theta": 300.0}
    expected = tiny_models.build(
        "mistral", sliding_window=None, rope_parameters=rope, vocab_size=330
    )
    expected.load_state_dict(model.state_dict())
    settings = {"data.tokenizer": "tokenizer", "model.rope_theta": 300, "model.context": 2048}
    said = train(case, settings).stderr
    says(said, "grows from 320 to 330")
    assert "built by transformers" not in said
    exported = assert_step_is_that_of_transformers(case, expected, samples)
    assert exported.config.max_position_embeddings == 2048
    assert len(transformers.AutoTokenizer.from_pretrained(case.folder / "out")) == 330
    train(case, {**settings, "train.steps": 2})
    says(train(case, {**settings, "model.rope_theta": 400}, status=2).stderr, "model.rope_theta")


@pytest.mark.slow
def test_without_packing_each_conversation_has_a_row(case):
    samples = save(case, tiny_models.build("llama"))
    rows, _ = prepare(case, "chats.jsonl", {"train.init_from": "base", "data.packing": False})
    # A line break follows the stop token.
    padded = [[*ids, 198] + [256] * (1024 - len(ids)) for ids, _ in samples]
    assert sorted(row["input_ids"] for row in rows) == sorted(padded)


@pytest.mark.slow
def test_damaged_base_models_are_refused_at_once(case):
    base = case.folder / "base"
    for kind, depth in (("llama", "num_hidden_layers"), ("gpt2", "n_layer")):
        save(case, tiny_models.build(kind))
        config = config_of(base)
        for layers in (4096, 10**9):
            (base / "config.json").write_text(json.dumps({**config, depth: layers}))
            says(train(case, status=2).stderr, f"{depth} is {layers}", "config.json")
        (base / "config.json").write_text(json.dumps(config))
        (base / "adapter_config.json").write_text("{}")
        says(train(case, status=2).stderr, "holds an adapter too")
        (base / "adapter_config.json").unlink()
        name = max(load_file(base / "model.safetensors"))
        change_weights(case, lambda tensors, name=name: tensors[name].view(-1)[-1].fill_(torch.nan))
        says(train(case, status=2).stderr, "NaN", name)


@pytest.mark.soak
def test_transformers_models_take_new_tokens_and_yarn(case):
    samples, model = save_with_new_tokens(case, tiny_models.build("qwen3"))
    rope = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 512}
    fields = {"rope_parameters": {**rope, "rope_theta": 1e4}, "max_position_embeddings": 2048}
    expected = tiny_models.build("qwen3", vocab_size=330, **fields)
    expected.load_state_dict(model.state_dict())
    settings = {"data.tokenizer": "tokenizer", "model.context": 2048}
    for wrong in ("rope_type=yarm factor=4", "rope_type=yarn", "rope_type=yarn factor=4 fast=1"):
        done = train(case, {**settings, "model.rope_scaling": wrong}, status=2)
        says(done.stderr.splitlines()[-1], "model.rope_scaling")
    settings["model.rope_scaling"] = "rope_type=yarn factor=4"
    train(case, settings)
    exported = assert_step_is_that_of_transformers(case, expected, samples)
    assert exported.config.rope_parameters == fields["rope_parameters"]
    train(case, {**settings, "train.steps": 2})
    shutil.rmtree(case.folder / "base")
    assert architectures.export(case, name="later").config.vocab_size == 330


@pytest.mark.soak
def test_lora_learns_new_tokens(case):
    samples, model = save_with_new_tokens(
        case, tiny_models.build("llama", tie_word_embeddings=True)
    )
    before = architectures.loss_alone(model, samples)
    train(case, {"data.tokenizer": "tokenizer", "lora.rank": 2, "train.steps": 4})
    says(teson(case, "export", "run", "adapter").stdout, "resize_token_embeddings(330)")
    adapted = need("peft").PeftModel.from_pretrained(model, case.folder / "adapter")
    merged = architectures.export(case, "--merge")
    after = architectures.loss_alone(merged, samples)
    torch.testing.assert_close(architectures.loss_alone(adapted, samples), after)
    rows = merged.lm_head.weight
    assert after < before and (rows[329] - rows[328]).norm() > 0.01


@pytest.mark.soak
def test_lora_notices_one_changed_row_of_its_base(case):
    save(case, tiny_models.build("llama"))
    settings = {"lora.rank": 2, "train.route": "hooks"}
    train(case, settings)
    change_weights(case, lambda tensors: None)
    teson(case, "export", "run", "same")
    change_weights(case, lambda tensors: tensors["model.embed_tokens.weight"][70].zero_())
    says(train(case, {**settings, "train.steps": 2}, status=2).stderr, "have changed")


@pytest.mark.soak
def test_a_half_precision_export_is_the_base_model(case):
    """GLM keeps its router's bias in fp32, and its files have a layer that it does not load."""
    model = tiny_models.build("glm4_moe", first_k_dense_replace=0)
    for layer in model.model.layers:
        layer.mlp.gate.e_score_correction_bias.normal_(34.5, 0.1)
    save(case, model)
    reloaded(case, dtype="bfloat16").save_pretrained(case.folder / "half")
    shutil.copyfile(case.folder / "half/model.safetensors", case.folder / "base/model.safetensors")
    more = {"model.layers.46.eh_proj.weight": torch.randn(4, 4).bfloat16()}
    more["model.norm.weight"] = torch.randn(32)
    change_weights(case, lambda tensors: tensors.update(more))
    train(case, {"optimizer.learning_rate": 1e-20})
    architectures.export(case, "--type", "bf16")
    base, out = (load_file(case.folder / name / "model.safetensors") for name in ("base", "out"))
    assert base["model.layers.0.mlp.gate.e_score_correction_bias"].dtype == torch.float32
    torch.testing.assert_close(out, base, rtol=0, atol=0)

    model.save_pretrained(case.folder / "wide")
    teson(case, "export", "wide", "narrowed", "--type", "bf16")
    assert stored(case.folder / "narrowed") == stored(case.folder / "half")


@pytest.mark.soak
def test_an_export_keeps_towers_and_the_processor(case):
    save(case, tiny_models.build("gemma3"))
    processor = json.dumps({"image_processor_type": "Gemma3ImageProcessor"})
    (case.folder / "base/preprocessor_config.json").write_text(processor)
    train(case, {"optimizer.method": "adamw", "optimizer.weight_decay": 0.5})
    architectures.export(case)
    base, out = (load_file(case.folder / name / "model.safetensors") for name in ("base", "out"))
    is_same = {name: torch.equal(out[name], tensor) for name, tensor in base.items()}
    assert is_same == {name: "language_model" not in name for name in base}
    assert (case.folder / "out/preprocessor_config.json").read_text() == processor
    assert (case.folder / "out/chat_template.jinja").read_text() == tiny_models.CHATML


@pytest.mark.soak
def test_an_adapter_fits_the_whole_multimodal_model(case):
    samples = save(case, model := tiny_models.build("qwen3_5"))
    train(case, {"lora.rank": 2, "train.steps": 3, "optimizer.learning_rate": 1})
    says(teson(case, "export", "run", "adapter").stdout, "AutoModelForImageTextToText")
    after = architectures.loss_alone(architectures.export(case, "--merge"), samples)
    assert after < architectures.loss_alone(model, samples) - 0.01
    adapted = need("peft").AutoPeftModel.from_pretrained(case.folder / "adapter")
    torch.testing.assert_close(architectures.loss_alone(adapted, samples), after)
    teson(case, "generate", "run", "--chat", "1+1?", "--tokens", 2)


@pytest.mark.soak
def test_a_stored_run_of_version_1_holds_only_the_language_model(case):
    whole = tiny_models.build("qwen3_5")
    save(case, whole)
    base = need("teson.training.hf.pretrained").Base
    for version, expected in ((1, reloaded(case)), (4, whole)):
        model = base(case.folder / "base", "base", {"train.version": version}).with_random_weights()
        assert model.state_dict().keys() == expected.state_dict().keys()
    assert len(reloaded(case).state_dict()) < len(whole.state_dict())


@pytest.mark.soak
def test_weight_decay_spares_what_trainer_spares(case):
    model = tiny_models.build("gpt_oss")
    samples = save(case, model)
    train(case, {"optimizer.weight_decay": 2})
    architectures.loss_alone(model, architectures.first_step(case, samples)[1]).backward()
    decayed = transformers.Trainer.get_decay_parameter_names(None, model)
    after = architectures.export(case).state_dict()
    for name, weight in model.named_parameters():
        factor = 1 - 2 * architectures.RATE * (name in decayed and weight.dim() > 1)
        torch.testing.assert_close(after[name], factor * weight - architectures.RATE * weight.grad)
    assert model.model.layers[0].mlp.experts.down_proj_bias.dim() == 2


@pytest.mark.soak
def test_padding_is_not_in_the_router_loss(case):
    model = tiny_models.build("mixtral", output_router_logits=True, router_aux_loss_coef=0.5)
    save(case, model)
    chat = turns("1+2?", "It is 3.")
    write_lines(case.folder / "chats.jsonl", [{"messages": chat}])
    ids, labels = architectures.tokenized(tiny_models.tokenizer(), chat)
    expected = model(torch.tensor([ids]), labels=torch.tensor([labels])).loss.item()
    train(case, {"batch.sequences": 1})
    loss = json.loads((case.folder / "run/metrics.jsonl").read_text())["loss"]
    assert abs(loss - expected) < 1e-5, (loss, expected)


@pytest.mark.soak
def test_an_unpacked_run_keeps_its_bits_through_a_kill_and_a_resume(case):
    save(case, tiny_models.build("lfm2"))
    settings = {"batch.lanes": 2, "batch.sequences": 1, "train.epochs": 2}
    said = train(case, settings).stderr
    # The 242 tokens would fill two rows.
    says(said, "sequence of its own", "3.0 times as many", "6 conversations in 6", "is 6 steps")
    words = ("train", "job.toml", "--run-dir", "other", "--set", "cluster.replicas=2")
    teson(case, *words, "--steps", 2)
    teson(case, *words, "--inject", "kill:replica=1,step=4")
    first, second = (
        json.loads((case.folder / x / "summary.json").read_text()) for x in ("run", "other")
    )
    assert first["weights_sha256"] == second["weights_sha256"]
    says(teson(case, "train", "job.toml", "--debug", "--start-anew").stderr, "sequence of its own")
    for key in ("data.packing", "data.document_masking"):
        done = teson(case, "train", "job.toml", "--run-dir", "no", "--set", f"{key}=true", status=2)
        says(done.stderr, f"{key} is true", "Lfm2ForCausalLM")


@pytest.mark.soak
def test_a_classifiers_export_names_its_class(case):
    (case.folder / "own.py").write_text(CLASSIFIER)
    own = {"model.module": "own.py:model", "data.function": "own.py:batch", "train.init_from": ""}
    train(case, {**own, "model.python": sys.executable})
    done = teson(case, "export", "run", "out")
    says(done.stdout, "AutoModelForSequenceClassification.from_pretrained")
    says(done.stderr, "no tokenizer")
    transformers.AutoModelForSequenceClassification.from_pretrained(case.folder / "out")


CLASSIFIER = """
import torch, transformers

def model():
    config = transformers.DistilBertConfig(vocab_size=64, dim=8, n_layers=1, n_heads=1)
    return transformers.DistilBertForSequenceClassification(config)

def batch(step, lane, microbatch):
    return {"input_ids": torch.randint(1, 64, (2, 4)), "labels": torch.randint(2, (2,))}
"""
