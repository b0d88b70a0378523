"""OLMo-core's Trainer for 25 steps, with a save after every tenth. It resumes by itself."""

import made_up
import numpy as np
import shims
from olmo_core import data, train
from olmo_core.distributed.parallel import DataParallelType
from olmo_core.nn.transformer import TransformerConfig
from olmo_core.optim import AdamWConfig
from olmo_core.train import callbacks, train_module


def write_tokens(folder):
    np.random.default_rng(0).integers(2, 64, 8192, dtype=np.uint16).tofile(folder / "tokens.npy")


def main():
    shims.kill_at_step(13)
    made_up.once("data", write_tokens)
    train.prepare_training_environment(seed=0, backend="gloo", shared_filesystem=True)
    model = TransformerConfig.llama_like(d_model=32, vocab_size=64, n_layers=1, n_heads=2)
    module = train_module.TransformerTrainModuleConfig(
        rank_microbatch_size=32,
        max_sequence_length=16,
        optim=AdamWConfig(),
        max_grad_norm=1.0,
        dp_config=train_module.TransformerDataParallelConfig(name=DataParallelType.fsdp),
    ).build(model.build(init_device="meta"))
    dataset = data.NumpyFSLDatasetConfig(
        paths=["data/tokens.npy"],
        sequence_length=16,
        tokenizer=data.TokenizerConfig(vocab_size=64, eos_token_id=0, pad_token_id=1),
        work_dir="cache",
    ).build()
    loader = data.NumpyDataLoaderConfig(global_batch_size=128, seed=0).build(
        dataset, dp_process_group=module.dp_process_group
    )
    train.TrainerConfig(
        save_folder="out",
        save_overwrite=True,  # Otherwise it cannot save again where a kill interrupted it.
        max_duration=train.Duration.steps(25),
        callbacks={"checkpointer": callbacks.CheckpointerCallback(save_interval=10)},
    ).build(module, loader).fit()
    train.teardown_training_environment()


if __name__ == "__main__":
    main()
