"""Every patch that `teson torchrun` applies to another library, and the private names that it uses.

A name that a release of the library lacks costs a warning, and never the job: a patch warns when it
is applied, and a group with `without` when the process becomes a rank. tools/patches_page.py makes
docs/reference/patches.md from this table, and tests/tooling/python_layers_test.py keeps it
complete.
"""

from __future__ import annotations

from teson.common.dependency import Dependency

STEPS = Dependency(
    "torch",
    "2.3 to 2.16",
    {
        "torch._C": "_current_graph_task_id _is_tracing _are_functorch_transforms_active",
        "torch:Tensor": "_version",
        "torch.autograd": "backward=",
        "torch.nn:Module": "__call__= load_state_dict=",
        "torch.optim:Optimizer": "__init__= load_state_dict=",
        "torch.utils.data:DataLoader": "__iter__=",
        "torch.utils.data.dataloader:_BaseDataLoaderIter": "__next__= self._num_yielded",
        "torch.amp:GradScaler": "step=",
        "torch.cuda.amp:GradScaler": "step=",
        "torch.cuda:CUDAGraph": "capture_begin= capture_end= replay=",
    },
    purpose="Counts steps, samples their inputs, losses and weights, and continues the random "
    "generators after a restart.",
)
CENSUS = STEPS._replace(
    names={
        "torch.nn:Module": "__init__= __setstate__= self._non_persistent_buffers_set",
        "torch.optim.lr_scheduler:LRScheduler": "__init__=",
        "torch.optim.lr_scheduler:ReduceLROnPlateau": "__init__=",
    },
    purpose="Finds all modules and schedulers, to compare them after a restart.",
)
SAVES = STEPS._replace(
    names={
        "torch": "save=",
        "torch.serialization": "save=",
        "torch.nn:Module": "state_dict=",
        "torch.optim:Optimizer": "state_dict=",
        "torch.distributed.checkpoint.state_dict_saver": "save= async_save= save_state_dict=",
    },
    purpose="Sees when a checkpoint begins and ends, and makes `torch.save` of one atomic.",
)
JOIN = STEPS._replace(
    names={"torch.distributed.algorithms.join:Join": "_get_num_nonjoined_procs="},
    purpose="Counts the steps that a rank without data sits out, as under DDP's `join()`.",
)
LOADERS = STEPS._replace(
    names={
        "torch.utils.data._utils.signal_handling": "_set_worker_signal_handlers=",
        "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter": "__init__=",
    },
    purpose="Keeps a data loader's workers alive for the save at a preemption.",
)
SAFETENSORS = Dependency(
    "safetensors",
    "0.8",
    {"safetensors.torch": "load_file= save_file="},
    purpose="Sees its native reads and writes, and makes the write of a checkpoint atomic.",
)
SQLITE = Dependency(
    "Python",
    "3.11 to 3.15",
    {"sqlite3": "connect="},
    purpose="Sees a script's changes to a database, which a restart takes back.",
)
PROCESS_GROUPS = STEPS._replace(
    names={"torch.distributed.distributed_c10d": "_update_default_pg= _get_default_store"},
    purpose="Learns which process is which rank.",
)
STORE = STEPS._replace(
    names={"torch.distributed.rendezvous": "_create_c10d_store="},
    purpose="Gives a script that names a port of its own a store at that port.",
)
TRAINER = Dependency(
    "transformers",
    "4.46 to 5.27",
    {
        "transformers.trainer:Trainer": "train= _run_epoch= get_batch_samples= "
        "_maybe_log_save_evaluate= _get_output_dir= _save_checkpoint _save_rng_state= "
        "_load_rng_state=",
        "transformers:TrainingArguments": "save_strategy= push_to_hub=",
    },
    purpose="Resumes a Trainer, saves on request, takes snapshots, and saves a reference model.",
)
_FIT = "fit= save_checkpoint="
_CONNECTOR = "trainer.connectors.accelerator_connector:_AcceleratorConnector"
_CHOICE = "_choose_and_init_cluster_environment= self._parallel_devices"
LIGHTNING = Dependency(
    "lightning",
    "2.6",
    {
        "lightning.pytorch.trainer.trainer:Trainer": _FIT,
        "pytorch_lightning.trainer.trainer:Trainer": _FIT,
        f"lightning.pytorch.{_CONNECTOR}": _CHOICE,
        f"pytorch_lightning.{_CONNECTOR}": _CHOICE,
        "lightning.fabric.connector:_Connector": _CHOICE,
    },
    purpose="Resumes `fit`, sees its saves, and lets Lightning start its own processes.",
)
_MANAGER = "save= load= _should_save= _find_load_step _flattened_model_states_sd folder="
TITAN = Dependency(
    "torchtitan",
    "0.2 to 0.5",
    {
        "torchtitan.components.checkpoint:CheckpointManager": f"{_MANAGER} _ft_save=",
        "torchtitan.components.checkpointer.base:BaseCheckpointManager": _MANAGER,
        "torchtitan.experiments.torchft.checkpoint:TorchFTCheckpointManager": "_ft_save=",
        "torchtitan.experiments.torchft.checkpoint:FTCheckpointManager": "_ft_save=",
    },
    purpose="Saves on request, and takes and loads snapshots.",
)
SHARDS = Dependency(
    "torch",
    "2.13 to 2.16",
    {
        "torch.distributed.checkpoint": "_nested_dict _traverse",
        "torch.distributed.checkpoint.state_dict_saver": "_stateful_to_state_dict",
        "torch.distributed.checkpoint.state_dict_loader": "_load_state_dict=",
    },
    purpose="Lets each rank of torchtitan write and load its part of a snapshot alone.",
)
COMPILE_CACHES = SHARDS._replace(
    names={
        "torch.compiler._cache:CacheArtifact": "populate_cache",
        "torch.compiler._cache:CacheArtifactManager": "_seen_artifacts",
        "torch._inductor.codecache:FxGraphCache": "_get_tmp_dir=",
        "torch._functorch._aot_autograd.autograd_cache:AOTAutogradCache": "_get_tmp_dir=",
    },
    purpose="After a restart, gives each rank the compiled graphs that it used before.",
    without="a restarted rank compiles its graphs again",
    since="2.8",
)
MEGATRON = Dependency(
    "megatron-core",
    "0.21",
    {"megatron.training.training": "train= checkpoint_and_decide_exit= save_checkpoint_and_time="},
    purpose="Has Megatron-LM save on request.",
)
TORCHFT = Dependency(
    "torchft",
    "0.2",
    {
        "torchft.manager:Manager": "__init__= start_quorum= should_commit= self._quorum_id "
        "_manager_state_dict= _apply_pending_state_dict=",
        "torchft.checkpointing.http_transport:HTTPTransport": "address=",
        "torchft.ddp:DistributedDataParallel": "_comm_hook=",
        "torchft.local_sgd:_StreamingDiLoCoFragment": "perform_sync= self._model_fragment",
    },
    purpose="Hosts its store, has it publish the node's address, counts its commits, and keeps a "
    "group alive when another dies.",
)
TORCHFT_STORES = Dependency(
    "torchft",
    "after 0.2",
    {"torchft.process_group": "socket="},
    purpose="Has its process groups publish the node's address too.",
)
# The launchers are patched only in the process that reads their options, before any rank starts.
ACCELERATE = Dependency(
    "accelerate",
    "1.11 to 1.16",
    {
        "accelerate.commands.launch": "simple_launcher= prepare_deepspeed_cmd_env= "
        "prepare_multi_gpu_env= tpu_launcher= tpu_pod_launcher= sagemaker_launcher=",
        "torch.distributed.run": "run=",
    },
    purpose="`teson accelerate launch` takes over just before Accelerate would start the ranks.",
)
DEEPSPEED = Dependency(
    "deepspeed",
    "0.20",
    {"deepspeed.launcher.runner": "parse_args= encode_world_info="},
    purpose="`teson deepspeed` takes over just before DeepSpeed would start the ranks.",
)
PYTHON = Dependency(
    "Python",
    "3.11 to 3.15",
    {
        "sys": "excepthook= _getframe _current_frames",
        "threading": "_DummyThread",
        "_thread": "start_new_thread",
        "argparse:ArgumentParser": "parse_args= _get_option_tuples=",
    },
    purpose="Shows only the first cause's traceback. Adds our options to another launcher's.",
)
MULTIPROCESSING = PYTHON._replace(
    names={
        "multiprocessing.spawn": "get_preparation_data=",
        "multiprocessing.util": "spawnv_passfds=",
    },
    purpose="Keeps a data loader's workers alive at a preemption, under `spawn` and `forkserver`.",
)

# Tesón only reads the following names, or waits for the import of these modules. Nothing would fail
# without them, so each group says what would be lost.
_C10D = "torch.distributed.distributed_c10d"
GROUPS = STEPS._replace(
    names={f"{_C10D}:_world": "pg_group_ranks pg_names"},
    without="Tesón cannot see the script's collectives: it names no rank in a hang and no "
    "straggler, and a rank that hangs on its GPU counts as working",
)
COUNTS = STEPS._replace(
    names={f"{_C10D}:ProcessGroup": "_get_sequence_number_for_group"},
    without="Tesón names no straggler, and no rank that the others wait for",
)
BACKENDS = STEPS._replace(
    names={f"{_C10D}:ProcessGroup": "_get_backend _device_types"},
    without="Tesón cannot see the backends' timeouts and flight recorders, and ends a hang only "
    "with --hang-timeout",
)
TIMEOUTS = STEPS._replace(
    names={f"{_C10D}:ProcessGroupGloo._Options": "_timeout"},
    without="Tesón cannot see the script's timeout for collectives, and ends a hang only with "
    "--hang-timeout",
)
# Each backend needs another function, so `collectives.blind_spots` tries those that are in use.
RECORDERS = STEPS._replace(names={"torch._C:_distributed_c10d": "_dump_fr_trace"}, since="2.9")
OLD_NCCL_RECORDER = STEPS._replace(names={"torch._C:_distributed_c10d": "_dump_nccl_trace"})
EAGER_HOOKS = STEPS._replace(
    names={"torch": "_disable_dynamo"},
    without="torch.compile may trace Tesón's hooks, which then miss steps",
)
LOCAL_SHARDS = STEPS._replace(
    names={"torch.distributed.tensor:DTensor": "_local_tensor"},
    without="the resume check cannot see sharded weights",
    since="2.5",
)
FAKE_STEPS = STEPS._replace(
    names={"torch.distributed.checkpoint.state_dict": "_init_optim_state"},
    without="Tesón may take the loading of optimizer state for a step",
)
DISTRIBUTED_SAVES = STEPS._replace(
    names={"torch.distributed.checkpoint.state_dict_saver": "save async_save"},
    without="Tesón cannot see when a distributed checkpoint is complete",
)
TRAINER_LOOP = TRAINER._replace(
    names={"transformers.trainer:Trainer": "training_step get_batch_samples"},
    without="Tesón may miss a Trainer's deadlock, and a finished Trainer may take a step more",
)
TRAINER_SAVES = TRAINER._replace(
    names={"transformers.trainer:Trainer": "_save save_model _inner_training_loop"},
    without="Tesón cannot see whether a subclass of Trainer saves more than a snapshot holds; "
    "set --snapshots=off",
)
TRL = Dependency(
    "trl",
    "1.20 to 1.21",
    {"trl.trainer.grpo_trainer:GRPOTrainer": "self._buffered_inputs"},
    without="Tesón cannot see the generations that a snapshot would lack; set --snapshots=off",
    since="0.16",
)
LIGHTNING_TRAINER = LIGHTNING._replace(
    names={"lightning.pytorch.trainer.trainer": "", "pytorch_lightning.trainer.trainer": ""},
    without="Tesón cannot resume `fit`; use --resume",
)
TITAN_CHECKPOINTS = TITAN._replace(
    names={"torchtitan.components.checkpoint|torchtitan.components.checkpointer.base": ""},
    without="torchtitan neither saves on request nor takes snapshots",
)
TORCHFT_MANAGER = TORCHFT._replace(
    names={"torchft.manager:Manager": "current_step errored"},
    without="Tesón cannot count the groups' commits",
)
HTTP_WAITS = Dependency(
    "httpcore",
    "1 to 2",
    {"httpcore._sync.http11": "", "httpcore2._sync.http11": ""},
    without="Tesón may take a long wait for an HTTP server for a deadlock; set --hang-timeout",
)
