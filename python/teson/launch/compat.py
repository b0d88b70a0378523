"""Declares every private name of another library that `teson launch` uses, and every patch.

An override whose original has been renamed would silently stop running, so each group of names is
checked when the group is first needed. A group with `without` is optional, and only costs a warning
at the first step. common/dependency.py explains the notation, and
tests/tooling/python_layers_test.py finds undeclared names. The end of this file lists the
libraries, classes and settings for which Tesón makes exceptions.
"""

from __future__ import annotations

from teson.common import dependency

from . import Unsupported

Original = dependency.Original


class Dependency(dependency.Dependency):
    """A dependency that stops the script with Unsupported if a declared name is missing."""

    def missing(self, text: str) -> Exception:
        return Unsupported(f"`teson launch` cannot work with {text}")


PYTHON = Dependency(
    "Python",
    "3.11 to 3.15",
    {
        "sys": "_getframe _current_frames",
        "builtins": "open=",
        "io": "open=",
        "tempfile": "tempdir= mkdtemp= _mkstemp_inner= _get_default_tempdir=",
        "os:_Environ": "__setitem__=",
        "os": "_exit= open= rename= replace= remove= unlink= rmdir= link= symlink= truncate= "
        "mkdir= execvp= execvpe= stat= lstat= access= readlink= listdir= scandir= chmod= utime= "
        "chown= listxattr= getxattr= setxattr= system= write= putenv= unsetenv=",
        "tarfile": "bltn_open=",
        "shutil": "rmtree=",
        "mmap": "mmap=",
        "http.client:HTTPResponse": "read=",
        "subprocess": "run= call=",
        "subprocess:Popen": "__init__= wait=",
        "importlib.machinery:SourceFileLoader": "get_code=",
        "atexit": "_run_exitfuncs",
        "threading": "_shutdown",
    },
)
BZ2 = PYTHON._replace(names={"bz2": "_builtin_open="})  # A Python may be built without it.
SQLITE = PYTHON._replace(names={"sqlite3": "connect="})
NUMPY = Dependency("numpy", "2", {"numpy:memmap": "__new__="})
H5PY = Dependency("h5py", "3", {"h5py:File": "__init__="})
# The second parameter of each of these may be a path, which native code writes.
PYARROW_WRITERS = Dependency(
    "pyarrow",
    "27",
    {
        "pyarrow.parquet:ParquetWriter": "__init__=",
        "pyarrow.ipc:RecordBatchFileWriter": "__init__=",
        "pyarrow.ipc:RecordBatchStreamWriter": "__init__=",
        "pyarrow.orc:ORCWriter": "__init__=",
        "pyarrow.csv": "write_csv=",
        "pyarrow.feather": "write_feather=",
    },
)
TORCH_WRITERS = Dependency("torch", "2.7 to 2.16", {"torch.export": "save=", "torch.jit": "save="})
TORCH = Dependency(
    "torch",
    "2.7 to 2.16",
    {
        "torch": (
            "_foreach_norm _foreach_copy_ _foreach_add_ _foreach_sub _foreach_sub_ _foreach_mul_ "
            "save= load="
        ),
        "torch:Tensor": "_version _backward_hooks _post_accumulate_grad_hooks grad=",
        "torch:ops.aten": "_conj _neg_view _to_copy",
        "torch._C": "_set_deterministic_algorithms _set_deterministic_fill_uninitialized_memory "
        "_disabled_torch_function_impl DisableTorchFunctionSubclass DispatchKey",
        "torch.autograd.profiler:profile": "__init__= __exit__=",
        "torch.distributed": "init_process_group=",
        "torch.nn:Module": "_apply self._modules self._parameters self._buffers "
        "self._non_persistent_buffers_set self._backward_hooks self._backward_pre_hooks "
        "self._forward_pre_hooks self._forward_hooks",
        "torch.nn:Linear": "forward=",
        "torch.nn:Parameter": "grad= data=",
        "torch.nn.modules.batchnorm": "_NormBase",
        "torch.nn.modules.instancenorm": "_InstanceNorm",
        "torch.nn.utils": "get_total_norm=",
        "torch.nn.utils.clip_grad": "_get_total_norm=",
        "torch.nn.utils.parametrize": "_maybe_set=",
        "torch.nn.utils.parametrizations": "_SpectralNorm",
        "torch.profiler:profile": "export_chrome_trace=",
        "torch.utils.data:DataLoader": "__init__= __iter__= self._iterator",
        "torch.utils.data.dataloader:_DatasetKind": "create_fetcher=",
        "torch.utils.data.dataloader:_BaseDataLoaderIter": "self._num_yielded self._sampler_iter "
        "self._index_sampler=",
        "torch.utils.data._utils.fetch:_MapDatasetFetcher": "fetch=",
        "torch.utils._pytree": "register_pytree_node SequenceKey",
    },
)
TORCH_SHARDED = Dependency(
    "torch",
    "2.7 to 2.16",
    {
        "torch:Tensor": "_make_wrapper_subclass",
        "torch._C": "_current_graph_task_id _set_throw_on_mutable_data_ptr "
        "_will_engine_execute_node _nn _len_torch_dispatch_stack _is_tracing "
        "_are_functorch_transforms_active",
        "torch:UntypedStorage": "_cdata",
        "torch._C:_dynamo.eval_frame": "set_code_exec_strategy _FrameAction _FrameExecStrategy",
        "torch._C._autograd": "_push_saved_tensors_default_hooks= "
        "_pop_saved_tensors_default_hooks=",
        "torch._ops:OpOverload": "self._schema self._op_dk",
        "torch.nn:RNNBase": "self._flat_weights self._flat_weight_refs",
        "torch.nn.parameter:_ParameterMeta": "self._is_param",
        "torch.optim.optimizer": "_foreach_supported_types=",
        "torch.utils._foreach_utils": "_foreach_supported_types=",
    },
)
FAKE_TENSORS = TORCH._replace(
    names={
        "torch._subclasses.fake_tensor": "FakeTensor FakeTensorMode",
        "torch.utils._python_dispatch": "TorchDispatchMode",
        "torch.utils._pytree": "tree_leaves",
        "torch:ops.aten": "_local_scalar_dense _to_copy",
        "torch:autocast": "__init__=",
        "torch.utils": "swap_tensors=",
        "torch.autograd": "backward=",
        "torch.nn.functional": "scaled_dot_product_attention=",
        "torch.optim:Optimizer": "__init__=",
    },
    purpose="Only in `--dry-run`.",
)
TORCH_GPU = Dependency(
    "torch",
    "2.7 to 2.16",
    {
        "torch._C": "_set_cudnn_benchmark _cuda_init= _are_functorch_transforms_active "
        "_cuda_getCurrentRawStream",
        "torch.cuda": "_device_count_nvml _device_count_amdsmi",
    },
)
TRITON = Dependency(
    "triton",
    "3.3 to 3.9",
    {
        "triton.runtime.autotuner:Autotuner": "__init__= _bench= self.do_bench self.cache "
        "self.base_fn",
        "triton.runtime.jit:KernelInterface": "__getitem__=",
    },
    without="workers may tune their kernels differently, and an audit may blame a healthy GPU",
)
# Older releases of torch lack the next two groups of names, which are therefore optional.
TORCH_SINCE_2_8 = Dependency(
    "torch",
    "2.8 to 2.16",
    {"torch._C": "_storage_Use_Count", "torch._C._autograd": "_top_saved_tensors_default_hooks"},
    without="--shards copies each gradient once more",
    since="2.8",
)
TORCH_SWAPPING = Dependency(
    "torch",
    "2.13 to 2.16",
    {"torch:UntypedStorage": "_swap_data_ptr_"},
    without="a GPU holds a second copy of the gradients",
    since="2.13",
)
BITSANDBYTES = Dependency(
    "bitsandbytes",
    "0.51",
    {
        "bitsandbytes.optim.optimizer": "deepcopy=",
        "bitsandbytes.optim.optimizer:Optimizer8bit": "__init__=",
    },
)
COLLECTIVES = (
    "all_reduce all_gather all_gather_object all_gather_into_tensor all_to_all all_to_all_single "
    "broadcast broadcast_object_list gather gather_object reduce reduce_scatter new_group "
    "reduce_scatter_tensor scatter scatter_object_list send recv"
).split()
_GROUP = "is_initialized= get_rank= get_world_size= barrier= destroy_process_group="
DISTRIBUTED = TORCH._replace(names={"torch.distributed": "= ".join([*COLLECTIVES, _GROUP])})
HTTPX = Dependency("httpx", "0.28", {"httpx:Response": "read="})
HTTPX2 = Dependency("httpx2", "2.18", {"httpx2:Response": "read="})
URLLIB3 = Dependency("urllib3", "1.26 to 2", {"urllib3.response:HTTPResponse": "_decode="})
TORCHDATA = Dependency(
    "torchdata",
    "0.11",
    {
        "torchdata.stateful_dataloader:StatefulDataLoader": "__init__= __iter__= "
        "self.next_iter_state self._initial_iter_for_state_dict"
    },
    without="a restarted worker may not find its place in a StatefulDataLoader",
    since="0.8",
)
STREAMS = Dependency(
    "datasets",
    "5.2 to 5.3",
    {"datasets.iterable_dataset:IterableDataset": "self._starting_state_dict="},
    without="the epochs after a restart may lack a stream's first rows",
    since="5.2",
)
DYNAMO = Dependency(
    "torch",
    "2.7 to 2.16",
    {
        "torch._C": "_construct_storage_from_data_pointer _DisableFuncTorch",
        "torch._dynamo.config": "_config optimize_ddp recompile_limit",
        "torch._dynamo.convert_frame": "exceeds_recompile_limit=",
        "torch._dynamo.backends.distributed": "bucket_has_external_output= "
        "deepcopy_to_fake_tensor=",
        "torch._dynamo.backends.distributed:DDPOptimizer": "add_param_args compile_fn",
        "torch._dynamo.guards:GuardBuilder": "TENSOR_MATCH= TENSOR_MATCH(value)",
        "torch._dynamo.output_graph:OutputGraph": "call_user_compiler= self.compiler_fn "
        "remove_tensorify_specialized_graphargs=",
        "torch._dynamo.symbolic_convert:TensorifyState": "specialize",
        "torch._guards:TracingContext": "self.fw_metadata self.tensor_to_context",
        "torch._subclasses": "FakeTensor",
        "torch.fx.experimental.sym_node:SymNode": "self._expr",
        "torch:UntypedStorage": "_cdata",
        "torch._dynamo.variables.builder:VariableBuilder": "__call__= self.tx",
    },
)
INDUCTOR = DYNAMO._replace(names={"torch._inductor.compile_fx": "cudagraphify="})
SYMPY = Dependency("sympy", "1.13 to 1.14", {"sympy": "simplify="})
_SAVING = "save_pretrained= push_to_hub="
PRETRAINED = Dependency(
    "transformers",
    "5.3 to 5.27",
    {
        "transformers.generation.utils:GenerationMixin": "generate=",
        "transformers.modeling_utils": "caching_allocator_warmup=",
        "transformers.modeling_utils:PreTrainedModel": "from_pretrained= " + _SAVING,
        "transformers.processing_utils:ProcessorMixin": _SAVING,
        "transformers.tokenization_utils_base:PreTrainedTokenizerBase": _SAVING,
    },
)
PRECISE_TENSORS = Dependency(
    "transformers",
    "5.3 to 5.27",
    {"transformers.modeling_utils:PreTrainedModel": "_keep_in_fp32_modules_strict"},
    without="a replicated actor's pulls and exports may round a router's bias",
    since="5.3",
)
TRAINER = PRETRAINED._replace(
    names={
        "transformers.trainer": "CallbackHandler= DEFAULT_PROGRESS_CALLBACK= skip_first_batches=",
        "transformers.trainer:CallbackHandler": "call_event=",
        "transformers.trainer:Trainer": "__new__= __init__= _run_epoch= init_hf_repo= "
        "_init_training_state(max_steps) "
        "_run_epoch(train_dataloader) _finalize_training(trial) _load_rng_state(checkpoint) "
        "_save_checkpoint(trial) _get_output_dir(trial) _save(output_dir) _push_from_checkpoint "
        "_save_optimizer_and_scheduler(output_dir) get_batch_samples(epoch_iterator) "
        "training_step prediction_step evaluation_loop floating_point_ops "
        "_get_num_items_in_batch(batch_samples) _track_num_input_tokens(inputs) self._tr_loss",
        "transformers.integrations.integration_utils:WandbCallback": "self._wandb",
        "transformers.integrations.integration_utils:MLflowCallback": "self._ml_flow",
    }
)
ACCELERATE = Dependency(
    "accelerate",
    "1.11 to 1.16",
    {
        "accelerate.state:GradientState": "_set_sync_gradients",
        "accelerate.data_loader:DataLoaderShard": "self._non_blocking",
        "accelerate.data_loader:DataLoaderDispatcher": "self._non_blocking self.slice_fn",
    },
)
ACCELERATOR = ACCELERATE._replace(
    names={
        "accelerate.accelerator:Accelerator": "__init__= prepare_data_loader= prepare_optimizer= "
        "init_trackers= end_training= save_state= save= save_model="
    }
)
# teson.moe applies these patches, since `teson train` needs the patches too.
EXPERTS = PRETRAINED._replace(
    names={
        "transformers.integrations.moe": "_grouped_linear= _default_apply_gate",
        "transformers.integrations.moe:ALL_EXPERTS_FUNCTIONS": "get_interface=",
        "transformers:PreTrainedConfig": "_experts_implementation",
    }
)
BLOCKS = PRETRAINED._replace(
    names={"transformers.modeling_layers:GradientCheckpointingLayer": "__call__="}
)
CAUSAL_LOSS = PRETRAINED._replace(
    names={
        "transformers.loss.loss_utils": "ForCausalLMLoss fixed_cross_entropy",
        "transformers.modeling_utils:PreTrainedModel": "loss_function=",
    }
)
SPLIT_MODELS = PRETRAINED._replace(
    names={
        "transformers.modeling_utils:AttentionInterface": "get_interface=",
        "transformers.modeling_utils:PreTrainedModel": "self._loss_function=",
        "transformers.modeling_layers:GradientCheckpointingLayer": (
            "self._gradient_checkpointing_func= gradient_checkpointing="
        ),
    }
)
SPLIT_TORCH = TORCH._replace(
    names={
        "torch": "compile=",
        "torch.autograd": "_engine_run_backward= _is_checkpoint_valid=",
        "torch.utils._python_dispatch": "TorchDispatchMode _disable_current_modes",
        "torch.nn:Module": "forward= self.training= self._forward_hooks=",
    }
)
ARGUMENTS = PRETRAINED._replace(
    names={"transformers.training_args:TrainingArguments": "__post_init__="}
)
DRY_TRAINER = PRETRAINED._replace(
    names={"transformers.trainer:Trainer": "train="}, purpose=FAKE_TENSORS.purpose
)
_MAIN = "is_main_process= is_local_main_process= wait_for_everyone="
_ZERO = "is_world_process_zero= is_local_process_zero="
_INDEX = "process_index= local_process_index="
RANKS = (
    ACCELERATE._replace(
        names={
            "accelerate.state:PartialState": f"{_MAIN} self.process_index= on_main_process= "
            "self.local_process_index= main_process_first= local_main_process_first=",
            "accelerate.accelerator:Accelerator": f"{_MAIN} {_INDEX}",
        }
    ),
    PRETRAINED._replace(
        names={
            "transformers.training_args:TrainingArguments": f"{_INDEX} should_save= local_rank= "
            "main_process_first=",
            "transformers.trainer_callback:TrainerState": _ZERO,
            "transformers.trainer:Trainer": _ZERO,
        }
    ),
)
WANDB = Dependency("wandb", "0.32", {"wandb": "init="})
TRACKIO = Dependency("trackio", "0.40", {"trackio": "init= log="})
_LOGGED = "log_metric= log_metrics= log_param= log_params= log_artifact= log_artifacts= log_dict="
MLFLOW = Dependency("mlflow", "3.19", {"mlflow": f"start_run= {_LOGGED} log_text= log_table="})
PEFT = Dependency("peft", "0.18 to 0.22", {"peft.peft_model:PeftModel": _SAVING})
SAFETENSORS = Dependency(
    "safetensors", "0.8", {"safetensors.torch": "save_file= load_file= _is_complete= _TYPES"}
)
_ROLLOUTS = "_generate_single_turn _calculate_rewards _prepare_inputs self._step self._metrics"
TRL = Dependency(
    "trl",
    "0.24 to 1.21",
    {
        "trl.trainer.sft_trainer:SFTTrainer": "self._metrics self._total_train_tokens",
        "trl.trainer.grpo_trainer:GRPOTrainer": f"{_ROLLOUTS} self._current_train_step_time",
        "trl.trainer.rloo_trainer:RLOOTrainer": _ROLLOUTS,
        "trl.experimental.iw_opd.iw_opd_trainer:IWOPDTrainer": "self._buffer_step _fill_buffer "
        "self._buffered_inputs",
        "trl.experimental.sdft.sdft_trainer:SDFTTrainer": "self._step self._buffered_inputs",
        "trl.experimental.sdpo.sdpo_trainer:SDPOTrainer": "self._step self._buffered_inputs",
    },
)
TOOLS = Dependency(
    "trl",
    "1.21",
    {
        "trl.trainer.grpo_trainer:GRPOTrainer": "_tool_call_loop self._sync_tool_dicts "
        "self._async_tool_dicts self.async_loop self.environments"
    },
    since="1.21",
)
FUSED_HEAD = Dependency(
    "trl", "1.20 to 1.21", {"trl.trainer.utils": "_ChunkedLogProbFunction="}, since="1.20"
)
AXOLOTL = Dependency(
    "axolotl",
    "0.21",
    {"axolotl.core.trainers.base:AxolotlTrainer": "_accumulate_token_counts"},
    without="its counts of tokens are handled like any other side effect of a microbatch",
    since="0.21",
)
VLLM = Dependency(
    "trl",
    "1.20 to 1.21",
    {
        "trl.generation.vllm_client:VLLMClient": "init_communicator= close_communicator "
        "reset_prefix_cache",
        "trl.generation.vllm_generation:VLLMGeneration": "sync_weights= generate= "
        "_iter_named_params=",
        "trl.trainer.grpo_trainer:GRPOTrainer": "self._last_loaded_step "
        "_get_per_token_logps_and_entropies(batch_size)",
    },
)
VLLM_ENGINE = Dependency(
    "trl",
    "1.21",
    {
        "trl.generation.vllm_generation:VLLMGeneration": "_init_weight_transfer_engine= "
        "self._weight_transfer_engine"
    },
    without="a new leader may fail to take over a vLLM server",
    since="1.21",
)

# integrations/imports.py adapts a library when the script imports one of these modules. If a
# library has moved its module, the adapter never runs.
_NOT_ADAPTED = "Tesón cannot adapt it, and its workers may train apart or write the same files"
ADAPTED_TRANSFORMERS = PRETRAINED._replace(
    names={
        f"transformers.{module}": ""
        for module in "trainer trainer_callback training_args modeling_utils processing_utils "
        "tokenization_utils_base".split()
    },
    without=_NOT_ADAPTED,
)
ADAPTED_ACCELERATE = ACCELERATE._replace(
    names={"accelerate.accelerator": "", "accelerate.state": ""}, without=_NOT_ADAPTED
)
ADAPTED_PEFT = PEFT._replace(names={"peft.peft_model": ""}, without=_NOT_ADAPTED)
ADAPTED_SAFETENSORS = SAFETENSORS._replace(names={"safetensors.torch": ""}, without=_NOT_ADAPTED)
ADAPTED_TRL = TRL._replace(
    names={"trl.trainer.sft_trainer": "", "trl.trainer.grpo_trainer": ""},
    without="Tesón cannot check the names by which it divides a trainer's work",
    since="0.14",
)

# The census (state/census.py), which scans a script's objects for changes, makes the following
# exceptions. An entry names a class, or a module with all its submodules, and covers subclasses.
# Objects of NOT_WATCHED are not training state. Such an object either belongs to one process, as a
# lock does, or is restored by other code, as a TrainerState is.
NOT_WATCHED = frozenset(
    """_io _thread asyncio concurrent logging multiprocessing queue socket subprocess tempfile
    threading weakref _weakrefset unittest typing.TypeVar typing._Final dataclasses.Field _csv csv
    argparse.ArgumentParser aiohttp httpx httpx2 requests urllib3 fsspec huggingface_hub.hf_api
    jinja2 psutil loguru rich tqdm matplotlib mlflow swanlab tensorboard tensorboardX trackio wandb
    accelerate torchdata triton trl.generation torch._dynamo torch._inductor torch._ops torch.amp
    torch.autograd torch.cuda torch.distributed torch.fx torch.jit torch.profiler
    torch.utils.data.dataloader._BaseDataLoaderIter
    torch.utils.hooks torch.utils.tensorboard transformers.cache_utils
    transformers.integrations.integration_utils transformers.tokenization_utils_base
    transformers.trainer_callback.CallbackHandler transformers.trainer_callback.TrainerControl
    transformers.trainer_callback.TrainerState transformers.trainer_utils.TrainerMemoryTracker
    kernels""".split()
    # The following clients and classes hold credentials, which must not reach a checkpoint.
    + """os._Environ http urllib ssl httpcore httpcore2 grpc aiobotocore boto3 botocore azure msal
    google.auth google.cloud google.oauth2 authlib oauthlib hvac kubernetes anthropic openai clearml
    comet_ml neptune huggingface_hub.inference""".split()
)
# These dataclasses are in NOT_WATCHED, but the census watches attributes that a script adds.
EXTENSIBLE = frozenset(f"transformers.trainer_callback.Trainer{x}" for x in ("Control", "State"))
# The attributes of these objects mirror native data. The census therefore notices only the
# replacement of a whole object.
NOT_ENTERED = frozenset("datasets enum evaluate numpy.memmap pathlib pyarrow PIL".split())
# The census does not look inside these objects either, but notices a change of length, as when a
# script adds a row to a pandas table in each step.
SEEN_BY_LENGTH = frozenset("pandas array.array builtins.bytearray".split())
# These libraries install their hooks and wrappers on demand, and so also in a restarted worker.
SETS_ITSELF_UP = frozenset("peft transformers trl torch.utils.checkpoint".split())
# TRL's trainers only add to these attributes and log the totals, so they get no stand-ins.
TRL_SUMS = "_metrics _stored_metrics _logs _total_train_tokens _current_train_step_time".split()

# A library keeps a measured duration under these names, so another value is no edit by the user.
DURATIONS = frozenset(["model_preparation_time"])

# A resume may change these arguments of a Trainer without --accept-changes. The arguments set the
# length of the training, the frequency of reports, or the use of the host's resources.
FREE_SETTINGS = """max_steps num_train_epochs num_epochs logging_steps eval_steps save_steps
save_total_limit output_dir run_name disable_tqdm use_cpu tf32 local_rank dataset_num_proc
dataloader_num_workers dataloader_pin_memory dataloader_prefetch_factor""".split()

# A subclass of DataLoader that overrides none of these loads its batches as DataLoader does.
# The second line has those that a probe's copy of the loader would call.
LOADING = """__iter__ _get_iterator _index_sampler _auto_collation load_state_dict
__getattribute__ __getattr__ __copy__ __reduce__ __reduce_ex__ __getstate__ __setstate__ __del__
dataset sampler batch_sampler collate_fn""".split()
