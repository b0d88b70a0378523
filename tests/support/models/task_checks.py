"""Every form of batch against plain PyTorch, in one process. The argument names a group."""

import collections
import sys

import torch
import torch.nn.functional as F
from torch import nn

from teson.training.loss import sum_and_count
from teson.training.models.batches import open_batches
from teson.training.models.export.trial import try_packing
from teson.training.models.task import Task


def settings(**given):
    fixed = {"batch.sequences": 2, "batch.sequence_length": 1, "train.route": "auto"}
    fixed |= {"batch.lanes": 2, "batch.microbatches": 2, "train.seed": 1}
    named = {key.replace("_", ".", 1): value for key, value in given.items()}
    return collections.defaultdict(lambda: None, fixed | named)


def check(module, batch, mean, count, loss=None, corpus=False):
    """The task gives `mean` over `count` targets, both eagerly and exported."""
    source = None if corpus else "f.py:batch"
    task = Task(module, settings(data_function=source, model_loss=loss and f"__main__:{loss}"))
    for function in (task, torch.export.export(task, (batch,), strict=False).module()):
        total, found = function(batch)
        assert found == count, (found, count)
        torch.testing.assert_close(total / found, mean)


def refuses(call, *words):
    try:
        call()
    except (TypeError, ValueError) as error:
        assert all(word in str(error) for word in words), error
    else:
        raise AssertionError(f"not refused: {words}")


def entropy(output, targets):
    return F.cross_entropy(getattr(output, "logits", output).flatten(0, -2), targets.flatten())


def entropy_of_y(output, batch):
    return F.cross_entropy(output, batch["y"], reduction="sum"), (batch["y"] >= 0).sum()


class Scaled(nn.Linear):
    def forward(self, x, scale):
        return super().forward(x) * scale


class TakesDict(Scaled):
    def forward(self, inputs):
        return super().forward(**inputs)


class OwnLoss(Scaled):
    def forward(self, x, scale, labels):
        return {"loss": F.cross_entropy(super().forward(x, scale), labels)}


def forms_of_batches():
    x, scale, y = torch.randn(4, 5), torch.rand(4, 1), torch.tensor([0, -100, 2, 1])
    plain, whole, own = Scaled(5, 3), TakesDict(5, 3), OwnLoss(5, 3)
    for other in (whole, own):
        other.load_state_dict(plain.state_dict())
    mean = F.cross_entropy(F.linear(x, plain.weight, plain.bias) * scale, y)
    inputs = {"x": x, "scale": scale}
    check(whole, (inputs, y), mean, 3, "entropy")
    check(plain, [x, scale, y], mean, 3, "entropy")
    check(plain, {**inputs, "labels": y}, mean, 3, "entropy")
    check(plain, {**inputs, "y": y}, mean, 3, "entropy_of_y")
    check(own, (x, scale, y), mean, 3)
    check(own, {**inputs, "labels": y}, mean, 3)


class Whole(nn.Linear):
    def forward(self, x, scale=1.0):
        return super().forward(x * scale).square().mean()


class LikeNanoGpt(nn.Linear):
    def forward(self, x, targets=None):
        output = super().forward(x)
        return output, F.mse_loss(output, targets)


def single_tensors_and_tuples_of_outputs():
    x, whole, paired = torch.randn(2, 4, 5), Whole(5, 5), LikeNanoGpt(5, 5)
    check(whole, x, F.linear(x, whole.weight, whole.bias).square().mean(), 2)
    check(paired, x, F.mse_loss(F.linear(x[0], paired.weight, paired.bias), x[1]), 20)
    refuses(lambda: sum_and_count((paired(*x)[0], torch.tensor(4.0)), 4, "f"), "mean loss")


class Mixing(nn.Module):
    """Sums the earlier tokens of a document, or with `leak` a little of the row's."""

    def __init__(self, leak, width):
        super().__init__()
        self.table, self.head, self.leak = nn.Embedding(50, width), nn.Linear(width, 50), leak
        self.mix = nn.Linear(width, width)
        nn.init.zeros_(self.mix.weight)

    def forward(self, tokens, targets=None, position_ids=None):
        places = torch.arange(tokens.size(1))
        starts = places - (places if position_ids is None else position_ids[0])
        mask = torch.where(places >= starts[:, None], 1.0, self.leak).tril()
        x = self.table(tokens)
        logits = self.head(x + mask @ self.mix(x))
        return logits if targets is None else entropy(logits, targets)


class LazyMixing(Mixing):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.head = nn.LazyLinear(50)


def trials_of_packing():
    for kind, width, loss in (
        ("Mixing", 8, None),
        ("LazyMixing", 8, "__main__:entropy"),
        ("Mixing", 8192, "__main__:entropy"),
    ):
        for leak in (0.0, 0.01):
            job = settings(model_module=f"__main__:{kind}({leak}, {width})", model_loss=loss)
            job |= {"batch.sequence_length": 64, "lora.rank": 0, "data.function": ""}
            job |= {"data.dataset": "", "data.validation_dataset": ""}
            job |= {"model.loss": loss}
            found = try_packing({"settings": job, "tokens": list(range(50)), "padding": 0})
            assert found["is_certain"] and bool(found["problem"]) == bool(leak), (job, found)


class Numbers:
    def __init__(self, size):
        self.size = size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        return index


def numbers(size, fraction=0.1, **more):
    name = f"__main__:Numbers({size})"
    return open_batches(
        settings(
            data_dataset=name, data_validation_fraction=fraction, train_evaluate_batches=8, **more
        )
    )


def drawn(batches, steps):
    places = [(step, lane, part) for step in steps for lane in (0, 1) for part in (0, 1)]
    return [index for place in places for index in batches.training(*place).tolist()]


def data_sets():
    batches = numbers(80)
    held_out = [index for i in range(4) for index in batches.validation(i).tolist()]
    assert (batches.size, batches.validation_batches) == (72, 4)
    for epoch in (range(9), range(9, 18)):
        assert sorted(drawn(batches, epoch) + held_out) == list(range(80))
    other_seed = numbers(80, train_seed=2)
    assert drawn(other_seed, [0]) != drawn(batches, [0])
    assert other_seed.validation(0).tolist() == held_out[:2]

    tiny = numbers(3)
    (repeated,) = set(tiny.validation(0).tolist())
    assert len(tiny.validation(0)) == 2 and repeated not in drawn(tiny, range(3))
    assert numbers(3, fraction=0).validation_batches == 0
    assert len(set(drawn(numbers(10**9), [0, 10**8]))) == 16
    refuses(lambda: numbers(80, data_dataset_size=71), "has 72 training samples")
    refuses(lambda: numbers(0), "is empty")
    refuses(lambda: numbers(1), "validation_fraction = 0")
    stream = settings(data_dataset="torch.utils.data:ChainDataset([])")
    refuses(lambda: open_batches(stream), "map-style", "data.function")


class Around(nn.Module):
    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, tokens):
        return self.model(tokens)


class AroundWithLoss(Around):
    def forward(self, tokens, targets):
        return 2 * entropy(self.model(tokens), targets)


def tiny(kind, head="CausalLM", **more):
    import transformers

    sizes = {"vocab_size": 50, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"intermediate_size": 16, "num_key_value_heads": 2}
    config = transformers.AutoConfig.for_model(kind, **sizes, **more)
    return getattr(transformers, f"AutoModelFor{head}").from_config(config).eval()


def language_models_on_a_corpus():
    import peft

    tokens = torch.randint(50, (2, 9))
    llama = tiny("llama")
    mean = llama(tokens, labels=tokens).loss
    check(llama, tokens, mean, 16, corpus=True)
    check(llama, tokens, mean, 16, "entropy", corpus=True)
    check(Around(llama), tokens, mean, 16, corpus=True)
    check(AroundWithLoss(llama), tokens, 2 * mean, 16, corpus=True)

    # Two conversations of 4 and 5 tokens, of which the first two are not learned.
    positions = torch.tensor([[0, 1, 2, 3, 0, 1, 2, 3, 4]] * 2)
    packed = torch.stack([torch.where(positions < 2, ~tokens, tokens), positions])
    labels = tokens.masked_fill(positions < 2, -100)
    first, second = (
        llama(tokens[:, part], labels=labels[:, part]).loss for part in (slice(4), slice(4, 9))
    )
    adapted = peft.get_peft_model(llama, peft.LoraConfig(task_type="CAUSAL_LM"))
    check(adapted, packed, (4 * first + 6 * second) / 10, 10, corpus=True)
    assert not Task(Around(llama), settings()).takes_positions

    moe = tiny("mixtral", output_router_logits=True, router_aux_loss_coef=0.5)
    output = moe(tokens[:, :-1])
    total, count = Task(moe, settings())(tokens)
    torch.testing.assert_close(total / count, entropy(output, tokens[:, 1:]) + output.aux_loss / 2)
    padded = torch.cat([tokens, torch.full((2, 7), ~0)], dim=1)
    total, count = Task(moe, settings())(padded)
    torch.testing.assert_close(total / count, moe(tokens, labels=tokens).loss)


def transformers_models_on_dicts():
    tokens = torch.randint(50, (2, 6))
    labels = tokens.clone()
    labels[0, 3:] = -100
    batch = {"input_ids": tokens, "attention_mask": (labels >= 0).long(), "labels": labels}
    llama = tiny("llama")
    check(llama, batch, entropy(llama(tokens).logits[:, :-1], labels[:, 1:]), 7)
    t5 = tiny("t5", "Seq2SeqLM", decoder_start_token_id=0, d_ff=16, num_decoder_layers=1)
    for model in (tiny("bert", "MaskedLM"), t5):
        check(model, batch, entropy(model(**batch), labels), 9)
    check(t5, batch, entropy(t5(**batch), labels), 9, "entropy")
    classifier, classes = tiny("bert", "SequenceClassification"), torch.tensor([1, 0])
    mean = entropy(classifier(tokens), classes)
    check(classifier, {"input_ids": tokens, "labels": classes}, mean, 2)
    check(classifier, ({"input_ids": tokens}, classes), mean, 2)

    task = Task(llama, settings(data_function="f.py:batch"))
    refuses(lambda: task((tokens, tokens)), "shifted", "labels")
    refuses(lambda: task({"input_ids": tokens}), "no loss", "labels")
    refuses(lambda: Task(classifier, settings())(tokens), "not a causal language model")


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.manual_seed(0)
    if sys.argv[1] == "torch":
        forms_of_batches()
        single_tensors_and_tuples_of_outputs()
        trials_of_packing()
        data_sets()
    else:
        language_models_on_a_corpus()
        transformers_models_on_dicts()
